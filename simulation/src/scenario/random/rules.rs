//! The single operations of a random scenario, and how often each is drawn.

use std::time::Duration;

use node::host::policy::RuleMode;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;

use super::picks::*;
use crate::operation::{Operation, RulesLoss};
use crate::runner::Runner;

/// What a seed multiplies a weight by. With equal weights in all seeds, rare faults would hardly ever meet.
const FACTORS: [u32; 4] = [0, 1, 1, 4];

/// Draws an operation, if one is possible.
type Draw = fn(&Runner, &mut SmallRng) -> Option<Operation>;

pub(super) struct Rule {
    pub(super) name: &'static str,
    pub(super) weight: u32,
    pub(super) draw: Draw,
}

const fn rule(name: &'static str, weight: u32, draw: Draw) -> Rule {
    Rule { name, weight, draw }
}

/// The rules with the weights of one seed.
pub(super) fn varied(rng: &mut SmallRng) -> Vec<Rule> {
    let mut rules = Vec::new();
    for rule in RULES {
        rules.push(Rule { weight: rule.weight * FACTORS[rng.random_range(..FACTORS.len())], ..*rule });
    }
    rules
}

pub(super) const RULES: &[Rule] = &[
    rule("attach", 30, |runner, rng| Some(Operation::Attach(up(runner, rng)?, workload(rng)))),
    rule("attach-many", 4, |runner, rng| {
        Some(Operation::AttachMany(up(runner, rng)?, workload(rng), rng.random_range(2..=8)))
    }),
    rule("attach-with-ordinal", 3, |runner, rng| {
        Some(Operation::AttachWithOrdinal(up(runner, rng)?, workload(rng), rng.random_range(1..=6)))
    }),
    rule("attach-with-address", 10, |runner, rng| {
        Some(Operation::AttachWithAddress(up(runner, rng)?, workload(rng), rng.random_range(1..=4)))
    }),
    rule("detach", 14, |runner, rng| {
        Some(Operation::Detach(with_member(runner, rng)?, rng.random_range(0..8)))
    }),
    rule("kill-container", 6, |runner, rng| {
        Some(Operation::KillContainer(with_member(runner, rng)?, rng.random_range(0..8)))
    }),
    rule("toggle-drain", 10, |runner, rng| {
        Some(Operation::ToggleDrain(with_member(runner, rng)?, rng.random_range(0..8)))
    }),
    rule("redeploy", 2, |_, rng| Some(Operation::Redeploy(rng.random_range(0..NETWORKS)))),
    rule("rotate-keys", 8, |runner, rng| Some(Operation::RotateKeys(with_member(runner, rng)?))),
    rule("set-balance", 4, |runner, rng| {
        Some(Operation::SetBalance(
            with_member(runner, rng)?,
            rng.random_range(0..NETWORKS),
            rng.random_bool(0.7),
        ))
    }),
    rule("set-rule-mode", 4, |runner, rng| {
        let mode = *[RuleMode::Off, RuleMode::Audit, RuleMode::Enforce, RuleMode::Enforce].choose(rng)?;
        Some(Operation::SetRuleMode(up(runner, rng)?, rng.random_range(0..NETWORKS), mode))
    }),
    rule("toggle-rule", 10, |runner, rng| Some(toggle_rule(up(runner, rng)?, rng))),
    rule("lose-rules", 6, |runner, rng| {
        let loss = [RulesLoss::Damage, RulesLoss::Delete].choose(rng)?(rng.random_range(1..=2));
        Some(Operation::LoseRules(up(runner, rng)?, loss))
    }),
    rule("withhold-rules", 6, |runner, rng| Some(Operation::WithholdRules(up(runner, rng)?))),
    rule("crash", 8, |runner, rng| Some(Operation::Crash(up(runner, rng)?))),
    rule("crash-relay", 4, |runner, rng| Some(Operation::Crash(relay(runner, rng)?))),
    rule("start", 12, |runner, rng| Some(Operation::Start(down(runner, rng)?))),
    rule("restart", 6, |runner, rng| Some(Operation::Restart(up(runner, rng)?))),
    rule("restart-isolated", 3, |runner, rng| Some(Operation::RestartIsolated(up(runner, rng)?))),
    rule("stop", 4, |runner, rng| Some(Operation::Stop(up(runner, rng)?))),
    rule("lose-state", 3, |runner, rng| Some(Operation::LoseRecoverableState(recoverable(runner, rng)?))),
    rule("reboot", 2, |runner, rng| Some(Operation::Reboot(up(runner, rng)?))),
    rule("replace", 1, |runner, rng| Some(Operation::Replace(replaceable(runner, rng)?))),
    rule("clone-machine", 1, |runner, rng| Some(Operation::CloneMachine(cloneable(runner, rng)?))),
    rule("revoke", 1, |runner, rng| {
        let by = up(runner, rng)?;
        Some(Operation::Revoke(by, revocable(runner, rng, by)?))
    }),
    rule("jump-clock", 3, |runner, rng| {
        Some(Operation::JumpClock(any(runner, rng)?, rng.random_range(-3600..=3600)))
    }),
    rule("cut", 6, |runner, rng| {
        let (a, b) = (any(runner, rng)?, any(runner, rng)?);
        (a != b).then_some(Operation::Cut(a, b))
    }),
    rule("partition", 6, |runner, rng| Some(Operation::Partition(groups(runner, rng)))),
    rule("reconnect", 8, |_, _| Some(Operation::Reconnect)),
    rule("set-links", 8, |_, rng| Some(Operation::SetLinks(link_quality(rng)))),
    rule("delay-host", 3, |runner, rng| {
        let delay = Duration::from_millis(rng.random_range(0..400));
        Some(Operation::DelayHost(any(runner, rng)?, delay))
    }),
    rule("suspend", 2, |runner, rng| Some(Operation::Suspend(up(runner, rng)?))),
    rule("set-disk", 5, |runner, rng| Some(Operation::SetDisk(any(runner, rng)?, disk(rng)))),
    rule("fail-kernel-ops", 4, |runner, rng| {
        Some(Operation::FailKernelOps(any(runner, rng)?, *[0, 2, 5, 20].choose(rng)?))
    }),
    rule("change-kernel", 4, |runner, rng| {
        Some(Operation::ChangeKernel(up(runner, rng)?, kernel_fault(rng)))
    }),
    rule("withdraw-rule", 4, |runner, rng| {
        Some(Operation::WithdrawRule(up(runner, rng)?, rng.random_range(0..NETWORKS)))
    }),
    rule("set-health", 8, |runner, rng| {
        Some(Operation::SetHealth(with_member(runner, rng)?, rng.random_range(0..8), rng.random_bool(0.4)))
    }),
    rule("pause", 5, |runner, rng| Some(Operation::Pause(up(runner, rng)?))),
    rule("unpause", 8, |runner, rng| Some(Operation::Unpause(paused(runner, rng)?))),
    rule("power-off", 3, |runner, rng| Some(Operation::PowerOff(up(runner, rng)?))),
    rule("shut-down", 3, |runner, rng| Some(Operation::ShutDown(up(runner, rng)?))),
    rule("drain-host", 3, |runner, rng| Some(Operation::Drain(drainable(runner, rng, false)?))),
    rule("undrain-host", 8, |runner, rng| Some(Operation::Undrain(drainable(runner, rng, true)?))),
    rule("drop-pushes", 3, |runner, rng| Some(Operation::DropPushes(up(runner, rng)?))),
];
