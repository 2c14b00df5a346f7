//! What is wrong with the networks' addresses: rejected claims, conflicts and overlapping subnets. Pure.

use node_agent::AgentState;
use node_state::finding::{Finding, Impact};
use node_state::host::allocation::Ledger;
use node_state::text::count;

use super::subnets::hidden_routes;
use super::{capacity, fullness};

pub(super) fn all(state: &AgentState, ledger: &Ledger) -> Vec<Finding> {
    let mut findings = overlapping_networks(state);
    for (host, claim) in &state.rejected_claims {
        let what = format!("host {host} claims {claim}, which this agent rejects");
        let fix = "If this persists, compare `warren status` on several hosts, and expel the host that most of \
                   them name with `warren region revoke`";
        findings.push(Finding::problem("claim-rejected", Impact::Security, host, what, fix));
    }
    let conflicts: usize = ledger.all_claims().map(|(_, claims)| claims.count_addresses().conflicts).sum();
    if conflicts > 0 {
        let what = format!("{} waiting for a new address after a conflict", count(conflicts, "member"));
        let fix = "If this persists, find the hosts with `warren ps --all` and check their agents";
        findings.push(Finding::problem("address-conflict", Impact::Passing, &state.here.region, what, fix));
    }
    findings.extend(capacity::finding(&state.journal, &state.here.host));
    findings.extend(fullness::findings(state, ledger));
    findings.extend(hidden_routes(&ledger.networks, &state.host.routes));
    findings
}

/// Containers in two networks whose subnets have overlapped since a partition healed.
fn overlapping_networks(state: &AgentState) -> Vec<Finding> {
    let pairs = state.journal.shadowed().filter_map(|(member, by)| {
        let (entry, by) = (state.journal.get(member)?, state.journal.get(by)?);
        let (network, other) = (entry.network(), by.network());
        let what = format!(
            "container {} is in {other} ({}) and {network} ({}), which have overlapped since a partition healed, \
             so it cannot reach {network}",
            entry.container, by.claim.subnet, entry.claim.subnet
        );
        let fix = "detach it from one of them, and attach it to a network with another subnet";
        Some(Finding::problem("subnets-overlap", Impact::Containers, &entry.container, what, fix))
    });
    pairs.collect()
}
