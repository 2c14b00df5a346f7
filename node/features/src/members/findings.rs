//! What is wrong with this host's members: their attaches, their names and their stable addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::Ability;
use gossip::id::{DomainName, HostId, NetworkId};
use gossip::liveness::Liveness;
use netplumb::netlink::default_address;
use netplumb::netns;
use node_agent::{AgentState, hosts_of, old_hosts};
use node_state::finding::{Finding, Impact};
use node_state::host::KernelStatus;
use node_state::host::allocation::Ledger;
use node_state::host::model::{Entry, Journal};
use node_state::text::{count, some_names};

use super::attach::NEEDS_BRIDGE;
use super::{capacity, cut_off, mtu, replicas, volumes};

/// How long a member may take to become ready before that is a problem.
const JOINING_MAX: Duration = Duration::from_secs(20);

pub(super) fn all(state: &AgentState, ledger: &Ledger, kernel: &KernelStatus) -> Vec<Finding> {
    let mut findings = stuck_members(&state.journal, kernel, gossip::unix_ns() / 1_000_000);
    findings.extend(cut_off::findings(&state.journal));
    findings.extend(flushed_rules(&state.journal, kernel));
    findings.extend(altered_tables(&state.journal, kernel));
    findings.extend(capacity::finding(&state.journal, &state.here.host));
    findings.extend(full_conntrack(state));
    findings.extend(mtu::finding(state));
    findings.extend(ignored_options(&state.journal));
    for entry in state.journal.live() {
        findings.extend(unlisted_domains(entry, &state.here.host));
        findings.extend(too_many_names(entry));
    }
    findings.extend(too_many_stopped_services(state));
    findings.extend(missing_stable_addresses(state, ledger));
    findings.extend(unserved_apps(state, ledger));
    findings.extend(volumes::split_services(state));
    findings
}

/// Containers that Docker has started although their members are not ready. Docker does not wait for the agent.
fn stuck_members(journal: &Journal, status: &KernelStatus, now_ms: u64) -> Vec<Finding> {
    let stuck = journal.live().filter(|entry| entry.is_unfinished()).filter_map(|entry| {
        let is_late = Duration::from_millis(now_ms.saturating_sub(entry.key_since_ms)) > JOINING_MAX;
        let what =
            format!("container {} is running, but has not joined {}", entry.container, entry.network());
        let stuck =
            |what, fix| Finding::problem("attach-stuck", Impact::Containers, &entry.container, what, fix);
        let (why, fix) = match status.failed.get(&entry.member) {
            Some(error) => (&*error.message, error.hint.as_deref().unwrap_or("run `warren doctor`")),
            None if !is_late => return None,
            None if entry.is_identified() => return Some(stuck(what, "see the agent's log")),
            None => ("Docker has not said which container it is", "check `docker ps` and docker.socket"),
        };
        Some(stuck(format!("{what}: {why}"), fix).with_semicolon())
    });
    stuck.collect()
}

/// Firewall rules that another program removed.
fn flushed_rules(journal: &Journal, status: &KernelStatus) -> Vec<Finding> {
    let flushed = status.flushed.iter().filter_map(|(member, repaired)| {
        let container = &journal.get(member)?.container;
        let minutes = repaired.elapsed().as_secs() / 60;
        let what = format!(
            "another program removed warren's nftables rules in container {container}, which had neither DNS nor \
             protection until they were restored {minutes} min ago"
        );
        let fix = "Stop that program from running `nft flush ruleset`";
        Some(Finding::problem("nftables-flushed", Impact::Passing, container, what, fix))
    });
    flushed.collect()
}

/// Tables that another program has changed, unless it has flushed all of them.
fn altered_tables(journal: &Journal, status: &KernelStatus) -> Vec<Finding> {
    let altered = status.altered.iter().filter(|((member, _), at)| status.flushed.get(member) != Some(at));
    let altered = altered.filter_map(|((member, kind), repaired)| {
        let container = &journal.get(member)?.container;
        let effect = match *kind {
            "filter" => "rules between apps may not have applied",
            "balancer" => "stable addresses may not have worked",
            _ => "the map may have missed connections",
        };
        let what = format!(
            "another program changed one of warren's nftables tables in container {container}, so {effect} there \
             until the table was restored {} min ago",
            repaired.elapsed().as_secs() / 60
        );
        let fix = "make that program leave the tables named warren-* alone, or run the container without CAP_NET_ADMIN";
        Some(Finding::problem("nftables-altered", Impact::Passing, container, what, fix))
    });
    altered.collect()
}

/// A container whose table of connections is nearly full. Its new connections would be dropped.
fn full_conntrack(AgentState { journal, stable, .. }: &AgentState) -> Option<Finding> {
    let is_tracked =
        |entry: &&Entry| stable.concern(entry) || journal.region.rules.in_effect(entry.network).is_some();
    let tracked: Vec<_> =
        journal.durable().filter(is_tracked).filter(|entry| !entry.is_awaiting_runtime()).collect();
    if tracked.is_empty() {
        return None;
    }
    let read = |entry: &Entry| {
        let (count, limit) = entry.netns.enter(netns::tracked_connections).ok()??;
        conntrack_limit(&entry.container, count, limit)
    };
    netns::batch(|| tracked.into_iter().find_map(read)).ok()?
}

