//! The problems on this host and in its region, each with a suggested fix.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use gossip::View;
use gossip::id::{HostId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::MemberState;
use gossip::view::Host;
use tokio::time::Instant;

use super::trust_problems;
use crate::agent::{AgentState, JournalStatus};
use crate::api::ApiState;
use crate::config::Config;
use crate::host::KernelStatus;
use crate::host::allocation::Ledger;
use crate::host::model::Journal;
use crate::host::projection;
use crate::paths::report::{PathDetail, PathKind};
use crate::text::count;

/// How long a member may take to become ready before that is a problem.
const JOINING_MAX: Duration = Duration::from_secs(20);

/// All problems, the most important first. A cause comes before the problems that it may lead to.
pub(crate) fn all(api: &ApiState, state: &AgentState, ledger: &Ledger) -> Vec<String> {
    // Problems that affect all containers on this host.
    let (mut problems, is_silence_explained) = trust_problems::all(api, state, gossip::unix_s());
    problems.extend(not_ready(state, &api.config).filter(|_| !is_silence_explained));
    let known = problems.clone();
    problems.extend(state.host.problems().filter(|problem| !known.contains(problem)));
    if api.metrics.engine().is_some_and(|engine| engine.process.is_none()) {
        problems.push("the engine is not responding: see `journalctl -u warren -u warren-engine`".to_owned());
    }

    // Signs that another host may be compromised.
    problems.extend(suspicious_hosts(state));

    // Problems that make some containers unreachable.
    problems.extend(other_address_family(state, &api.config));
    problems.extend(api.agent.paths.problems(state));
    problems.extend(kernel_errors(&api.agent.handle.kernel_status.borrow()));
    let mut broken_tunnels = api.agent.paths.broken_tunnels();
    let path = |host: &HostId| api.agent.paths.to(host, state).filter(|path| path.kind != PathKind::Vxlan);
    broken_tunnels.retain(|host, _| {
        let is_remote_pair =
            state.view.hosts.get(host).is_some_and(|host| state.here.links.is_remote_pair(host));
        let path = path(host).filter(|path| path.is_link() || is_remote_pair);
        path.map(|path| problems.extend(broken_link(host, &path))).is_none()
    });
    let (port, networks) = (api.config.underlay.vxlan_port, state.journal.networks());
    if !is_silence_explained {
        problems.extend(unreachable_hosts(&state.view, &networks, &broken_tunnels, port, Instant::now()));
    }
    let ports = api.agent.paths.port_faults().into_iter();
    let ports = ports.filter(|(host, _)| {
        !broken_tunnels.contains_key(host) && !path(host).is_some_and(|path| path.is_link())
    });
    problems.extend(
        ports.filter_map(|(host, probe)| probe.fault(&host)).map(|(what, fix)| format!("{what}: {fix}")),
    );
    problems.extend(overlapping_networks(state));
    problems.extend(super::tables::problems(api, state, ledger));
    problems.extend(stuck_members(
        &state.journal,
        &api.agent.handle.kernel_status.borrow(),
        gossip::unix_ns() / 1_000_000,
    ));
    problems.extend(api.findings.borrow().values().flat_map(|findings| findings.problems.clone()));
    problems.extend(
        state.unpublished.iter().map(|(key, error)| {
            format!("cannot publish record {key}, so other hosts cannot see it: {error}")
        }),
    );

    // Problems that leave running containers working, but may make new ones fail.
    let unsaved = journal(&api.agent.handle.journal_status.borrow());
    problems.extend(unsaved.or_else(|| full_disk(&api.config.state_dir)));
    problems.extend(damaged_state(&api.config.state_dir));
    problems.extend(api.runtime_networks.problems.borrow().iter().cloned());

    // Problems that the agents repair automatically.
    let conflicts: usize = ledger.all_claims().map(|(_, claims)| claims.count_addresses().conflicts).sum();
    if conflicts > 0 {
        problems.push(format!(
            "{} waiting for a new address after a conflict. If this persists, find the hosts with `warren ps --all` and \
             check their agents",
            count(conflicts, "member")
        ));
    }
    problems.extend(flushed_rules(state, &api.agent.handle.kernel_status.borrow()));
    problems
}

/// Hosts that forge records or claim resources held by other hosts.
fn suspicious_hosts(state: &AgentState) -> impl Iterator<Item = String> {
    let forgers = state.view.forgers.iter().map(|host| {
        format!(
            "host {host} sent records in another host's name; expel it with `warren region revoke {host}`"
        )
    });
    forgers.chain(state.rejected_claims.iter().map(|(host, what)| {
        format!(
            "host {host} claims {what}, which this agent rejects. If this persists, compare `warren status` on several \
             hosts, and expel the host that most of them name with `warren region revoke`"
        )
    }))
}

/// Why the agent is not ready.
pub(crate) fn not_ready(state: &AgentState, config: &Config) -> Option<String> {
    if let Some(why) = &state.not_joined {
        return Some(format!("not joined: {why}"));
    }
    if let Some(address) = state.view.duplicate_host {
        return Some(format!(
            "duplicate host: the agent at {address} is using this host's name; rename one of the hosts"
        ));
    }
    if let Some(why) = seeds_unreachable(state, config) {
        return Some(why);
    }
    if !state.view.complete {
        return Some(
            "the region's records are incomplete: no known host is responding; check their agents".into(),
        );
    }
    if state.view.isolated {
        return Some("no other host is responding, so DNS keeps the last known members: check this host's network and firewall".into());
    }
    state.host.missing_underlay()
}

/// Reports a problem if the agent has seeds but no other host has responded since the agent started. Such an agent has
/// joined but is not ready, because the rest of the region may be running and unreachable from this host.
pub(crate) fn seeds_unreachable(state: &AgentState, config: &Config) -> Option<String> {
    let seeds = config.other_seeds().join(", ");
    state.view.seeds_unreachable.then(|| {
        if config.is_remote() {
            return format!(
                "no relay has responded since this agent started, so containers here can reach only each other (seeds: \
                 {seeds}). Start its agent, and allow that UDP port; if its address has changed, run \
                 `warren up --via ADDRESS` here"
            );
        }
        format!(
            "no other host has responded since this agent started, so containers here can reach only each other (seeds: \
             {seeds}). Start the agents on the seeds, allow UDP {} in both directions, and check this agent's log for \
             rejected connections. Remove seeds that no longer exist from gossip.seeds",
            config.gossip.advertise.port()
        )
    })
}

/// Dead hosts with members of `networks`, and live hosts whose tunnel is down, each with the duration of the outage.
fn unreachable_hosts(
    view: &View,
    networks: &BTreeSet<NetworkId>,
    broken_tunnels: &BTreeMap<HostId, Instant>,
    vxlan_port: u16,
    now: Instant,
) -> Vec<String> {
    // If no other host is reachable, the fault is probably local, and `not_ready` reports it.
    if view.isolated || view.seeds_unreachable {
        return Vec::new();
    }
    let shared = |host: &Host| {
        let members = host.records.members.iter();
        members.filter(|((pn, _), r)| networks.contains(pn) && r.state != MemberState::Released).count()
    };
    let dead = view.hosts.iter().filter(|(_, host)| host.liveness == Liveness::Dead);
    let dead = dead.filter_map(|(id, host)| {
        let (members, since) = (shared(host), host.down_since?);
        (members > 0).then(|| {
            format!(
                "host {id} has been dead for {}, with {} in networks that this host uses: start its agent, or release \
                 its addresses and ordinals with `warren hosts rm {id}`",
                duration(now - since),
                count(members, "member")
            )
        })
    });
    let broken = broken_tunnels.iter().map(|(host, since)| {
        format!(
            "no packets have passed between this host and {host} for {}, although its agent is up: allow UDP \
             {vxlan_port} in both directions; for details, run `warren doctor` or `warren explain`",
            duration(now - *since)
        )
    });
    // List broken tunnels first: the members behind them are still in DNS, so clients keep trying to connect.
    broken.chain(dead).collect()
}

/// The problem if pings are lost although a link is open.
fn broken_link(host: &HostId, path: &PathDetail) -> Option<String> {
    let what = format!("no packets pass between this host and {host}, although their path ({path}) is open");
    path.is_link().then(|| format!("{what}: run `warren explain`"))
}

fn duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

/// Errors from the last reconciliation.
fn kernel_errors(status: &KernelStatus) -> impl Iterator<Item = String> {
    status
        .errors
        .iter()
        .map(|error| format!("{error}. The agent will retry; if this persists, run `warren doctor`"))
}

/// Containers that Docker has started although their members are not ready. Docker does not wait for the agent.
fn stuck_members(journal: &Journal, status: &KernelStatus, now_ms: u64) -> Vec<String> {
    let stuck = journal.live().filter(|entry| entry.is_unfinished()).filter_map(|entry| {
        let is_late = Duration::from_millis(now_ms.saturating_sub(entry.key_since_ms)) > JOINING_MAX;
        let why = match status.failed.get(&entry.member) {
            Some(error) => format!("{error}; {}", error.hint.as_deref().unwrap_or("run `warren doctor`")),
            None if !is_late => return None,
            None if entry.is_identified() => "see the agent's log".to_owned(),
            None => {
                "Docker has not said which container it is; check `docker ps` and docker.socket".to_owned()
            }
        };
        Some(format!(
            "container {} is running, but has not joined {}: {why}",
            entry.container,
            entry.network()
        ))
    });
    stuck.collect()
}

/// Firewall rules that another program removed.
fn flushed_rules(state: &AgentState, status: &KernelStatus) -> Vec<String> {
    let flushed = status.flushed.iter().filter_map(|(member, repaired)| {
        let container = &state.journal.get(member)?.container;
        let minutes = repaired.elapsed().as_secs() / 60;
        Some(format!(
            "another program removed warren's nftables rules in container {container}, which had neither DNS nor \
             protection until they were restored {minutes} min ago. Stop that program from running `nft flush ruleset`"
        ))
    });
    flushed.collect()
}

fn journal(status: &JournalStatus) -> Option<String> {
    let (_, error) = status.failed.first_key_value()?;
    Some(format!(
        "cannot write the journal ({error}): restarting the agent would lose {}. Free up space in state_dir, or make it \
         writable",
        count(status.failed.len(), "change")
    ))
}

fn damaged_state(state_dir: &Path) -> Option<String> {
    let files = crate::store::damaged_files(state_dir);
    Some(format!(
        "the agent could not read {} and moved {} aside, such as {}. It has restored what it could: check `warren ps` \
         and `warren networks`, then delete the *.damaged files",
        count(files.len(), "state file"),
        if files.len() == 1 { "it" } else { "them" },
        files.first()?.display()
    ))
}

/// Reports a full disk before it causes a journal write to fail.
fn full_disk(state_dir: &Path) -> Option<String> {
    let disk = rustix::fs::statvfs(state_dir).ok()?;
    // Some filesystems have no inode limit, and report 0 of 0.
    let is_full = disk.f_bfree == 0 || (disk.f_ffree == 0 && disk.f_files > 0);
    is_full.then(|| {
        format!(
            "no space left in state_dir {}: this host's containers keep running, and new ones are refused. Free some \
             space",
            state_dir.display()
        )
    })
}

/// Hosts whose tunnel endpoint uses a different address family, so no tunnel to them is possible.
fn other_address_family(state: &AgentState, config: &Config) -> impl Iterator<Item = String> {
    let own = config.underlay.address;
    let hosts = state.view.hosts.iter().filter(|(_, h)| !state.here.links.is_remote_pair(h));
    let others =
        hosts.filter(move |(_, h)| h.liveness != Liveness::Expired && !projection::same_family(h, own));
    others.map(move |(host, h)| projection::address_family_error(own, host, h.records.host.vtep))
}

/// Containers in two networks whose subnets have overlapped since a partition healed.
fn overlapping_networks(state: &AgentState) -> Vec<String> {
    let eclipsed = state.journal.shadowed();
    let pairs = eclipsed.iter().filter_map(|(member, by)| {
        let (entry, by) = (state.journal.get(member)?, state.journal.get(by)?);
        let (network, other) = (entry.network(), by.network());
        Some(format!(
            "container {} is in {other} ({}) and {network} ({}), which have overlapped since a partition healed, so it cannot \
             reach {network}: detach it from one of them, and attach it to a network with another subnet",
            entry.container, by.claim.subnet, entry.claim.subnet
        ))
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;
    use crate::host::model::{Entry, RuntimeEndpoint};
    use crate::host::projection::fixtures::{entry, view};

    #[test]
    fn a_running_container_that_has_not_joined_is_a_problem_once_it_has_failed_or_is_late() {
        let endpoint = Some(RuntimeEndpoint::Joined { id: "e".into() });
        let entry = Entry { endpoint, key_since_ms: 0, ..entry(1, MemberState::Joining) };
        let (mut journal, mut status) = (Journal::default(), KernelStatus::default());
        journal.insert(entry.clone());
        assert_eq!(stuck_members(&journal, &status, 1_000), [""; 0]);
        assert!(stuck_members(&journal, &status, 21_000)[0].contains("is running, but has not joined"));
        status.failed.insert(entry.member, Error::failed("rules refused").hint("load nft_nat"));
        assert!(stuck_members(&journal, &status, 1_000)[0].ends_with("rules refused; load nft_nat"));
    }

    #[tokio::test(start_paused = true)]
    async fn problems_list_only_hosts_that_share_a_network() {
        let now = Instant::now();
        let later = now + Duration::from_secs(180);
        let members = [1, 2, 3].map(|n| entry(n, MemberState::Ready));
        let problems = |own: usize, standing: Liveness, theirs: usize, isolated: bool, cut: bool| {
            let hosts =
                view(&[("a", Liveness::Alive, &members[..own]), ("b", standing, &members[1..][..theirs])]);
            let cut = cut.then(|| ("b".parse().unwrap(), now)).into_iter().collect();
            let here = members[..own].iter().map(|member| member.network).collect();
            unreachable_hosts(&View { isolated, ..hosts }, &here, &cut, 4789, later)
        };
        let dead = problems(1, Liveness::Dead, 2, false, false);
        assert!(
            dead.len() == 1 && dead[0].contains("host b has been dead for 3 min, with 2 members"),
            "{dead:?}"
        );
        let cut = problems(1, Liveness::Alive, 2, false, true);
        assert!(cut.len() == 1 && cut[0].contains("no packets") && cut[0].contains("UDP 4789"), "{cut:?}");
        for (own, standing, theirs, cut_off) in [
            (1, Liveness::Alive, 2, false),
            // A stopped agent leaves its containers running.
            (1, Liveness::Restarting, 2, false),
            (1, Liveness::Expired, 2, false),
            (1, Liveness::Dead, 0, false),
            (0, Liveness::Dead, 2, false),
            // This host itself is isolated.
            (1, Liveness::Dead, 2, true),
        ] {
            assert_eq!(
                problems(own, standing, theirs, cut_off, false),
                [""; 0],
                "{own} {standing:?} {theirs} {cut_off}"
            );
        }
    }
}
