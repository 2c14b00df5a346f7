//! Why this host is not ready, and which other hosts are dead or misbehave. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use gossip::id::{HostId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::MemberState;
use gossip::view::{Host, TunnelState};
use gossip::{Counters, View};
use node_agent::AgentState;
use node_state::config::Config;
use node_state::finding::{Finding, Impact};
use node_state::host::projection::LocalHost;
use node_state::text::{allow_udp, count, duration, some_names};
use tokio::time::Instant;

use super::revocation::RETURN;
use crate::paths::plan::tcp_port;

/// If more hosts are silent, the fault is almost certainly here.
const LOST_HOSTS_MAX: usize = 8;
/// How many silent hosts are reported at a time.
const SILENT_NAMED_MAX: usize = 10;
/// Hosts that die within this time of each other probably share a cause, such as the way to their zone.
const TOGETHER: Duration = Duration::from_secs(10);
const TOGETHER_FIX: &str = "check the network and the power that these hosts share, and do not remove them yet: if they are \
                            only cut off, their containers still run";
const MOVED: &str = "if this host has moved to another network, or the others have new addresses, run \
                     `warren up --via ADDRESS`, with the public address of another host";

pub(super) fn all(state: &AgentState, config: &Config, now: Instant) -> Vec<Finding> {
    let role = if state.is_revoked { Finding::explains_silence } else { Finding::follows_from_silence };
    // A missing address comes first, because it causes the silence.
    let silence = cut_off(state, config).map(role);
    let mut findings = Vec::from_iter(state.host.missing_underlay().into_iter().chain(silence));
    for host in &state.view.forgers {
        let what = format!("host {host} sent records in another host's name");
        let command = format!("warren region revoke {host}");
        let fix = format!("expel it with `{command}`");
        let mut finding =
            Finding::problem("records-forged", Impact::Security, host, what, fix).with_semicolon();
        if let Some(issuer) = state.issuer().filter(|issuer| *issuer != host) {
            finding = finding.repaired_by(issuer, command).only_if(format!("you no longer trust {host}"));
        }
        findings.push(finding);
    }
    findings.extend(dead_hosts(&state.here, &state.view, &state.journal.networks(), now));
    findings.extend(silent_hosts(state, now));
    findings
}

/// Why the agent is not ready.
pub fn not_ready(state: &AgentState, config: &Config) -> Option<Finding> {
    cut_off(state, config).or_else(|| state.host.missing_underlay())
}

/// Whether a finding says that the region has revoked this host.
pub fn is_revocation(finding: &Finding) -> bool {
    finding.fix == RETURN
}

/// Why this host is not in touch with its region.
fn cut_off(state: &AgentState, config: &Config) -> Option<Finding> {
    let own = &config.host;
    if let Some(why) = &state.not_joined {
        let what = format!("not joined: {why}");
        let fix = if state.is_revoked { RETURN } else { "if this persists, see the agent's log" };
        return Some(
            Finding::problem("not-joined", Impact::Readiness, own, what, fix).without_fix_in_message(),
        );
    }
    if let Some(address) = state.view.duplicate_host {
        return Some(duplicate(own, address));
    }
    if let Some(finding) = seeds_unreachable(state, config) {
        return Some(with_last_host_advice(finding, state));
    }
    if !state.view.complete {
        let what = "the region's records are incomplete: no known host is responding";
        let fix = format!("check their agents; {MOVED}");
        let finding = Finding::problem("records-incomplete", Impact::Readiness, own, what, fix);
        return Some(with_last_host_advice(finding.with_semicolon(), state));
    }
    let what = "no other host is responding, so DNS keeps the last known members";
    let fix = format!("check this host's network and firewall; {MOVED}");
    let finding = Finding::problem("host-isolated", Impact::Readiness, own, what, fix);
    state.view.isolated.then(|| with_last_host_advice(finding, state))
}

fn duplicate(own: &HostId, address: SocketAddr) -> Finding {
    let what = format!("duplicate host: the agent at {address} is using this host's name");
    Finding::problem("host-duplicate", Impact::Readiness, own, what, "rename one of the hosts")
        .with_semicolon()
}

/// A clone of this host has joined while this one was cut off, so the view cannot show it.
pub(super) fn refused_as_duplicate(state: &AgentState, counters: &Counters) -> Option<Finding> {
    let is_cut_off = state.not_joined.is_none() && state.view.hosts_up().count() == 1;
    let address = counters.sightings.duplicate().filter(|_| is_cut_off)?;
    Some(duplicate(&state.here.host, address).explains_silence())
}

