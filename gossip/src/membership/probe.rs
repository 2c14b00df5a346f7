//! Asks the region about this host before it joins: its last generation, and whether its name is in use.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{self, Instant};

use super::seeds::Seeds;
use crate::config::Config;
use crate::id::HostId;
use crate::replication::snapshot;
use crate::transport::request::RequestKind;
use crate::transport::spread;
use crate::transport::wire::{Rejection, RequestError, Wire};
use crate::trust::TrustStore;

/// How long to wait for a probe response. The host then joins anyway, because it may be the region's first host.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for more responses after the first.
const MORE_RESPONSES_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of known hosts to probe in addition to the seeds.
const KNOWN_HOSTS_MAX: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProbeResponse {
    /// The joining host's highest known generation.
    pub(crate) generation: Option<u64>,
    /// Address of another live agent with the same name.
    pub(crate) duplicate: Option<SocketAddr>,
    /// Length of the region's digest in bytes, if it has no room for a new host.
    #[serde(default)]
    pub(crate) region_full: Option<usize>,
}

impl ProbeResponse {
    /// Merges two responses. The result refuses the join only if both do, so that a single host cannot block a join.
    fn merge(self, other: ProbeResponse) -> Self {
        Self {
            generation: self.generation.max(other.generation),
            duplicate: self.duplicate.filter(|_| other.duplicate.is_some()),
            region_full: self.region_full.filter(|_| other.region_full.is_some()),
        }
    }

    fn is_refusal(&self) -> bool {
        self.duplicate.is_some() || self.region_full.is_some()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain fields are serializable")
    }
}

/// All responses merged.
#[derive(Debug, Default)]
pub(crate) struct ProbeResult {
    pub(crate) response: Option<ProbeResponse>,
    /// The hosts that responded, fastest first.
    pub(crate) responders: Vec<SocketAddr>,
}

/// Answers the probes of other hosts while this one is joining, because all hosts of a region may start at once.
/// Reports the generations stored on disk, and serves no snapshot.
pub(crate) async fn answer_probes(known: Vec<(HostId, u64)>, trust: TrustStore, wire: Arc<dyn Wire>) {
    while let Some(mut request) = wire.recv_request().await {
        let response = match RequestKind::unwrap(&mut request) {
            Some(RequestKind::Probe) => {
                let generations = known.iter().filter(|(host, _)| *host == request.from);
                let generation = generations.map(|(_, generation)| *generation).max();
                ProbeResponse { generation, ..ProbeResponse::default() }.encode()
            }
            Some(RequestKind::Snapshot) => snapshot::incomplete(),
            Some(RequestKind::Statements) => spread::answer(&trust.current(), &request.body),
            Some(RequestKind::Records | RequestKind::Node) | None => continue,
        };
        // Ignore the error, which only means that the requester has stopped waiting.
        _ = request.reply.send(response);
    }
}

/// Probes seeds and known hosts.
pub(crate) async fn probe(
    config: &Config,
    wire: &dyn Wire,
    mut seeds: watch::Receiver<Seeds>,
) -> ProbeResult {
    let mut result = ProbeResult::default();
    let mut deadline = Instant::now() + TIMEOUT;
    let mut asked = BTreeSet::from([wire.advertise()]);
    let mut responses = FuturesUnordered::new();
    let mut known = Vec::from_iter(&config.known_hosts);
    known.retain(|known| known.host != config.identity.host && !known.is_removed());
    known.sort_by_key(|known| known.down_ms);
    let unlimited = known.iter().filter(|known| !known.is_limited());
    let mut others: Vec<SocketAddr> = unlimited.map(|known| known.address).take(KNOWN_HOSTS_MAX).collect();
    loop {
        let now = seeds.borrow_and_update().clone();
        others.extend(now.addresses);
        for address in others.drain(..).filter(|address| asked.insert(*address)) {
            let response = wire.request(address, RequestKind::Probe.wrap(Vec::new()));
            responses.push(response.map(move |response| (address, response)));
        }
        if responses.is_empty() && !now.unresolved {
            return result;
        }
        tokio::select! {
            Some((address, response)) = responses.next() => {
                if let Some(response) = decode(response, config.generation_max()) {
                    let merged = match result.response.take() {
                        Some(before) => before.merge(response),
                        None => response,
                    };
                    if !merged.is_refusal() {
                        deadline = deadline.min(Instant::now() + MORE_RESPONSES_TIMEOUT);
                    }
                    result.response = Some(merged);
                    result.responders.push(address);
                }
            }
            Ok(()) = seeds.changed() => {}
            () = time::sleep_until(deadline) => return result,
        }
    }
}

/// Asks one host for this host's highest known generation. Returns `None` if another live agent is using this host's
/// name.
pub(crate) async fn highest_generation(
    wire: Arc<dyn Wire>,
    at: SocketAddr,
    generation_max: u64,
) -> Option<u64> {
    let response =
        time::timeout(TIMEOUT + wire.allowance(at), wire.request(at, RequestKind::Probe.wrap(Vec::new())))
            .await;
    let response = decode(Ok(response.ok()?.ok()?), generation_max)?;
    response.generation.filter(|_| response.duplicate.is_none())
}

/// Decodes a response. Ignores it if its generation exceeds `generation_max`, because this host could not choose a
/// valid higher generation.
fn decode(response: Result<Vec<u8>, RequestError>, generation_max: u64) -> Option<ProbeResponse> {
    match response {
        Ok(response) => {
            let response: ProbeResponse = serde_json::from_slice(&response).ok()?;
            response.generation.is_none_or(|seen| seen <= generation_max).then_some(response)
        }
        Err(RequestError::Rejected(Rejection::DuplicateHost { address, .. })) => {
            Some(ProbeResponse { duplicate: Some(address), ..ProbeResponse::default() })
        }
        Err(error) => {
            tracing::info!(%error, "no response to the join probe");
            None
        }
    }
}
