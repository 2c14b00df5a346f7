//! The steps for stable addresses and rules. Pure.

use std::fmt::Display;
use std::net::Ipv4Addr;

use node_state::host::policy::{AllowRule, AppSelector, Policy, RuleMode, RulePorts};
use node_state::text::count;

use super::steps::{failed, not_reported, ok};
use super::{HostSide, PathEnd, Step, StepKind};

/// How many addresses or rules a step lists.
const LISTED_MAX: usize = 5;

/// Where a stable address leads from the host of `from`.
pub fn balance_step(address: Ipv4Addr, from: &PathEnd, near: &HostSide) -> Step {
    let (kind, host) = (StepKind::Balance, Some(&from.host));
    let Ok(state) = &near.state else { return not_reported(kind, &from.host) };
    match state.destinations.as_deref() {
        Some([]) => failed(
            kind,
            host,
            format!(
                "connections to {address} wait, because all its containers are joining, stopping or drained"
            ),
            "start a container, or undo `warren drain` with --off",
        ),
        Some(all) => ok(
            kind,
            host,
            format!("the stable address {address} leads to {}: {}", count(all.len(), "container"), list(all)),
        ),
        None => failed(
            kind,
            host,
            format!("the stable address {address} leads nowhere"),
            format!(
                "check that a ready container has `warren.balance=always`, or that the network has `balance on`; then run `warren status` on {}",
                from.host
            ),
        ),
    }
}

/// Whether the rules let `from` connect to these ports of `to`, or to any port.
pub fn rules_step(
    network: &impl Display,
    policy: &Policy,
    (from, to): (AppSelector, AppSelector),
    ports: Option<RulePorts>,
) -> Step {
    if policy.is_lost() {
        return failed(
            StepKind::Rules,
            None,
            format!("this host has lost the rules of {network}"),
            "see `warren status`",
        );
    }
    let wanted = ports.map(|ports| AllowRule { from: from.clone(), to: to.clone(), ports });
    let is_match = |rule: &&AllowRule| wanted.as_ref().is_none_or(|wanted| rule.ports.covers(&wanted.ports));
    let rules: Vec<&AllowRule> = policy.between(&from, &to).filter(is_match).collect();
    if !rules.is_empty() {
        return ok(StepKind::Rules, None, format!("allowed by: {}", list(&rules)));
    }
    let port = ports.map_or("PORT".to_owned(), |ports| ports.to_string());
    let (from, to) = (from.shortened(), to.shortened());
    let command = format!("warren allow --network {network} {from} {to}:{port}");
    match policy.mode() {
        RuleMode::Enforce => {
            failed(StepKind::Rules, None, "denied: no rule allows this", format!("add one: {command}"))
        }
        _ => ok(StepKind::Rules, None, format!("would be denied if rules were enforced; add one: {command}")),
    }
}

fn list(items: &[impl Display]) -> String {
    let shown: Vec<String> = items.iter().take(LISTED_MAX).map(ToString::to_string).collect();
    shown.join(", ") + if items.len() > LISTED_MAX { ", …" } else { "" }
}
