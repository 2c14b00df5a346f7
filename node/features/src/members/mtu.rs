//! Warns of an MTU at which QUIC cannot start between containers. Nothing else would show that, because TCP adapts.

use gossip::liveness::Liveness;
use netplumb::state::IPV6_MTU_MIN;
use node_agent::AgentState;
use node_state::finding::Finding;
use node_state::host::projection::QUIC_MTU_MIN;
use node_state::text::some_names;

pub(super) fn finding(state: &AgentState) -> Option<Finding> {
    // The MTU is 0 until the first view.
    if state.mtu == 0 || state.mtu >= QUIC_MTU_MIN || state.journal.live().next().is_none() {
        return None;
    }

    let hosts = state.view.hosts.iter().filter(|(_, host)| host.liveness != Liveness::Expired);
    let limiting = Vec::from_iter(hosts.filter_map(|(id, host)| Some((id, host.imposed_mtu()?))));
    let smallest = limiting.iter().map(|(_, mtu)| *mtu).min()?;
    let needed = smallest + QUIC_MTU_MIN - state.mtu;
    let narrow = Vec::from_iter(limiting.iter().filter(|(_, mtu)| *mtu < needed).map(|(id, _)| *id));

    let what = format!(
        "QUIC and HTTP/3 cannot start between containers, because their MTU is {}, and QUIC needs {QUIC_MTU_MIN}",
        state.mtu
    );
    let for_ipv6 = needed + IPV6_MTU_MIN - QUIC_MTU_MIN;
    let fix = format!(
        "raise the MTU of the underlay to {needed} or more on {}, or use TCP. IPv6 in containers needs {for_ipv6}",
        some_names(&narrow)
    );
    Some(Finding::warning("mtu-small", narrow.first()?, what, fix))
}
