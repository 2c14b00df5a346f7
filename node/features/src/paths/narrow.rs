//! Reports a line to a relay that is too narrow for a link. Such a link does not open, or loses all of its large packets.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use gossip::quic::{Links, NarrowLine, narrow_line};
use node_agent::{Handle, Registry};
use node_state::finding::{Finding, Impact};
use tokio::time::sleep;

use super::plan::relays;

const LOOK_PAUSE: Duration = Duration::from_secs(10);
/// After how many lost packets the line of an open link is tested again.
const LOST_MIN: u64 = 5;

pub(super) fn watch_lines(handle: Handle, registry: &mut Registry, links: Links) {
    let findings = registry.findings.slot();
    registry.spawn(async move {
        // The lost packets of each link when its line was last found wide enough.
        let mut cleared = BTreeMap::new();
        loop {
            sleep(LOOK_PAUSE).await;
            let (state, mut lost, mut has_detour) = (handle.snapshot(), BTreeMap::new(), false);
            for (id, relay) in relays(&state.view) {
                if *id != state.here.host && state.here.links.is_remote_pair(relay) {
                    let (route, count) =
                        (links.route_to(id).filter(|route| route.relay.is_none()), links.lost_packets(id));
                    has_detour |= route.is_some() && count.is_none();
                    lost.insert(route.map_or(relay.relay_addresses()[0], |route| route.address), count);
                }
            }
            if lost.is_empty() {
                lost.extend(links.seeds().iter().filter_map(|seed| Some((seed.parse().ok()?, None))));
            }
            // TCP carries the packets, and has a finding of its own.
            lost.retain(|_, _| !has_detour);
            let from = state.here.vtep.address;
            drop(state);
            let doubtful = lost.iter().filter(|(at, count)| {
                count.zip(cleared.get(*at)).is_none_or(|(now, then)| now.abs_diff(*then) >= LOST_MIN)
            });
            let doubtful = Vec::from_iter(doubtful.map(|(at, _)| *at));
            let tests = join_all(doubtful.iter().map(|at| narrow_line(from, *at))).await;
            let narrow = BTreeMap::from_iter(
                doubtful.iter().copied().zip(tests).filter_map(|(at, line)| Some((at, line?))),
            );
            cleared.extend(doubtful.iter().filter_map(|at| Some((*at, lost[at]?))));
            cleared.retain(|at, _| lost.contains_key(at) && !narrow.contains_key(at));
            findings.set(narrow.into_iter().map(finding));
        }
    });
}

fn finding((relay, line): (SocketAddr, NarrowLine)) -> Finding {
    let what = format!("no link to the relay at {relay} can work: {line}");
    let fix = "raise the MTU of the VPN or the router on the way";
    Finding::problem("line-narrow", Impact::Host, relay, what, fix).explains_silence()
}
