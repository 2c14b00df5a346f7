//! Answers hosts that have no certificate yet. Such a host may contact any host of the region, which relays its request
//! to the issuer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use gossip::invitation::IssuedCertificate;
use gossip::quic::Quic;
use gossip::quic::join::{JoinListener, JoinQuestion};
use node_agent::AgentState;
use node_agent::store::save_reached_address;
use node_agent::{Handle, Responder, interval};

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::address;
use super::door::Door;
use crate::certificates::Certificates;

/// How often the alternative addresses are opened and closed.
const LISTEN_INTERVAL: Duration = Duration::from_secs(1);
/// How often a relay looks for new addresses. That lists the interfaces of all containers too.
const RELAY_INTERVAL: Duration = Duration::from_secs(30);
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
    let door = Door { agent, links: wire.links(), config: certificates.config.clone() };
    let (mut answering, mut listeners, mut ticks) =
        (JoinSet::new(), Listeners::new(), interval(LISTEN_INTERVAL));
    let mut listed = None;
    loop {
        let JoinQuestion { from, to, body, reply } = tokio::select! {
            question = wire.recv_join() => question?,
            _ = ticks.tick() => {
                let now = state.borrow().clone();
                listen(&mut listeners, &mut listed, &wire, &certificates, &now);
                continue;
            }
        };
        let reply = Responder::new(reply);
        while answering.try_join_next().is_some() {}
        let Some(at) = listeners.keys().copied().find(|at| Some(at.ip()) == to) else {
            let answer = door.clone().answer(from, None, body);
            answering.spawn(async move { answer.await.map(|outcome| reply.send(&outcome)) });
            continue;
        };
        // Another host may be joining at the current address, which then has to stay.
        while answering.join_next().await.is_some() {}
        let alternative =
            Some(at).filter(|at| address::alternatives(&door.config, &state.borrow()).contains(at));
        match door.clone().answer(from, alternative, body).await {
            Some(Ok(issued)) if !issued.is_remote && alternative.is_some() => {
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
            Some(outcome) => _ = reply.send(&outcome),
            None => {}
        }
    }
}

/// The further addresses. One has no listener if it cannot be bound, as when gossip listens on all addresses.
type Listeners = BTreeMap<SocketAddr, Option<JoinListener>>;

/// Listens at this host's other addresses while it is a relay, or has an open invitation. `listed` keeps them
/// between calls.
fn listen(
    listeners: &mut Listeners,
    listed: &mut Option<(Instant, Vec<SocketAddr>)>,
    wire: &Quic,
    certificates: &Certificates,
    state: &AgentState,
) {
    let is_inviting = state.journal.host.invitations.is_inviting(gossip::unix_s());
    let (config, own) = (&certificates.config, state.view.hosts.get(&state.here.host));
    let mut wanted = own.map(|own| own.link_addresses().to_vec()).unwrap_or_default();
    if is_inviting || !wanted.is_empty() {
        listed.take_if(|(at, _)| is_inviting || at.elapsed() > RELAY_INTERVAL);
        wanted.extend(&listed.get_or_insert_with(|| (Instant::now(), address::of_same_family(config))).1);
    }
    if is_inviting {
        wanted
            .extend(address::alternatives(config, state).into_iter().chain(address::of_other_family(config)));
    }
    wanted.retain(|at| *at != config.gossip.listen);
    listeners.retain(|at, _| wanted.contains(at));
    for at in wanted {
        if let missing @ None = listeners.entry(at).or_default() {
            *missing = wire.listen_for_joins(at, &certificates.identity).ok();
        }
    }
}
