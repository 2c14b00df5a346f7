//! Random scenarios: operations are drawn from the seed by weighted rules. All faults are healed at the end.

mod episodes;
mod picks;
mod rules;

use std::collections::BTreeSet;
use std::time::Duration;

use node::host::policy::RuleMode;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use self::episodes::{Cast, EPISODES};
use self::picks::{NETWORKS, choose, toggle_rule, up, with_member, workload};
use crate::cluster::machines::SPREAD;
use crate::cluster::{EXPIRY, HostState, SEEDS};
use crate::operation::{DelayedAttach, Operation, Workload};
use crate::runner::Runner;

/// Range for the number of hosts.
const HOSTS: std::ops::RangeInclusive<u16> = 5..=50;
/// Maximum number of containers that a host attaches at its start.
const CONTAINERS_MAX: usize = 3;
/// Maximum number of hosts that start later, while others attach.
const LATE_HOSTS_MAX: usize = 4;
/// Number of attaches while a host joins, and their times in milliseconds after its start.
const ATTACHES_DURING_JOIN: usize = 16;
const JOIN_MS: std::ops::Range<u64> = 3..14;
const EPISODES_PER_RUN: usize = 3;
/// How often to look for the hosts of an episode.
const CASTINGS: usize = 5;

/// The names of all that a run can draw.
pub fn repertoire() -> BTreeSet<&'static str> {
    let episodes = EPISODES.iter().map(|episode| episode.name);
    rules::RULES.iter().map(|rule| rule.name).chain(episodes).collect()
}

/// Draws the number of hosts.
pub fn hosts(rng: &mut SmallRng) -> u16 {
    // Prefers small regions: they run faster and find as many bugs.
    let (a, b) = (rng.random_range(HOSTS), rng.random_range(HOSTS));
    a.min(b)
}

/// Runs a random scenario: starts a region, injects faults for about `duration`, and lets the region recover. Adds the names
/// of what it draws to `drawn`.
pub async fn run(
    runner: &mut Runner,
    seed: u64,
    duration: Duration,
    drawn: &mut BTreeSet<&'static str>,
) -> anyhow::Result<()> {
    let rng = &mut SmallRng::seed_from_u64(seed);
    runner.run(&Operation::VaryServers(rng.random_bool(0.6))).await?;
    start(runner, rng).await?;
    join_during_attaches(runner, rng).await?;

    let rules = rules::varied(rng);
    let end = runner.cluster.trace.elapsed() + duration;
    while runner.cluster.trace.elapsed() < end {
        for _ in 0..rng.random_range(1..=5) {
            let rule = rules.choose_weighted(rng, |rule| rule.weight)?;
            let Some(operation) = (rule.draw)(runner, rng) else { continue };
            drawn.insert(rule.name);
            runner.run(&operation).await?;
            if let Operation::LoseRules(host, _) = operation {
                let start = if rng.random() { Operation::Reboot(host) } else { Operation::Start(host) };
                runner.run_all([start, Operation::AttachMany(host, workload(rng), 2)]).await?;
            }
        }
        runner.run(&Operation::Wait(pause(rng))).await?;
        if rng.random_bool(0.1) {
            runner.run_all([Operation::Heal, Operation::Settle]).await?;
            cause_conflicts(runner, rng).await?;
        }
    }
    runner.run_all([Operation::Heal, Operation::Settle]).await?;
    if rng.random_bool(0.3) {
        cause_conflicts(runner, rng).await?;
    }
    join_during_attaches(runner, rng).await?;
    // Consecutive seeds take turns, so that a few of them play every episode.
    let first = (seed % EPISODES.len() as u64) as usize * EPISODES_PER_RUN;
    for episode in EPISODES.iter().cycle().skip(first).take(EPISODES_PER_RUN) {
        let Some(cast) = (0..CASTINGS).find_map(|_| Cast::draw(runner, rng)) else { continue };
        drawn.insert(episode.name);
        runner.run_all((episode.operations)(&cast, rng)).await?;
        runner.run_all([Operation::Heal, Operation::Settle]).await?;
    }
    if rng.random_bool(0.4) {
        expire_host(runner, rng).await?;
    }
    runner.run(&Operation::CoolDown).await
}

/// Silences a host, waits for it to expire, and then attaches members of its workload on other hosts.
async fn expire_host(runner: &mut Runner, rng: &mut SmallRng) -> anyhow::Result<()> {
    let Some(host) = with_member(runner, rng) else { return Ok(()) };
    runner
        .run_all([
            // The containers of a crashed agent still answer, and those of a suspended machine do not.
            if rng.random() { Operation::Crash(host) } else { Operation::Suspend(host) },
            Operation::Wait(runner.cluster.timings.detection + EXPIRY + SPREAD),
        ])
        .await?;
    for _ in 0..4 {
        let (Some(other), Some(workload)) = (up(runner, rng), runner.workload_of(host)) else { continue };
        runner.run_all([Operation::Attach(other, workload), Operation::Wait(Duration::from_secs(1))]).await?;
    }
    runner.run_all([Operation::Heal, Operation::Settle]).await
}