fn conntrack_limit(container: &str, count: u64, limit: u64) -> Option<Finding> {
    if count < limit - limit / 10 {
        return None;
    }
    let what =
        format!("container {container} has {count} tracked connections, and new ones are dropped at {limit}");
    let fix = "raise net.netfilter.nf_conntrack_max on this host";
    Some(Finding::problem("conntrack-full", Impact::Containers, container, what, fix))
}

/// The warnings that runtimes have passed with their attaches.
fn ignored_options(journal: &Journal) -> Vec<Finding> {
    let has_default_route =
        |entry: &Entry| entry.netns.enter(|| default_address(false)).is_ok_and(|found| found.is_some());
    // The containers of one network or CNI configuration share its warnings.
    let mut warnings = BTreeMap::new();
    for entry in journal.live() {
        for text in &entry.warnings {
            if !(text.ends_with(NEEDS_BRIDGE) && has_default_route(entry)) {
                warnings.entry(text).or_insert(&entry.container);
            }
        }
    }
    warnings.into_iter().map(|(text, container)| ignored_option(container, text)).collect()
}

/// The finding for a runtime's description of an option that has no effect.
pub fn ignored_option(subject: &str, text: &str) -> Finding {
    let fix = "correct or remove the option, and create the container or network again";
    Finding::warning("option-ignored", subject, text, fix).without_fix_in_message()
}

/// Names with dots whose domain the network does not list.
fn unlisted_domains(entry: &Entry, here: &HostId) -> Option<Finding> {
    let names =
        entry.discovery.dotted_names.iter().filter(|name| has_domain(name) && !entry.claim.publishes(name));
    let (names, domains): (Vec<&str>, BTreeSet<&str>) =
        names.map(|name| (name.as_str(), name.likely_domain())).unzip();
    if names.is_empty() {
        return None;
    }
    let options: Vec<String> = domains.iter().map(|domain| format!("--domain {domain}")).collect();
    let what = format!("other hosts cannot resolve {} of container {}", names.join(", "), entry.container);
    let command = format!("warren network update {} {}", entry.network(), options.join(" "));
    // A container chooses its own names, and they would hide public ones on every host.
    let condition = format!("containers may take names in {}", Vec::from_iter(domains).join(", "));
    let fix = format!("if {condition}, run `{command}`");

    let finding = Finding::warning("domain-unlisted", &entry.container, what, fix);
    Some(finding.repaired_by(here, command).only_if(condition))
}

/// False for a name that only happens to have dots: an address or a version, or one of Kamal's `HOST-0123456789ab`.
fn has_domain(name: &DomainName) -> bool {
    let last_label = name.as_str().rsplit('.').next().unwrap_or_default();
    let suffix = last_label.rsplit('-').next().unwrap_or_default();
    let is_random = suffix.len() >= 12 && suffix.chars().all(|c| c.is_ascii_hexdigit());
    !is_random && !last_label.starts_with(|c: char| c.is_ascii_digit())
}

/// Names that do not fit into the member's record.
fn too_many_names(entry: &Entry) -> Option<Finding> {
    let [all, published] = [entry.discovery.clone(), entry.record().discovery]
        .map(|names| names.aliases.len() + names.dotted_names.len());
    if published >= all {
        return None;
    }
    let what = format!(
        "container {} has too many names in {}, so other hosts cannot resolve {}",
        entry.container,
        entry.network(),
        count(all - published, "name")
    );
    Some(Finding::warning("names-too-many", &entry.container, what, "use fewer or shorter aliases"))
}

/// Stopped services that do not fit into the host's record.
fn too_many_stopped_services(state: &AgentState) -> Option<Finding> {
    let published = state.view.hosts.get(&state.here.host)?.records.host.stopped_services.iter().count();
    let all = state.journal.host.inventories.stopped_services(&state.journal).iter().count();
    if published >= all {
        return None;
    }

    let what = format!(
        "only {published} of this host's {all} stopped Compose services are published, so the names of the others \
         may resolve to another project's containers"
    );
    let command = "docker container prune -f";
    let condition = "no stopped container on this host is needed";
    let fix = format!("remove some of them, or, if {condition}, run `{command}`");

    let finding = Finding::warning("services-too-many", &state.here.host, what, fix);
    Some(finding.repaired_by(&state.here.host, command).only_if(condition))
}

