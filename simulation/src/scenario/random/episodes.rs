//! Sequences of operations that chance would hardly put together. Each begins in a quiet region.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::picks::{choose, with_member};
use crate::cluster::machines::SPREAD;
use crate::cluster::{RESTART_WINDOW, SEEDS};
use crate::operation::Operation::{self, *};
use crate::operation::{Disk, Workload};
use crate::runner::Runner;

pub(super) struct Episode {
    pub(super) name: &'static str,
    pub(super) operations: fn(&Cast, &mut SmallRng) -> Vec<Operation>,
}

pub(super) const EPISODES: &[Episode] = &[
    Episode { name: "late-confirmation", operations: late_confirmation },
    Episode { name: "failed-kernel-op", operations: failed_kernel_op },
    Episode { name: "small-subnet", operations: small_subnet },
    Episode { name: "removed-host", operations: removed_host },
    Episode { name: "takeover", operations: takeover },
    Episode { name: "outdated-disk", operations: outdated_disk },
    Episode { name: "clean-restart", operations: clean_restart },
    Episode { name: "frozen-coordinator", operations: frozen_coordinator },
    Episode { name: "broken-pair", operations: broken_pair },
    Episode { name: "new-address", operations: new_address },
    Episode { name: "lost-disk", operations: lost_disk },
    Episode { name: "removed-too-early", operations: removed_too_early },
    Episode { name: "full-disk", operations: full_disk },
    Episode { name: "revoked-keeper", operations: revoked_keeper },
    Episode { name: "contested-resources", operations: contested_resources },
    Episode { name: "replaced-member", operations: replaced_member },
    Episode { name: "replaced-too-early", operations: replaced_too_early },
    Episode { name: "interrupted-attaches", operations: interrupted_attaches },
    Episode { name: "rival-subnets", operations: rival_subnets },
    Episode { name: "missed-revocation", operations: missed_revocation },
];

/// Two running hosts with members in one network. Neither is drained.
pub(super) struct Cast {
    /// The host that has the fault. It is no seed.
    victim: usize,
    other: usize,
    /// That of the first member of `other`.
    workload: Workload,
    /// The time after which a silent host is dead on all others.
    detection: Duration,
    /// The running hosts other than the victim.
    rest: Vec<usize>,
}

impl Cast {
    pub(super) fn draw(runner: &Runner, rng: &mut SmallRng) -> Option<Cast> {
        let cluster = &runner.cluster;
        let other = with_member(runner, rng).filter(|host| !cluster.hosts[*host].draining)?;
        let members = cluster.model.members.values();
        let network = members.clone().find(|member| member.host == other)?.entry.network;

        let victim = choose(runner, rng, |number| {
            let host = &cluster.hosts[number];
            let is_peer =
                members.clone().any(|member| member.host == number && member.entry.network == network);
            is_peer && number != other && number >= SEEDS.into() && host.is_running() && !host.draining
        })?;
        let detection = cluster.timings.detection + 4 * cluster.interval;
        let rest = cluster.agents().map(|(host, ..)| host).filter(|host| *host != victim).collect();
        Some(Cast { victim, other, workload: runner.workload_of(other)?, detection, rest })
    }
}

fn millis(millis: u64) -> Operation {
    Wait(Duration::from_millis(millis))
}

