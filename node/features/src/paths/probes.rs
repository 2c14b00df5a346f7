//! Starts a port probe when the choice between VXLAN and a link is in doubt, and repeats failed ones.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::Liveness;
use gossip::id::HostId;
use gossip::quic::Links;
use gossip::view::Host;
use node_agent::{AgentState, TICK};
use node_state::host::projection;
use rand::seq::IteratorRandom as _;
use tokio::time::{Instant, sleep};

use super::Paths;

/// How many hosts are probed at once.
const PROBED_MAX: usize = 8;
/// The pause after a probe: for a path that is broken, one that may be broken, and one that may be slower than necessary.
const FAULT_PAUSE: Duration = Duration::from_secs(5);
const URGENT_PAUSE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(60);
/// Shortest time between two looks at the hosts.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// Never returns. Without `links` there is no choice, and a probe only names a fault.
pub(super) async fn keep_probing(paths: Paths, links: Option<Links>) {
    let mut changes = links.as_ref().map(Links::changes);
    let (mut rounds, mut faults) = (paths.tunnels.clone(), paths.ports.new_faults());
    // When each host's last probe ended, and whether it had a result.
    let mut last = BTreeMap::<HostId, (Instant, bool)>::new();
    loop {
        let (state, now) = (paths.handle.snapshot(), Instant::now());
        paths.ports.forget_hosts_down(&state.view);
        last.retain(|_, (at, _)| *at + PAUSE > now);
        let hosts = state.view.hosts.iter().filter(|(id, _)| **id != state.here.host);
        let doubts = hosts.filter_map(|(id, host)| match paths.ports.fault(id) {
            Some(_) => Some((id, FAULT_PAUSE)),
            None if paths.tunnels.borrow().without_udp.contains(id) => Some((id, URGENT_PAUSE)),
            None => Some((id, doubt(&paths, &state, links.as_ref()?, id, host)?)),
        });
        // The pause is that of today's doubt, which may be more urgent than the one behind the last probe.
        let due = doubts.filter(|(id, pause)| {
            last.get(*id).is_none_or(|(at, has_result)| *at + if *has_result { *pause } else { TICK } <= now)
        });
        let probes = due.sample(&mut rand::rng(), PROBED_MAX).into_iter().map(async |(id, _)| {
            let has_result = paths.ports.probe(id, &state).await.or(paths.ports.fault(id)).is_some();
            (id.clone(), (Instant::now(), has_result))
        });
        let probed = futures::future::join_all(probes.collect::<Vec<_>>()).await;
        last.extend(probed);
        let has_links = links.is_some()
            && (!state.here.links.vxlan.is_empty() || state.view.hosts.values().any(Host::is_remote));
        drop(state);
        sleep(LOOK_PAUSE).await;
        tokio::select! {
            Some(()) = async { changes.as_mut()?.changed().await.ok() } => {}
            Ok(()) = rounds.changed() => {}
            Ok(()) = faults.changed() => {}
            () = sleep(if has_links || !last.is_empty() { TICK } else { PAUSE }) => {}
        }
    }
}

/// If a host without a known fault should be probed, the pause before the next probe.
fn doubt(paths: &Paths, state: &AgentState, links: &Links, id: &HostId, host: &Host) -> Option<Duration> {
    let (here, uses) = (&state.here, &state.here.links);
    if host.liveness != Liveness::Alive || !uses.is_possible(host) {
        return None;
    }
    let is_silent = paths.tunnels.borrow().silent.contains_key(id);
    let is_nearby = || links.route_to(id).map(|route| route.is_nearby);
    let fits = || !here.vtep.address.is_ipv6() || projection::is_ipv6(&state.view, here);
    match (uses.is_remote_pair(host), uses.carries(id, host)) {
        (false, false) => is_silent.then_some(URGENT_PAUSE),
        // The choice of a link survives a restart, but the fault behind it does not.
        (false, true) => Some(URGENT_PAUSE),
        (true, false) if is_silent => Some(URGENT_PAUSE),
        (true, false) => (is_nearby() == Some(false)).then_some(PAUSE),
        (true, true) => (is_nearby() == Some(true) && fits()).then_some(PAUSE),
    }
}
