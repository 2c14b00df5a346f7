//! Checks that agents send calls to the hosts that packets reach, and to no others.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use gossip::id::HostId;
use gossip::record::MemberState;
use node::agent::AgentState;
use tokio::time::Instant;

use crate::cluster::underlay::Underlay;
use crate::cluster::{Cluster, KernelPart};
use crate::oracle::{LiveMember, Reach, address_holders, reach};

/// How long an agent may misjudge a host: the longest pause between probes, and two lost ones.
const MISJUDGED_MAX: Duration = Duration::from_secs(10);
/// The same if one of the two is remote, which makes probes rarer and slower.
const REMOTE_MISJUDGED_MAX: Duration = Duration::from_secs(15);

pub fn check(cluster: &mut Cluster) -> anyhow::Result<()> {
    if !cluster.has_probes() {
        return Ok(());
    }

    let underlay = cluster.underlay();
    let mut misjudged = BTreeMap::new();
    for (number, host, state) in cluster.agents() {
        if state.view.isolated || host.kernel_may_differ(KernelPart::Paths, Instant::now()) {
            continue;
        }

        let mut servers = BTreeMap::<_, Vec<_>>::new();
        for holder in address_holders(&state.view, |network| state.zones.contains_key(network)).into_values()
        {
            if *holder.host != host.id && holder.record.state == MemberState::Ready {
                servers.entry(holder.host).or_default().push(holder);
            }
        }

        for (other, servers) in servers {
            let reach = reach(&state.view, other);
            if !is_misjudged(&underlay, number, &state, &servers, reach) {
                continue;
            }
            let pair = (number, other.clone());
            let since = cluster.misjudged_since.get(&pair).copied().unwrap_or_else(Instant::now);
            let is_remote = host.is_remote() || state.view.hosts[other].is_remote();
            let limit = if is_remote { REMOTE_MISJUDGED_MAX } else { MISJUDGED_MAX };
            // A link depends on the relays too.
            let changed_at = if is_remote {
                Some(cluster.conditions.last_disturbance())
            } else {
                last_change_between(cluster, number, other)
            };
            ensure!(
                changed_at.map_or(since, |at| at.max(since)).elapsed() < limit,
                "{} takes {other} for {reach:?}, which all packets between them contradict",
                host.label()
            );
            misjudged.insert(pair, since);
        }
    }
    cluster.misjudged_since = misjudged;
    Ok(())
}

/// When the way between an agent and a host, or one of their agents, has last changed. The agent may have been right then.
fn last_change_between(cluster: &Cluster, observer: usize, other: &HostId) -> Option<Instant> {
    let mut last = cluster.conditions.last_late_delivery();
    for (number, host) in cluster.hosts.iter().enumerate() {
        if number == observer || host.id == *other {
            last = last.max(host.state.since()).max(cluster.conditions.link_changed_at(observer, number));
        }
    }
    last
}

/// Whether every pair of a local member and one of these servers contradicts `reach`.
fn is_misjudged(
    underlay: &Underlay,
    host: usize,
    state: &AgentState,
    servers: &[LiveMember<'_>],
    reach: Reach,
) -> bool {
    let mut has_pair = false;
    for client in state.journal.live().filter(|entry| entry.state == MemberState::Ready) {
        let Some(from) = underlay.endpoint(host, client.member.as_str()) else { return false };
        for server in servers.iter().filter(|server| server.network == client.network) {
            let address = server.record.address;
            let is_right = match reach {
                Reach::Down | Reach::Blocked => underlay.exchange(&from, address).is_err(),
                Reach::WithoutAgent => {
                    underlay.exchange_frames(&from, address).is_some_and(|to| to.interface().is_some())
                }
                Reach::Normal => underlay.exchange_frames(&from, address).is_some(),
            };
            if is_right {
                return false;
            }
            has_pair = true;
        }
    }
    has_pair
}
