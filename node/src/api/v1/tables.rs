//! What keeps rules and stable addresses from working, for the status.

use std::collections::BTreeSet;

use gossip::View;
use gossip::id::NetworkId;
use gossip::liveness::Liveness;

use crate::agent::{AgentState, hosts_of};
use crate::api::ApiState;
use crate::host::allocation::Ledger;
use crate::host::model::Entry;
use crate::host::policy::RuleMode;

/// The hosts of a network whose agents know neither rules nor stable addresses.
pub(super) fn old_hosts(view: &View, network: NetworkId) -> Option<String> {
    // This host's own records may not be sealed yet, but they have a version.
    let old = hosts_of(view, network)
        .filter(|(_, host)| host.liveness != Liveness::Expired && host.predates_rules());
    let old: Vec<&str> = old.map(|(host, _)| host.as_str()).collect();
    (!old.is_empty()).then(|| old.join(", "))
}

pub(super) fn problems(api: &ApiState, state: &AgentState, ledger: &Ledger) -> Vec<String> {
    let (book, own) = (&state.journal.host.rules, &state.here.host);
    let awaited = state.rules.awaited(&state.gossiped, book, own);
    let mut problems = Vec::from_iter(awaited.first().map(|(host, _)| {
        format!("this host accepts no containers until it has the region's rules: start the agent of host {host}, or remove it with `warren hosts rm {host}`")
    }));
    problems.extend(state.rules.unverified.iter().take(10).map(|(network, host)| {
        let network = ledger.networks.written(*network);
        format!("host {host} has rules for {network} that no issuer has signed: start an issuer's agent, or set the mode with `--rules` and apply the rules again; if you do not trust {host}, revoke it")
    }));
    problems.extend(api.agent.rules.orphaned(book).into_iter().take(10).map(|network| {
        format!("a former issuer or CA has signed the rules of {network}, so new hosts cannot join it: start an issuer's agent, or copy ca.key into a host's state directory")
    }));
    let own: BTreeSet<NetworkId> = state.journal.live().map(|entry| entry.network).collect();
    for policy in book.policies().filter(|policy| {
        policy.mode() == RuleMode::Enforce && (state.host.issues || own.contains(&policy.network))
    }) {
        let network = policy.written();
        problems.extend(old_hosts(&state.view, policy.network).map(|hosts| format!("the containers on {hosts} accept all traffic in {network}, although it enforces rules: upgrade warren there")));
        if state.here.guard.is_none() && own.contains(&policy.network) {
            problems.push(format!("this host's containers accept all traffic in {network}, although it enforces rules: move them, or remove `unguarded` from the configuration"));
        }
    }
    problems.extend(full_conntrack(state));
    problems
}

/// A container whose table of connections is nearly full. Its new connections would be dropped.
fn full_conntrack(state: &AgentState) -> Option<String> {
    let is_tracked = |entry: &&Entry| {
        entry.claim.balances() || state.journal.host.rules.in_effect(entry.network).is_some()
    };
    let mut tracked = state.journal.durable().filter(is_tracked).filter(|entry| !entry.is_awaiting_runtime());
    tracked.find_map(|entry| {
        let (count, limit) = entry.netns.enter(netplumb::netns::tracked_connections).ok()??;
        let container = &entry.container;
        (count >= limit - limit / 10).then(|| format!("container {container} has {count} tracked connections, and new ones are dropped at {limit}: raise net.netfilter.nf_conntrack_max on this host"))
    })
}

pub(super) fn warnings(state: &AgentState, ledger: &Ledger) -> Vec<String> {
    let mut warnings: Vec<String> = state
        .stable_collisions
        .iter()
        .map(|(network, name)| {
            format!(
                "{name} in {} has no stable address, because another name has the same: rename one of them",
                ledger.networks.written(*network)
            )
        })
        .collect();
    for network in state
        .journal
        .live()
        .filter(|entry| entry.claim.balances())
        .map(|entry| entry.network)
        .collect::<BTreeSet<_>>()
    {
        let written = ledger.networks.written(network);
        warnings.extend(old_hosts(&state.view, network).map(|hosts| {
            format!("the containers on {hosts} get no stable addresses in {written}: upgrade warren there")
        }));
        if state.here.guard.is_none() {
            warnings.push(format!(
                "this host's containers get no stable addresses in {written}, because it is unguarded"
            ));
        }
    }
    warnings
}