/// A host joins a quiet region while others attach members of one app. Coordinators therefore change during allocation,
/// and must not allocate a resource twice.
async fn join_during_attaches(runner: &mut Runner, rng: &mut SmallRng) -> anyhow::Result<()> {
    let new = choose(runner, rng, |host| runner.cluster.hosts[host].state == HostState::New);
    let (Some(new), app) = (new, workload(rng)) else { return Ok(()) };
    let attach = |rng: &mut SmallRng| {
        let workload = Workload { worker: rng.random_bool(0.5), ..app };
        Some(DelayedAttach {
            host: up(runner, rng)?,
            workload,
            delay: Duration::from_millis(rng.random_range(JOIN_MS)),
        })
    };
    let attaches = (0..ATTACHES_DURING_JOIN).filter_map(|_| attach(rng)).collect();
    let undisturbed = Operation::Wait(2 * runner.cluster.timings.stabilization + SPREAD);
    runner
        .run_all([undisturbed, Operation::AttachDelayed(attaches), Operation::Start(new), Operation::Settle])
        .await
}

/// Partitions the region, so that the two halves declare each other dead and allocate the same addresses and ordinals.
/// Then the partition ends.
async fn cause_conflicts(runner: &mut Runner, rng: &mut SmallRng) -> anyhow::Result<()> {
    let mut hosts: Vec<usize> = (0..runner.cluster.hosts.len()).collect();
    hosts.shuffle(rng);
    let (here, there) = hosts.split_at(hosts.len() / 2);
    let split = Operation::Partition(vec![here.to_vec(), there.to_vec()]);
    runner.run_all([split, Operation::Wait(runner.cluster.timings.detection)]).await?;
    let (network, number) = (rng.random_range(0..NETWORKS), rng.random_range(1..=6));
    for (app, half) in [here, there].into_iter().enumerate() {
        let workload = Workload { network, app, worker: false };
        for last in 1..=2 {
            let Some(host) =
                choose(runner, rng, |host| half.contains(&host) && runner.cluster.hosts[host].is_running())
            else {
                continue;
            };
            runner.run(&Operation::AttachWithAddress(host, workload, last)).await?;
            runner.run(&Operation::AttachWithOrdinal(host, Workload { app: 0, ..workload }, number)).await?;
            runner.run(&toggle_rule(host, rng)).await?;
            if half == here {
                runner.run(&Operation::WithdrawRule(host, usize::from(last) % NETWORKS)).await?;
            }
        }
    }
    let allocated = Operation::Wait(runner.cluster.timings.stabilization + Duration::from_secs(1));
    runner.run_all([allocated, Operation::Reconnect, Operation::Settle]).await
}

async fn start(runner: &mut Runner, rng: &mut SmallRng) -> anyhow::Result<()> {
    let mut hosts: Vec<usize> = (0..runner.cluster.hosts.len()).collect();
    hosts.shuffle(rng);
    if rng.random_bool(0.4) {
        let remote = hosts.iter().filter(|host| **host >= SEEDS.into() && rng.random_bool(0.4));
        runner.run_all(remote.map(|host| Operation::MakeRemote(*host))).await?;
    }
    // The seeds start first, because others need them to join.
    let late = rng.random_range(0..=LATE_HOSTS_MAX);
    let late: Vec<usize> = hosts.iter().copied().filter(|host| *host >= SEEDS.into()).take(late).collect();
    hosts.retain(|host| !late.contains(host));

    // Each side has one seed, and forms a region of its own at first.
    let is_split = rng.random_bool(0.2);
    if is_split {
        let (even, odd) = (0..runner.cluster.hosts.len()).partition(|host| host % 2 == 0);
        runner.run(&Operation::Partition(vec![even, odd])).await?;
    }

    let at_once = rng.random_bool(0.5);
    for host in hosts {
        runner.run(&Operation::Start(host)).await?;
        for _ in 0..rng.random_range(0..=CONTAINERS_MAX) {
            runner.run(&Operation::Attach(host, workload(rng))).await?;
        }
        if !at_once {
            runner.run(&Operation::Wait(Duration::from_millis(rng.random_range(0..500)))).await?;
        }
    }

    if is_split {
        runner.run_all([Operation::Wait(runner.cluster.timings.detection), Operation::Reconnect]).await?;
    }
    runner.run(&Operation::Settle).await?;
    // Many regions use tables from the start, so that the faults find some.
    for network in 0..NETWORKS {
        let Some(host) = with_member(runner, rng).filter(|_| rng.random_bool(0.6)) else { continue };
        let enforce = Operation::SetRuleMode(host, network, RuleMode::Enforce);
        runner
            .run_all([
                Operation::SetBalance(host, network, true),
                enforce,
                toggle_rule(host, rng),
                toggle_rule(host, rng),
                Operation::Settle,
            ])
            .await?;
    }
    Ok(())
}

/// Draws a pause: mostly short, sometimes long enough for all faults to be detected.
fn pause(rng: &mut SmallRng) -> Duration {
    match rng.random_range(0..10) {
        0..4 => Duration::from_millis(rng.random_range(10..1_000)),
        4..8 => Duration::from_millis(rng.random_range(1_000..8_000)),
        _ => Duration::from_secs(rng.random_range(8..25)),
    }
}