/// The victim is asked to confirm changes that it has not received, or that its kernel has not made.
fn late_confirmation(&Cast { victim, other, workload, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![
        DropPushes(victim),
        DropPushes(other),
        SlowKernel(victim, Duration::from_millis(30)),
        ToggleDrain(other, 0),
        ToggleDrain(victim, 0),
        millis(1000),
        Attach(other, workload),
        millis(1000),
        ToggleRule(other, workload, workload, 1),
        millis(1000),
    ]
}

fn failed_kernel_op(&Cast { victim, other, workload, .. }: &Cast, rng: &mut SmallRng) -> Vec<Operation> {
    let change = if rng.random() { Attach(other, workload) } else { Detach(other, 0) };
    vec![FailKernelOps(victim, 1), change, millis(300), FailKernelOps(victim, 0)]
}

/// A network with six addresses fills up, reuses addresses in cool-down, and is removed while its creator is down.
fn small_subnet(&Cast { victim, other, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    let workload = Workload { network: 2, app: 0, worker: false };
    vec![
        Wait(SPREAD),
        CreateNetwork(other, 2, 29),
        millis(500),
        AttachMany(victim, workload, 3),
        millis(500),
        DetachAll(2),
        millis(500),
        AttachMany(other, workload, 3),
        millis(3000),
        AttachMany(victim, workload, 4),
        Settle,
        ExpectMembers(2, 6),
        DetachAll(2),
        millis(1000),
        Stop(other),
        RemoveNetwork(victim, 2),
        Heal,
        Settle,
        ExpectNoNetwork(2),
    ]
}

fn removed_host(&Cast { victim, other, workload, detection, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![Destroy(victim), Wait(detection), RemoveHost(other, victim), Restart(other), Attach(other, workload)]
}

fn takeover(&Cast { victim, other, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![TakeOver(victim, other, 0), millis(1000), ToggleDrain(other, 0), Settle, Detach(other, 0)]
}

/// The victim restarts alone, with saved records that lack one of its peers.
fn outdated_disk(
    &Cast { victim, other, workload, detection, .. }: &Cast,
    _: &mut SmallRng,
) -> Vec<Operation> {
    vec![
        SetDisk(victim, Disk::Full),
        Attach(other, workload),
        Wait(detection),
        RestartIsolated(victim),
        Wait(SPREAD),
    ]
}

/// The victim may have stopped before. Each stop has a restart window of its own.
fn clean_restart(&Cast { victim, other, detection, .. }: &Cast, rng: &mut SmallRng) -> Vec<Operation> {
    let mut operations = vec![Wait(SPREAD)];
    if rng.random() {
        operations.extend([Stop(victim), millis(1000), Start(victim), Wait(RESTART_WINDOW)]);
    }
    operations.extend([Stop(victim), KillContainer(victim, 0), Detach(other, 0), Wait(detection)]);
    operations
}

/// The victim wakes with an outdated view, and is asked at once for what another host has taken meanwhile.
fn frozen_coordinator(
    &Cast { victim, other, workload, detection, .. }: &Cast,
    _: &mut SmallRng,
) -> Vec<Operation> {
    vec![
        Pause(victim),
        Wait(detection),
        Attach(other, workload),
        Wait(detection),
        Unpause(victim),
        Attach(victim, workload),
    ]
}

fn broken_pair(&Cast { victim, other, detection, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![Cut(victim, other), Wait(2 * detection)]
}

fn new_address(&Cast { victim, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![Renumber(victim)]
}

/// The victim may be cut off at first, and then joins without its members.
fn lost_disk(&Cast { victim, .. }: &Cast, rng: &mut SmallRng) -> Vec<Operation> {
    let mut operations = vec![Wait(SPREAD), LoseRecoverableState(victim)];
    if rng.random_bool(0.7) {
        operations.extend([Suspend(victim), millis(3000)]);
    }
    operations
}

fn removed_too_early(&Cast { victim, other, detection, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![Pause(victim), Wait(detection), RemoveHost(other, victim), millis(1000)]
}

/// The victim is removed while it only hangs, and wakes to find a member's address given to its replacement.
fn replaced_too_early(&Cast { victim, other, detection, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![
        Pause(victim),
        Wait(detection),
        RemoveHost(other, victim),
        millis(1000),
        TakeAddress(other, victim, 0),
        millis(3000),
        Heal,
        Settle,
        ExpectChosenAddress(other),
    ]
}

/// A network without members outlives its creator.
fn revoked_keeper(&Cast { victim, other, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![CreateNetwork(victim, 2, 26), Settle, Revoke(other, victim), Settle, ExpectNetwork(2)]
}

/// Two hosts ask for one address, and for one ordinal, before either claim is published.
fn contested_resources(
    &Cast { victim, other, workload, detection, .. }: &Cast,
    _: &mut SmallRng,
) -> Vec<Operation> {
    vec![
        Wait(detection),
        AttachWithAddress(victim, workload, 9),
        AttachWithAddress(other, workload, 9),
        AttachWithOrdinal(victim, workload, 90),
        AttachWithOrdinal(other, workload, 90),
        millis(1000),
    ]
}

/// No later change makes the victim write its journal.
fn full_disk(&Cast { victim, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    vec![SetDisk(victim, Disk::Full), Drain(victim), Heal, Settle, Undrain(victim)]
}

/// A host returns to find a member's address given to its replacement: the victim twice, and then the other one.
fn replaced_member(&Cast { victim, other, detection, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    let mut operations = Vec::new();
    for [silent, heir] in [[victim, other], [victim, other], [other, victim]] {
        operations.extend([Pause(silent), Wait(detection), TakeAddress(heir, silent, 0), millis(3000)]);
        operations.extend([Heal, Settle, ExpectChosenAddress(heir)]);
    }
    operations
}

/// The crash finds each attach at another step.
fn interrupted_attaches(&Cast { victim, workload, .. }: &Cast, rng: &mut SmallRng) -> Vec<Operation> {
    let mut operations = vec![Wait(SPREAD)];
    for _ in 0..5 {
        operations.extend([Attach(victim, workload), millis(rng.random_range(1..6))]);
    }
    operations.push(Restart(victim));
    operations
}

/// Both sides of a partition create the same network.
fn rival_subnets(&Cast { victim, other, detection, .. }: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    let workload = Workload { network: 3, app: 0, worker: false };
    vec![
        Suspend(victim),
        Wait(detection),
        CreateNetwork(victim, 3, 24),
        CreateNetwork(other, 3, 25),
        Attach(victim, workload),
        Attach(other, workload),
        millis(3000),
    ]
}

/// The hosts hear of a revocation too late to confirm it. Then all restart together, so that none can remind another.
fn missed_revocation(cast: &Cast, _: &mut SmallRng) -> Vec<Operation> {
    let &Cast { victim, other, detection, .. } = cast;
    let mut operations =
        vec![Suspend(other), Wait(detection), Revoke(other, victim), Wait(detection), Heal, Settle];
    operations.extend(cast.rest.iter().copied().map(Crash));
    operations
}
