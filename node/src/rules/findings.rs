//! What keeps the rules between apps from working. Pure.

use std::collections::BTreeSet;

use gossip::id::{IdOrName, NetworkId};
use gossip::trust::Trust;
use tokio::time::Instant;

use crate::agent::{AgentState, old_hosts};
use crate::finding::{Finding, Impact};
use crate::host::allocation::Ledger;
use crate::host::policy::{RuleMode, RuleStanding};

/// How many networks are named for one kind of problem.
const NAMED_MAX: usize = 10;

pub(super) fn all(state: &AgentState, ledger: &Ledger, trust: &Trust, now: Instant) -> Vec<Finding> {
    let (book, mut findings) = (&state.journal.host.rules, Vec::from_iter(lacking(state.rule_standing(now))));
    for (network, host) in state.rules.unverified().iter().take(NAMED_MAX) {
        let network = ledger.networks.written(*network);
        let what = format!("host {host} has rules for {network} that no issuer has signed");
        let fix = format!(
            "start an issuer's agent, or set the mode with `--rules` and apply the rules again; if you do not \
             trust {host}, revoke it"
        );
        findings.push(Finding::problem("rules-unverified", Impact::Containers, network, what, fix));
    }
    let is_orphaned = |network| book.statements(network).any(|signed| !trust.is_authority(&signed.signer()));
    for policy in book.policies().filter(|policy| is_orphaned(policy.network)).take(NAMED_MAX) {
        let network = policy.written();
        let what =
            format!("a former issuer or CA has signed the rules of {network}, so new hosts cannot join it");
        let fix = "start an issuer's agent, or copy ca.key into a host's state directory";
        findings.push(Finding::problem("rules-orphaned", Impact::Containers, network, what, fix));
    }
    for network in
        book.policies().filter(|policy| policy.is_lost()).take(NAMED_MAX).map(|policy| policy.written())
    {
        let what = format!(
            "this host has lost the rules of {network}, so its new containers there accept no connections"
        );
        findings.push(Finding::problem(
            "rules-lost",
            Impact::Containers,
            &network,
            what,
            restoring(&network),
        ));
    }
    findings.extend(not_enforced(state));
    findings
}

/// What to do about lost rules.
pub(super) fn restoring(network: &IdOrName<NetworkId>) -> String {
    format!(
        "start the agent of a host that has them; if none has, run `warren rules apply --network {network} FILE` or \
         `warren network update {network} --rules off` on an issuer"
    )
}

fn lacking(standing: RuleStanding) -> Option<Finding> {
    let restart = |host| {
        format!(
            "run `warren status` on host {host}, and restart its agent; if you do not trust it, revoke it"
        )
    };
    match &standing {
        RuleStanding::Current | RuleStanding::Fetching(_) => None,
        RuleStanding::Withheld(host) => {
            let what = format!(
                "host {host} does not send the rules that it announces, so this host's may be outdated"
            );
            Some(Finding::problem("rules-withheld", Impact::Containers, host, what, restart(host)))
        }
        RuleStanding::Missing { is_up, holder: host } => {
            let what = "this host accepts no containers until it has the region's rules";
            let fix = match is_up {
                true => restart(host),
                false => {
                    format!("start the agent of host {host}, or remove it with `warren hosts rm {host}`")
                }
            };
            Some(Finding::problem("rules-awaited", Impact::Containers, host, what, fix))
        }
    }
}

/// Hosts that cannot filter. An issuer reports all networks, and any other host those of its members.
fn not_enforced(state: &AgentState) -> Vec<Finding> {
    let own: BTreeSet<NetworkId> = state.journal.live().map(|entry| entry.network).collect();
    let mut findings = Vec::new();
    for policy in state.journal.host.rules.policies().filter(|policy| policy.mode() == RuleMode::Enforce) {
        let (network, is_own) = (policy.written(), own.contains(&policy.network));
        let open = |containers: &str, fix| {
            let what = format!("{containers} accept all traffic in {network}, although it enforces rules");
            Finding::problem("rules-not-enforced", Impact::Containers, &network, what, fix)
        };
        if (is_own || state.host.issues)
            && let Some(hosts) = old_hosts(&state.view, policy.network)
        {
            findings.push(open(&format!("the containers on {hosts}"), "upgrade warren there"));
        }
        if is_own && state.here.guard.is_none() {
            let fix = "move them, or remove `unguarded` from the configuration";
            findings.push(open("this host's containers", fix));
        }
    }
    findings
}