fn unserved_apps(state: &AgentState, ledger: &Ledger) -> Vec<Finding> {
    let mut findings = Vec::new();
    for id in BTreeSet::from_iter(state.journal.live().map(|entry| entry.network)) {
        let network = ledger.networks.written(id);
        let apps = replicas::unserved_apps(&state.view, id);

        if !apps.drained.is_empty() {
            let what = format!("all containers of {} in {network} are drained", apps.drained.join(", "));
            let fix = "start another container, or undo the drain on its host with `warren drain --off CONTAINER` or `--off --host`";
            findings.push(Finding::warning("app-drained", &network, what, fix));
        }
        if !apps.unready.is_empty() {
            let names = apps.unready.join(", ");
            let what =
                format!("no container of {names} in {network} is ready, so unready ones get the connections");
            let fix = "find them with `warren ps -a -o wide`, and see why their checks do not pass";
            findings.push(Finding::warning("app-unready", &network, what, fix));
        }
        // The exposing hosts have a finding with the reason.
        for (app, hosts) in apps.unreached.iter().filter(|(_, hosts)| !hosts.contains(&state.here.host)) {
            let what = format!("a target of the exposed service {app} in {network} is down");
            let fix = format!("run `warren status` on {}", some_names(hosts));
            findings.push(Finding::warning("target-down", format!("expose-{app}.{network}"), what, fix));
        }
    }
    findings
}

/// The hosts of a network whose agents ignore `warren.balance=always`.
fn hosts_without_always(state: &AgentState, network: NetworkId) -> Option<String> {
    let old = hosts_of(&state.view, network)
        .filter(|(_, host)| host.liveness != Liveness::Expired && !host.supports(Ability::StableApps));
    let old = Vec::from_iter(old.map(|(host, _)| host.as_str()));
    (!old.is_empty()).then(|| old.join(", "))
}

fn missing_stable_addresses(state: &AgentState, ledger: &Ledger) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (network, name) in &state.stable_collisions {
        let network = ledger.networks.written(*network);
        let what = format!("{name} in {network} has no stable address, because another name has the same");
        findings.push(Finding::warning("stable-address-collision", name, what, "rename one of them"));
    }
    for id in BTreeSet::from_iter(state.journal.live().map(|entry| entry.network)) {
        let (network, is_whole) = (ledger.networks.written(id), ledger.networks.balances(id));
        if !is_whole && !replicas::of_network(&state.view, id).iter().any(|of| of.record.discovery.stable) {
            continue;
        }
        let missing = |what, fix| Finding::warning("stable-addresses-missing", &network, what, fix);
        if let Some(hosts) =
            if is_whole { old_hosts(&state.view, id) } else { hosts_without_always(state, id) }
        {
            let what = format!("the containers on {hosts} get no stable addresses in {network}");
            findings.push(missing(what, "upgrade warren there"));
        }
        if state.here.guard.is_none() {
            let what = format!(
                "this host's containers get no stable addresses in {network}, because it is unguarded"
            );
            findings
                .push(missing(what, "remove `unguarded` from the configuration").without_fix_in_message());
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;
    use node_state::error::Error;
    use node_state::host::model::RuntimeEndpoint;
    use node_state::host::projection::fixtures::entry;

    use super::*;

    #[test]
    fn a_running_container_that_has_not_joined_is_a_problem_once_it_has_failed_or_is_late() {
        let endpoint = Some(RuntimeEndpoint::Joined { id: "e".into() });
        let entry = Entry { endpoint, key_since_ms: 0, ..entry(1, MemberState::Joining) };
        let (mut journal, mut status) = (Journal::default(), KernelStatus::default());
        let member = entry.member.clone();
        journal.members.insert(entry);
        assert_eq!(stuck_members(&journal, &status, 1_000), []);
        assert!(stuck_members(&journal, &status, 21_000)[0].what.contains("is running, but has not joined"));
        status.failed.insert(member.clone(), Error::failed("rules refused").hint("load nft_nat"));
        assert!(stuck_members(&journal, &status, 1_000)[0].message.ends_with("rules refused; load nft_nat"));
        assert_eq!(stuck_members(&journal, &status, 1_000)[0].code, "attach-stuck");

        status.failed.clear();
        journal.members.change(&member, |entry| entry.state = MemberState::Ready);
        assert_eq!(stuck_members(&journal, &status, 21_000), []);
    }

    #[test]
    fn only_names_in_a_domain_get_the_advice_to_list_it() {
        let mut entry = entry(1, MemberState::Ready);
        for (name, is_advised) in [
            ("kafka1.example.lan", true),
            ("db.k8s", true),
            ("192.0.2.1-0123456789ab", false),
            ("app1.example.com-0123456789ab", false),
            ("shop-v1.2.3", false),
        ] {
            entry.discovery.dotted_names = vec![name.parse().unwrap()];
            assert_eq!(unlisted_domains(&entry, &"a".parse().unwrap()).is_some(), is_advised, "{name}");
        }
    }

    #[test]
    fn a_conntrack_table_is_reported_before_it_is_full() {
        assert_eq!(conntrack_limit("db", 899, 1000), None);

        let finding = conntrack_limit("db", 900, 1000).unwrap();
        assert_eq!(finding.code, "conntrack-full");
        assert_eq!(finding.subject, "db");
        assert_eq!(conntrack_limit("db", 900, 2000), None, "the limit was raised");
    }
}
