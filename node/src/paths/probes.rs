//! Starts a port probe when the choice between VXLAN and a link is in doubt.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::Liveness;
use gossip::id::HostId;
use gossip::quic::Links;
use gossip::view::Host;
use tokio::time::{Instant, sleep};

use crate::agent::{AgentState, Handle, TICK};
use crate::diagnosis::Diagnosis;
use crate::host::projection;

/// How many hosts are probed at once.
const PROBED_MAX: usize = 8;
/// The pause after a probe: for a path that may be broken, and for one that may be slower than necessary.
const URGENT_PAUSE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(60);
/// Shortest time between two looks at the hosts.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// Never returns.
pub(super) async fn keep_probing(handle: Handle, links: Links, diagnosis: Diagnosis) {
    let (mut changes, mut rounds, mut due) = (links.changes(), diagnosis.rounds(), BTreeMap::new());
    loop {
        let (state, now) = (handle.snapshot(), Instant::now());
        due.retain(|_, at| *at > now);
        let hosts = state.view.hosts.iter().filter(|(id, _)| **id != handle.host && !due.contains_key(*id));
        let doubts = hosts.filter_map(|(id, host)| Some((id, doubt(&state, &links, &diagnosis, id, host)?)));
        let probes = doubts.take(PROBED_MAX).map(async |(id, pause)| {
            let pause = diagnosis.probe_ports(id, &state).await.map_or(TICK, |_| pause);
            (id.clone(), Instant::now() + pause)
        });
        let probed = futures::future::join_all(probes.collect::<Vec<_>>()).await;
        due.extend(probed);
        let is_busy = !due.is_empty()
            || !state.here.links.vxlan.is_empty()
            || state.view.hosts.values().any(Host::is_remote);
        drop(state);
        sleep(LOOK_PAUSE).await;
        tokio::select! {
        Ok(()) = changes.changed() => {}
        Ok(()) = rounds.changed() => {}
        () = sleep(if is_busy { TICK } else { PAUSE }) => {}
        }
    }
}

/// If a host should be probed, the pause before the next probe.
fn doubt(
    state: &AgentState,
    links: &Links,
    diagnosis: &Diagnosis,
    id: &HostId,
    host: &Host,
) -> Option<Duration> {
    let (here, uses) = (&state.here, &state.here.links);
    if host.liveness != Liveness::Alive || !uses.is_possible(host) {
        return None;
    }
    let is_nearby = || links.route_to(id).map(|route| route.is_nearby);
    let fits = || !here.vtep.address.is_ipv6() || projection::is_ipv6(&state.view, here);
    match (uses.is_remote_pair(host), uses.carries(id, host)) {
        (false, false) => diagnosis.is_silent(id).then_some(URGENT_PAUSE),
        // The diagnosis repeats failed probes, but forgets them at a restart.
        (false, true) => diagnosis.port_fault(id).is_none().then_some(URGENT_PAUSE),
        (true, false) if diagnosis.is_silent(id) => Some(URGENT_PAUSE),
        (true, false) => (is_nearby() == Some(false)).then_some(PAUSE),
        (true, true) => (is_nearby() == Some(true) && fits()).then_some(PAUSE),
    }
}
