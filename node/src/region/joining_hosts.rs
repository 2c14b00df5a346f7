//! Answers hosts that have no certificate yet. Such a host may contact any host of the region, which relays its request
//! to the issuer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use gossip::invitation::{IssuedCertificate, JoinRefused, JoinRequest};
use gossip::quic::Quic;
use gossip::quic::join::{JoinListener, JoinQuestion};
use gossip::trust::statement::Signed;

use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

use super::address;
use crate::agent::AgentState;
use crate::agent::{Handle, Responder};
use crate::certificates::{CertificateRequest, Certificates, ISSUE_TIMEOUT};
use crate::store::save_reached_address;

/// How often the alternative addresses are opened and closed.
const LISTEN_INTERVAL: Duration = Duration::from_secs(1);
/// Time for an answer to leave before the agent stops. If it is lost, the joining host asks again.
const DELIVERY_PAUSE: Duration = Duration::from_millis(200);

/// Answers join requests until the transport closes. Returns early, with the address, if the region's second host has
/// joined at one of this host's [alternatives](address::alternatives): the agent must then start again at that address.
pub async fn answer_joining_hosts(
    wire: Arc<Quic>,
    agent: Handle,
    certificates: Certificates,
) -> Option<IpAddr> {
    let state = agent.state.clone();
    let (mut answering, mut listeners, mut ticks) =
        (JoinSet::new(), Listeners::new(), interval(LISTEN_INTERVAL));
    loop {
        let JoinQuestion { from, to, body, reply } = tokio::select! {
            question = wire.recv_join() => question?,
            _ = ticks.tick() => {
                let now = state.borrow().clone();
                listen(&mut listeners, &wire, &certificates, &now);
                continue;
            }
        };
        let reply = Responder::new(reply);
        while answering.try_join_next().is_some() {}
        let Some(at) = listeners.keys().copied().find(|at| Some(at.ip()) == to) else {
            let answer = answer(agent.clone(), from, body);
            answering.spawn(async move { answer.await.map(|outcome| reply.send(&outcome)) });
            continue;
        };
        // Another host may be joining at the current address, which then has to stay.
        while answering.join_next().await.is_some() {}
        if address::alternatives(&certificates.config, &state.borrow()).is_empty() {
            continue;
        }
        match answer(agent.clone(), from, body).await {
            Some(Ok(issued)) => {
                if let Err(error) = save_reached_address(&certificates.config.state_dir, at.ip()) {
                    tracing::error!(
                        "cannot store the address {}, at which a host has joined: {error}",
                        at.ip()
                    );
                    continue;
                }
                reply.send(&Ok(IssuedCertificate { seeds: vec![at], ..issued }));
                sleep(DELIVERY_PAUSE).await;
                return Some(at.ip());
            }
            Some(refused) => _ = reply.send(&refused),
            None => {}
        }
    }
}

/// The alternative addresses. One has no listener if it cannot be bound, as when gossip listens on all addresses.
type Listeners = BTreeMap<SocketAddr, Option<JoinListener>>;

/// Listens at the alternative addresses for as long as an invitation is open.
fn listen(listeners: &mut Listeners, wire: &Quic, certificates: &Certificates, state: &AgentState) {
    let is_inviting = state.journal.host.invitations.is_inviting(gossip::unix_s());
    let wanted = if is_inviting { address::alternatives(&certificates.config, state) } else { Vec::new() };
    listeners.retain(|at, _| wanted.contains(at));
    for at in wanted {
        if let missing @ None = listeners.entry(at).or_default() {
            *missing = wire.listen_for_joins(at, &certificates.identity).ok();
        }
    }
}

/// The answer to a request. The request is untrusted: it gets none unless its signatures are valid.
async fn answer(
    agent: Handle,
    from: SocketAddr,
    body: Vec<u8>,
) -> Option<Result<IssuedCertificate, JoinRefused>> {
    let signed = serde_json::from_slice::<Signed>(&body).ok();
    let request = signed.and_then(|signed| Some((JoinRequest::verify(&signed)?, signed)));
    let Some((JoinRequest { issuer, wanted, .. }, signed)) = request else {
        tracing::debug!(%from, "invalid join request");
        return None;
    };
    let outcome = if wanted.is_behind_nat(from.ip()) {
        Err(JoinRefused::Nat { address: wanted.address.ip(), seen: from.ip().to_canonical() })
    } else {
        let outcome = agent.ask(&issuer, &CertificateRequest::Join(signed), ISSUE_TIMEOUT).await;
        outcome.unwrap_or_else(|error| Err(JoinRefused::IssuerUnreachable { issuer, error }))
    };
    if let Err(refusal) = &outcome {
        tracing::warn!(%from, host = %wanted.host, "a host cannot join: {refusal}");
    }
    Some(outcome)
}