/// Adds the command with which the last host of a small region goes on alone.
fn with_last_host_advice(mut finding: Finding, state: &AgentState) -> Finding {
    let others = Vec::from_iter(state.view.remaining_hosts().filter(|(id, _)| **id != state.here.host));
    let are_dead = others.iter().all(|(_, host)| !host.liveness.is_up());
    if state.here.limit.is_set() || !are_dead || !(1..=LOST_HOSTS_MAX).contains(&others.len()) {
        return finding;
    }

    let names = Vec::from_iter(others.iter().map(|(id, _)| id.as_str()));
    let command = format!("warren hosts rm --force {}", names.join(" "));
    let condition = "all other hosts are gone for good";
    let advice = format!(". Only if {condition}, run `{command}`");
    finding.fix += &advice;
    finding.message += &advice;
    finding.repaired_by(&state.here.host, command).only_if(condition)
}

/// Reports a problem if the agent has seeds but no other host has responded since the agent started. Such an agent has
/// joined but is not ready, because the rest of the region may be running and unreachable from this host.
pub fn seeds_unreachable(state: &AgentState, config: &Config) -> Option<Finding> {
    if !state.view.seeds_unreachable {
        return None;
    }
    let (who, fix) = if config.is_remote() {
        let allow = allow_udp(config.gossip.seed_tcp_port.or_else(|| tcp_port(&state.view)));
        (
            "relay",
            format!(
                "Start its agent, and {allow}; if its address has changed, run `warren up --via ADDRESS` here"
            ),
        )
    } else {
        let fix = format!(
            "Start the agents on the seeds, allow UDP {} in both directions, and check this agent's log for \
             rejected connections. Remove seeds that no longer exist from gossip.seeds; {MOVED}",
            config.gossip.advertise.port()
        );
        ("other host", fix)
    };
    let what = format!(
        "no {who} has responded since this agent started, so containers here can reach only each other (seeds: {})",
        config.other_seeds().join(", ")
    );
    Some(Finding::problem("seeds-unreachable", Impact::Readiness, &config.host, what, fix))
}

