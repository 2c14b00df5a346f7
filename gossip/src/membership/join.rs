//! Joining a region: first fetch its records, then publish this host's records.

use std::io;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::handle::{Gossip, NodeRequest};
use super::probe::{self, ProbeResponse, ProbeResult};
use super::seeds::{self, Seeds};
use super::task::{Context, GossipTask};
use crate::config::Config;
use crate::error::JoinError;
use crate::records::record::Record;
use crate::records::seal::SealVerifier;
use crate::records::view::View;
use crate::replication::merge::ViewBuilder;
use crate::replication::own::OwnRecords;
use crate::replication::snapshot::{self, Snapshot};
use crate::transport::spread;
use crate::transport::wire::Wire;

/// A host that has probed the region but has not published anything yet.
///
/// The agent reads the [`view`](Self::view), decides which of its members to keep, give up or recover, and calls
/// [`join`](Self::join) with their records.
pub struct JoinAttempt {
    config: Config,
    wire: Arc<dyn Wire>,
    seeds: watch::Receiver<Seeds>,
    response: ProbeResponse,
    snapshot: Option<Snapshot>,
    builder: ViewBuilder,
    seals: SealVerifier,
    tasks: JoinSet<()>,
    /// Answers the probes of other hosts until this one has joined.
    responder: JoinSet<()>,
}

impl JoinAttempt {
    /// Probes seeds and known hosts, for up to 2 s, and fetches a snapshot of the region from one that responds.
    ///
    /// # Errors
    /// [`JoinError::DuplicateHost`] and [`JoinError::RegionFull`].
    pub async fn probe(config: Config, wire: impl Wire) -> Result<Self, JoinError> {
        let wire: Arc<dyn Wire> = Arc::new(wire);
        let (mut tasks, mut responder) = (JoinSet::new(), JoinSet::new());
        let known = config.known_hosts.iter().filter(|known| known.generation <= config.generation_max());
        let known = known.map(|known| (known.host.clone(), known.generation)).collect();
        let trust = config.identity.trust.clone();
        responder.spawn(probe::answer_probes(known, trust.clone(), wire.clone()));
        let seeds = seeds::follow(&config.seeds, config.advertise, &mut tasks);
        let ProbeResult { response, responders } = probe::probe(&config, &*wire, seeds.clone()).await;
        tracing::debug!(?responders, ?response, "probed the region");
        let response = response.unwrap_or_default();
        if let Some(address) = response.duplicate {
            wire.counters().sightings.note_duplicate(address);
            return Err(JoinError::DuplicateHost { host: config.identity.host.clone(), address });
        }
        if let Some(bytes) = response.region_full {
            return Err(JoinError::RegionFull { bytes });
        }
        let first = responders.first().copied();
        let compared = async {
            if let Some(first) = first {
                spread::compare(&*wire, first, &trust).await;
            }
        };
        let (mut snapshot, ()) =
            tokio::join!(snapshot::fetch(&*wire, responders, config.generation_max()), compared);
        if let Some(snapshot) = &mut snapshot {
            snapshot.check_down_hosts(&*wire, &config.known_hosts).await;
        }
        let now = Instant::now();
        let mut builder = ViewBuilder::new(&config, wire.counters(), now);
        builder.set_has_seeds(seeds.borrow().any());
        let mut seals = SealVerifier::new(trust, config.now_ns.clone());
        if let Some(snapshot) = &snapshot
            && let Err(error) = snapshot.restore(&mut builder, &mut seals, now)
        {
            wire.counters().invalid_seal(snapshot.from, "snapshot", &error);
        }
        builder.expel(|node_id, certificate| seals.is_trusted(node_id, certificate));
        builder.build();
        Ok(Self { config, wire, seeds, response, snapshot, builder, seals, tasks, responder })
    }

    /// The stored view, updated from the region's snapshot. It includes this host's previous generation if other hosts
    /// still store it.
    pub fn view(&self) -> Arc<View> {
        self.builder.view().clone()
    }

    /// Publishes the records in a new generation, higher than any that this host has used in the region. Returns the
    /// handle and a receiver for [`NodeRequest`]s.
    ///
    /// `persist` is called to store this and every later generation before it is used.
    ///
    /// # Errors
    /// [`JoinError::Persist`], [`JoinError::Records`] and [`JoinError::Start`].
    pub async fn join(
        self,
        records: Vec<Record>,
        persist: impl Fn(u64) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<(Gossip, mpsc::Receiver<NodeRequest>), JoinError> {
        let Self { config, wire, seeds, response, snapshot, builder, seals, tasks, mut responder } = self;
        let own = OwnRecords::new(config.identity.clone(), records)?;
        let host = config.identity.host.clone();
        let in_snapshot = snapshot.as_ref().and_then(|snapshot| snapshot.generation(&host.node_id()));
        let seen = response.generation.max(in_snapshot);
        let context = Context { config, wire: wire.clone(), persist: Box::new(persist), seeds };
        let task = GossipTask::start(context, own, builder, seals, snapshot, seen).await?;
        responder.shutdown().await;
        Ok(Gossip::spawn(host, wire, task, tasks))
    }
}

impl Config {
    /// Builds a view from the stored records of other hosts. The agent uses it until it reaches another host.
    pub fn persisted_view(&self) -> View {
        // Discard the counters: malformed records are counted later, during the join.
        let mut builder = ViewBuilder::new(self, Arc::default(), Instant::now());
        let trust = &self.identity.trust;
        if !trust.current().revoked().is_empty() {
            let mut seals = SealVerifier::new(trust.clone(), self.now_ns.clone());
            builder.expel(|node_id, certificate| seals.is_trusted(node_id, certificate));
        }
        builder.build();
        View { complete: false, ..(**builder.view()).clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::Liveness;
    use crate::fixtures::{config, host, member};
    use crate::id::HostId;
    use crate::records::view::{KnownHost, RecordSource};

    fn known(name: &str, key_values: &[(&str, String)]) -> KnownHost {
        let key_values = key_values.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
        let address = SocketAddr::from(([192, 0, 2, 9], 7946));
        let host = name.parse().unwrap();
        KnownHost { host, address, generation: 7, version: 3, down_ms: None, key_values }
    }

    #[tokio::test(start_paused = true)]
    async fn the_persisted_view_has_the_other_hosts_with_the_liveness_they_had() {
        let record = member(1);
        let member_key = record.key().to_string();
        let whole = [("host", host("b").encode()), (&member_key, record.encode()), ("mem/odd", "?".into())];
        let without_host = [(member_key.as_str(), record.encode())];
        let known_hosts =
            vec![known("a", &[("host", host("a").encode())]), known("b", &whole), known("c", &without_host)];
        let config = Config { known_hosts, ..config("a") };
        let view = config.persisted_view();
        // This host and hosts without a `host` record are left out, and so are malformed records.
        let names: Vec<_> = view.hosts.keys().map(HostId::as_str).collect();
        assert_eq!(names, ["b"]);
        let other = &view.hosts[&"b".parse::<HostId>().unwrap()];
        assert_eq!(
            (other.generation, other.liveness, other.source),
            (7, Liveness::Alive, RecordSource::Disk)
        );
        assert_eq!(other.records.members.len(), 1);
        assert!(!view.complete && !view.isolated);
        let silent = KnownHost { down_ms: Some(1_000_000), ..known("b", &whole) };
        let gone = Config { known_hosts: vec![silent], ..config.clone() }.persisted_view();
        assert_eq!(gone.hosts.values().next().unwrap().liveness, Liveness::Expired);
        assert!(!Config { known_hosts: Vec::new(), ..config }.persisted_view().complete);
    }
}
