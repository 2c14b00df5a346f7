//! What keeps the rules between apps from working. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::{HostId, IdOrName, NetworkId};
use gossip::trust::Trust;
use node_agent::{AgentState, old_hosts};
use node_state::finding::{Finding, Impact};
use node_state::host::allocation::Ledger;
use node_state::host::policy::{AllowRule, AppSelector, Policy, RuleMode, RuleStanding};
use tokio::time::Instant;

use super::observed::apps_of;

/// How many networks are named for one kind of problem.
const NAMED_MAX: usize = 10;
/// How long a denied attempt counts as a sign of a renamed app.
const DENIAL_MS: u64 = 3_600_000;

pub(super) fn all(
    state: &AgentState,
    ledger: &Ledger,
    trust: &Trust,
    (now, now_ms): (Instant, u64),
) -> Vec<Finding> {
    let (book, mut findings) =
        (&state.journal.region.rules, Vec::from_iter(lacking(state.rule_standing(now), &state.here.host)));
    for (network, host) in state.rules.unverified().iter().take(NAMED_MAX) {
        let network = ledger.networks.written(*network);
        let what = format!("host {host} has rules for {network} that no issuer has signed");
        let fix = format!(
            "start the agent of an issuer that has them, or set the mode with `--rules` and apply the rules \
             again; if you do not trust {host}, revoke it"
        );
        findings.push(Finding::problem("rules-unverified", Impact::Containers, network, what, fix));
    }
    let is_orphaned = |network| book.statements(network).any(|signed| !trust.is_authority(&signed.signer()));
    for policy in book.policies().filter(|policy| is_orphaned(policy.network)).take(NAMED_MAX) {
        let network = policy.written();
        let what =
            format!("a former issuer or CA has signed the rules of {network}, so new hosts cannot join it");
        let fix = "start the agent of an issuer that has them, or copy ca.key into the state directory of a \
                   trusted host that has them";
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
    let own = BTreeSet::from_iter(state.journal.live().map(|entry| entry.network));
    let enforced = own
        .into_iter()
        .filter_map(|network| book.policy(network))
        .filter(|policy| policy.mode() == RuleMode::Enforce);
    findings.extend(enforced.flat_map(|policy| renamed_apps(state, policy, now_ms)).take(NAMED_MAX));
    findings
}

/// What to do about lost rules.
pub(super) fn restoring(network: &IdOrName<NetworkId>) -> String {
    format!(
        "start the agent of a host that has them; if none has, run `warren rules apply --network {network} FILE` on an \
         issuer, or, to allow all traffic, `warren network update {network} --rules off`"
    )
}

fn lacking(standing: RuleStanding, here: &HostId) -> Option<Finding> {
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
            if *is_up {
                return Some(Finding::problem(
                    "rules-awaited",
                    Impact::Containers,
                    host,
                    what,
                    restart(host),
                ));
            }

            let command = format!("warren hosts rm {host}");
            let condition =
                format!("{host} is gone for good, and the networks may be open without its rules");
            let fix = format!("start the agent of host {host}; only if {condition}, run `{command}`");
            let finding = Finding::problem("rules-awaited", Impact::Containers, host, what, fix);
            Some(finding.repaired_by(here, command).only_if(condition))
        }
    }
}

/// Rules for an app without containers, while another app is denied just what they allow.
fn renamed_apps(state: &AgentState, policy: &Policy, now_ms: u64) -> Vec<Finding> {
    let (id, network) = (policy.network, policy.written());
    let (mut denied, _) = state.journal.host.denials.of(id);
    denied.retain(|_, count| count.last_ms.saturating_add(DENIAL_MS) > now_ms);
    if denied.is_empty() {
        return Vec::new();
    }
    let apps = apps_of(&state.view, id);
    denied.retain(|traffic, _| {
        apps.contains(&traffic.from) && apps.contains(&traffic.to) && !traffic.from.is_guest()
    });
    let mut findings = BTreeMap::new();
    for rule in policy.rules().iter().filter(|rule| !rule.from.is_guest()) {
        let [from_is_gone, to_is_gone] =
            [&rule.from, &rule.to].map(|end| !apps.iter().any(|app| end.covers(app, id)));
        let end = |rule: &AllowRule| if from_is_gone { rule.from.clone() } else { rule.to.clone() };
        let renamed = |is_gone: bool, old: &AppSelector, new: &AppSelector| match is_gone {
            true => Some(new.clone().shortened()),
            false => old.covers(new, id).then(|| old.clone()),
        };
        let same_ports =
            denied.keys().filter(|traffic| (from_is_gone || to_is_gone) && rule.ports.covers(&traffic.ports));
        let successors = same_ports.filter_map(|traffic| {
            let (from, to) = (
                renamed(from_is_gone, &rule.from, &traffic.from)?,
                renamed(to_is_gone, &rule.to, &traffic.to)?,
            );
            Some((AllowRule { from, to, ports: rule.ports }, traffic))
        });
        // This measure favours a common start, as in `web-v2`.
        let similarity =
            |new: &AllowRule| strsim::jaro_winkler(&end(new).to_string(), &end(rule).to_string());
        let closest = successors.max_by(|(one, _), (other, _)| similarity(one).total_cmp(&similarity(other)));
        let Some((new, _)) = closest.filter(|(_, traffic)| !policy.allows(traffic)) else { continue };
        let (gone, closest) = (end(rule), end(&new));
        let what = format!(
            "the rule `{rule}` of {network} names {gone}, which has no containers, while the same traffic of \
             another app is denied; the closest name is {closest}"
        );
        // The app may only be stopped, and the other one denied on purpose. So no command offers to allow it.
        let fix = format!("start {gone} again, or, if you have renamed it, put its new name into that rule");
        findings.entry(gone.clone()).or_insert(Finding::warning("rules-app-gone", gone, what, fix));
    }
    findings.into_values().collect()
}

/// Hosts that cannot filter. An issuer reports all networks, and any other host those of its members.
fn not_enforced(state: &AgentState) -> Vec<Finding> {
    let own: BTreeSet<NetworkId> = state.journal.live().map(|entry| entry.network).collect();
    let mut findings = Vec::new();
    for policy in state.journal.region.rules.policies().filter(|policy| policy.mode() == RuleMode::Enforce) {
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