/// Dead hosts with members of `networks`. Ephemeral hosts are expected to die.
fn dead_hosts(here: &LocalHost, view: &View, networks: &BTreeSet<NetworkId>, now: Instant) -> Vec<Finding> {
    // If no other host is reachable, the fault is probably local, and `cut_off` reports it.
    if view.isolated || view.seeds_unreachable {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for (id, host) in &view.hosts {
        if host.liveness.is_up() || !host.has_datapath() || host.records.host.ephemeral {
            continue;
        }
        let live = host.records.members.iter().filter(|(_, record)| record.state != MemberState::Released);
        let shared = live.filter(|((network, _), _)| networks.contains(network)).count();
        let Some(since) = host.down_since.filter(|_| shared > 0) else { continue };
        let what = format!(
            "host {id} has been dead for {}, with {} in networks that this host uses",
            duration((now - since).as_secs()),
            count(shared, "member")
        );
        if host.tunnel == TunnelState::Answers {
            findings.push(dead_agent(id, host, &what));
            continue;
        }

        if let Some(others) = companions(view, id, host, now) {
            let what = format!("{what}. It fell silent together with {others}");
            findings.push(
                Finding::problem("host-dead", Impact::Containers, id, what, TOGETHER_FIX)
                    .follows_from_silence(),
            );
            continue;
        }

        let remove = format!("release its addresses and ordinals with `warren hosts rm {id}`");
        let fix = match host.relay_addresses().first() {
            Some(address) => format!(
                "start its agent, and check that it is reached at {address}; only if it is gone for good, {remove}"
            ),
            None if view.hosts_up().count() == 1 => {
                format!(
                    "start its agent, or check this host's own network; only if {id} is gone for good, {remove}"
                )
            }
            None => format!("start its agent, or {remove}"),
        };
        let mut finding =
            Finding::problem("host-dead", Impact::Containers, id, what, fix).follows_from_silence();
        if !here.limit.is_set() {
            finding = finding
                .repaired_by(&here.host, format!("warren hosts rm {id}"))
                .only_if(format!("{id} is gone for good"));
        }
        findings.push(finding);
    }
    findings
}

/// The names of the hosts that fell silent together with this one. None if there are none, or once it has expired.
fn companions(view: &View, id: &HostId, host: &Host, now: Instant) -> Option<String> {
    let since = host.down_since.filter(|_| host.liveness == Liveness::Dead)?;

    let mut names = Vec::new();
    for (other_id, other) in view.remaining_hosts() {
        let is_close = other.down_since.is_some_and(|at| at < since + TOGETHER && since < at + TOGETHER);
        let has_died = is_close && other.tunnel != TunnelState::Answers;
        // Hosts that are cut off together are not declared dead at the same instant.
        let may_die = other.liveness == Liveness::Suspect && now < since + TOGETHER;
        if other_id != id && !other.records.host.ephemeral && (has_died || may_die) {
            names.push(other_id);
        }
    }
    (!names.is_empty()).then(|| some_names(names))
}

/// It has no repair, because `hosts rm` would cut off containers that work.
fn dead_agent(id: &HostId, host: &Host, outage: &str) -> Finding {
    let what = format!("{outage}. Only its agent is down, and its containers still answer");
    let fix = format!(
        "start or restart its agent, and allow UDP {} to it; until then, new containers cannot reach those on {id}",
        host.address.port()
    );
    Finding::problem("host-dead", Impact::Containers, id, what, fix).follows_from_silence()
}

/// The hosts that are dead or absent, even if no container here depends on them.
fn silent_hosts(state: &AgentState, now: Instant) -> Vec<Finding> {
    let view = &state.view;
    // A limited host cannot remove hosts, and an isolated one is probably the one that is cut off.
    if state.here.limit.is_set() || view.isolated || view.seeds_unreachable || !view.complete {
        return Vec::new();
    }

    let mut outages = BTreeMap::new();
    for id in state.journal.region.absent.keys().filter(|id| !view.hosts.contains_key(*id)) {
        outages.insert(id, "more than a day".to_owned());
    }
    for (id, host) in view.remaining_hosts().filter(|(_, host)| !host.records.host.ephemeral) {
        if let (Liveness::Dead | Liveness::Expired, Some(since)) = (host.liveness, host.down_since) {
            outages.insert(id, duration((now - since).as_secs()));
        }
    }

    let mut findings = Vec::new();
    for (id, time) in outages.into_iter().take(SILENT_NAMED_MAX) {
        let what = format!("host {id} has not responded for {time}");
        if let Some(others) = view.hosts.get(id).and_then(|host| companions(view, id, host, now)) {
            let what = format!("{what}. It fell silent together with {others}");
            findings.push(Finding::warning("host-silent", id, what, TOGETHER_FIX).only_as_fallback());
            continue;
        }

        let command = format!("warren hosts rm {id}");
        let fix =
            format!("start its agent, or check the way to it; only if it is gone for good, run `{command}`");

        let finding = Finding::warning("host-silent", id, what, fix).only_as_fallback();
        findings
            .push(finding.repaired_by(&state.here.host, command).only_if(format!("{id} is gone for good")));
    }
    findings
}

#[cfg(test)]
mod tests {
    use node_state::host::projection::fixtures::{self, entry, view};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn problems_list_only_hosts_that_share_a_network() {
        let later = Instant::now() + Duration::from_secs(180);
        let members = [1, 2, 3].map(|n| entry(n, MemberState::Ready));
        let problems = |own: usize, standing: Liveness, theirs: usize, isolated: bool| {
            let hosts =
                view(&[("a", Liveness::Alive, &members[..own]), ("b", standing, &members[1..][..theirs])]);
            let here = members[..own].iter().map(|member| member.network).collect();
            dead_hosts(&fixtures::here(), &View { isolated, ..hosts }, &here, later)
        };
        let dead = problems(1, Liveness::Dead, 2, false);
        assert!(
            dead.len() == 1 && dead[0].what.contains("host b has been dead for 3 min, with 2 members"),
            "{dead:?}"
        );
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
            assert_eq!(problems(own, standing, theirs, cut_off), [], "{own} {standing:?} {theirs} {cut_off}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hosts_that_die_together_are_not_to_be_removed_soon() {
        let members = [1, 2, 3, 4].map(|n| entry(n, MemberState::Ready));
        let networks = BTreeSet::from([members[0].network]);
        let mut hosts = view(&[
            ("a", Liveness::Alive, &members[..1]),
            ("b", Liveness::Dead, &members[1..2]),
            ("c", Liveness::Dead, &members[2..3]),
            ("d", Liveness::Dead, &members[3..]),
        ]);
        let later = Instant::now() + Duration::from_secs(60);
        hosts.hosts[&"d".parse::<HostId>().unwrap()].down_since = Some(later);

        let [b, c, d] = &dead_hosts(&fixtures::here(), &hosts, &networks, later)[..] else {
            panic!("three are dead")
        };
        assert!(b.what.ends_with("together with c") && c.what.ends_with("together with b"), "{b:?} {c:?}");
        assert!(b.repair.is_none() && !b.message.contains("hosts rm"), "{b:?}");
        assert_eq!(d.repair.as_ref().unwrap().command, "warren hosts rm d");
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_host_is_not_to_be_removed_while_another_is_about_to_die() {
        let members = [1, 2, 3].map(|n| entry(n, MemberState::Ready));
        let networks = BTreeSet::from([members[0].network]);
        let hosts = view(&[
            ("a", Liveness::Alive, &members[..1]),
            ("b", Liveness::Dead, &members[1..2]),
            ("c", Liveness::Suspect, &members[2..]),
        ]);

        let at_once = dead_hosts(&fixtures::here(), &hosts, &networks, Instant::now());
        assert!(at_once[0].what.ends_with("together with c"), "{at_once:?}");
        assert!(at_once[0].repair.is_none() && !at_once[0].message.contains("hosts rm"), "{at_once:?}");

        let later = dead_hosts(&fixtures::here(), &hosts, &networks, Instant::now() + TOGETHER);
        assert_eq!(later[0].repair.as_ref().unwrap().command, "warren hosts rm b");
    }
}
