//! Random scenarios: operations are drawn from the seed by weighted rules. All faults are healed at the end.

use std::time::Duration;

use node::host::policy::RuleMode;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::cluster::tables::are_rules_withheld;
use crate::cluster::{EXPIRY, HostState, SEEDS};
use crate::invariants::PORTS;
use crate::operation::{Disk, KernelFault, LinkQuality, Operation, RulesLoss, Workload};
use crate::runner::Runner;

/// Range for the number of hosts.
const HOSTS: std::ops::RangeInclusive<u16> = 5..=50;
/// Maximum number of containers that a host attaches at its start.
const CONTAINERS_MAX: usize = 3;
const NETWORKS: usize = 2;
/// Maximum number of hosts that start later, while others attach.
const LATE_HOSTS_MAX: usize = 4;
/// Number of attaches while a host joins, and their times in milliseconds after its start.
const ATTACHES_DURING_JOIN: usize = 16;
const JOIN_MS: std::ops::Range<u64> = 3..14;
/// Time for a new member's record to reach the other hosts.
const SPREAD: Duration = Duration::from_secs(5);

/// Draws the number of hosts.
pub fn hosts(rng: &mut SmallRng) -> u16 {
    // Prefers small regions: they run faster and find as many bugs.
    let (a, b) = (rng.random_range(HOSTS), rng.random_range(HOSTS));
    a.min(b)
}

/// Runs a random scenario: starts a region, injects faults for about `duration`, and lets the region recover.
pub async fn run(runner: &mut Runner, rng: &mut SmallRng, duration: Duration) -> anyhow::Result<()> {
    runner.vary_servers(rng.random_bool(0.6));
    start(runner, rng).await?;
    join_during_attaches(runner, rng).await?;
    let end = runner.cluster.trace.elapsed() + duration;
    while runner.cluster.trace.elapsed() < end {
        let burst = rng.random_range(1..=4);
        for _ in 0..burst {
            if let Some(operation) = draw(runner, rng) {
                runner.run(&operation).await?;
                if let Operation::LoseRules(host, _) = operation {
                    let start = if rng.random() { Operation::Reboot(host) } else { Operation::Start(host) };
                    runner.run_all([start, Operation::AttachMany(host, workload(rng), 2)]).await?;
                }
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
    if rng.random_bool(0.4) {
        expire_host(runner, rng).await?;
    }
    runner.run(&Operation::CoolDown).await
}

/// Crashes a host, waits for it to expire, and then attaches members of its workload on other hosts.
async fn expire_host(runner: &mut Runner, rng: &mut SmallRng) -> anyhow::Result<()> {
    let Some(host) = with_member(runner, rng) else { return Ok(()) };
    runner
        .run_all([
            Operation::Crash(host),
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
        Some((up(runner, rng)?, workload, Duration::from_millis(rng.random_range(JOIN_MS))))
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
        remote.for_each(|host| runner.cluster.make_remote(*host));
    }
    // The seeds start first, because others need them to join.
    let late = rng.random_range(0..=LATE_HOSTS_MAX);
    let late: Vec<usize> = hosts.iter().copied().filter(|host| *host >= SEEDS.into()).take(late).collect();
    hosts.retain(|host| !late.contains(host));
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

fn toggle_rule(host: usize, rng: &mut SmallRng) -> Operation {
    Operation::ToggleRule(host, workload(rng), workload(rng), rng.random_range(PORTS))
}

/// Draws a pause: mostly short, sometimes long enough for all faults to be detected.
fn pause(rng: &mut SmallRng) -> Duration {
    match rng.random_range(0..10) {
        0..4 => Duration::from_millis(rng.random_range(10..1_000)),
        4..8 => Duration::from_millis(rng.random_range(1_000..8_000)),
        _ => Duration::from_secs(rng.random_range(8..25)),
    }
}

fn workload(rng: &mut SmallRng) -> Workload {
    Workload {
        network: rng.random_range(0..NETWORKS),
        app: rng.random_range(0..2),
        worker: rng.random_bool(0.3),
    }
}

/// A weight, and a function that draws an operation if one is possible.
type Rule = (u32, fn(&Runner, &mut SmallRng) -> Option<Operation>);

const RULES: &[Rule] = &[
    (30, |runner, rng| Some(Operation::Attach(up(runner, rng)?, workload(rng)))),
    (4, |runner, rng| Some(Operation::AttachMany(up(runner, rng)?, workload(rng), rng.random_range(2..=8)))),
    (3, |runner, rng| {
        Some(Operation::AttachWithOrdinal(up(runner, rng)?, workload(rng), rng.random_range(1..=6)))
    }),
    (10, |runner, rng| {
        Some(Operation::AttachWithAddress(up(runner, rng)?, workload(rng), rng.random_range(1..=4)))
    }),
    (14, |runner, rng| Some(Operation::Detach(with_member(runner, rng)?, rng.random_range(0..8)))),
    (6, |runner, rng| Some(Operation::KillContainer(with_member(runner, rng)?, rng.random_range(0..8)))),
    (10, |runner, rng| Some(Operation::ToggleDrain(with_member(runner, rng)?, rng.random_range(0..8)))),
    (2, |_, rng| Some(Operation::Redeploy(rng.random_range(0..NETWORKS)))),
    (8, |runner, rng| Some(Operation::RotateKeys(with_member(runner, rng)?))),
    (4, |runner, rng| {
        Some(Operation::SetBalance(
            with_member(runner, rng)?,
            rng.random_range(0..NETWORKS),
            rng.random_bool(0.7),
        ))
    }),
    (4, |runner, rng| {
        let mode = *[RuleMode::Off, RuleMode::Audit, RuleMode::Enforce, RuleMode::Enforce].choose(rng)?;
        Some(Operation::SetRuleMode(up(runner, rng)?, rng.random_range(0..NETWORKS), mode))
    }),
    (10, |runner, rng| Some(toggle_rule(up(runner, rng)?, rng))),
    (6, |runner, rng| {
        let loss = [RulesLoss::Damage, RulesLoss::Delete].choose(rng)?(rng.random_range(1..=2));
        Some(Operation::LoseRules(up(runner, rng)?, loss))
    }),
    (6, |runner, rng| Some(Operation::WithholdRules(up(runner, rng)?))),
    (8, |runner, rng| Some(Operation::Crash(up(runner, rng)?))),
    (4, |runner, rng| Some(Operation::Crash(relay(runner, rng)?))),
    (12, |runner, rng| Some(Operation::Start(down(runner, rng)?))),
    (6, |runner, rng| Some(Operation::Restart(up(runner, rng)?))),
    (3, |runner, rng| Some(Operation::RestartIsolated(up(runner, rng)?))),
    (4, |runner, rng| Some(Operation::Stop(up(runner, rng)?))),
    (3, |runner, rng| Some(Operation::RestartWithoutState(recoverable(runner, rng)?))),
    (2, |runner, rng| Some(Operation::Reboot(up(runner, rng)?))),
    (1, |runner, rng| Some(Operation::Replace(replaceable(runner, rng)?))),
    (1, |runner, rng| Some(Operation::CloneMachine(cloneable(runner, rng)?))),
    (1, |runner, rng| {
        let by = up(runner, rng)?;
        Some(Operation::Revoke(by, revocable(runner, rng, by)?))
    }),
    (3, |runner, rng| Some(Operation::JumpClock(any(runner, rng)?, rng.random_range(-3600..=3600)))),
    (6, |runner, rng| {
        let (a, b) = (any(runner, rng)?, any(runner, rng)?);
        (a != b).then_some(Operation::Cut(a, b))
    }),
    (6, |runner, rng| Some(Operation::Partition(groups(runner, rng)))),
    (8, |_, _| Some(Operation::Reconnect)),
    (8, |_, rng| Some(Operation::SetLinks(link_quality(rng)))),
    (3, |runner, rng| {
        let delay = Duration::from_millis(rng.random_range(0..400));
        Some(Operation::DelayHost(any(runner, rng)?, delay))
    }),
    (2, |runner, rng| Some(Operation::Suspend(up(runner, rng)?))),
    (5, |runner, rng| Some(Operation::SetDisk(any(runner, rng)?, disk(rng)))),
    (4, |runner, rng| Some(Operation::FailKernelOps(any(runner, rng)?, *[0, 2, 5, 20].choose(rng)?))),
    (4, |runner, rng| Some(Operation::ChangeKernel(up(runner, rng)?, kernel_fault(rng)))),
];

/// Draws a rule and returns its operation, if one is possible.
fn draw(runner: &Runner, rng: &mut SmallRng) -> Option<Operation> {
    let total: u32 = RULES.iter().map(|(weight, _)| weight).sum();
    let mut at = rng.random_range(0..total);
    for (weight, rule) in RULES {
        if at < *weight {
            return rule(runner, rng);
        }
        at -= weight;
    }
    None
}

fn choose(runner: &Runner, rng: &mut SmallRng, fits: impl Fn(usize) -> bool) -> Option<usize> {
    let hosts: Vec<usize> = (0..runner.cluster.hosts.len()).filter(|host| fits(*host)).collect();
    hosts.choose(rng).copied()
}

fn any(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| !matches!(runner.cluster.hosts[host].state, HostState::Destroyed(_)))
}

fn up(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| runner.cluster.hosts[host].is_running())
}

fn relay(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| {
        runner.cluster.hosts[host].is_running() && runner.cluster.hosts[host].is_relay()
    })
}

fn down(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    choose(runner, rng, |host| {
        matches!(runner.cluster.hosts[host].state, HostState::Crashed(_) | HostState::Stopped(_))
    })
}

fn with_member(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    let has = |host: usize| runner.cluster.model.members.values().any(|p| p.host == host && !p.leaving);
    choose(runner, rng, |host| runner.cluster.hosts[host].is_running() && has(host))
}

/// Picks a host that can recover a lost state directory, because connected hosts store the records of all its members.
fn recoverable(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    let cluster = &runner.cluster;
    let is_spread = |host: usize| {
        let mut members = cluster.model.members.values().filter(|member| member.host == host);
        members.all(|member| member.attached_at.elapsed() > SPREAD && !member.leaving)
    };
    let can_help = |host: usize, other: usize| {
        let knows = |observer: usize| {
            let state = cluster.hosts[observer].agent_state();
            state.is_some_and(|s| s.view.hosts.contains_key(&cluster.hosts[host].id))
        };
        other != host && cluster.conditions.is_connected(host, other) && knows(other)
    };
    let others = |host: usize| (0..cluster.hosts.len()).filter(|other| can_help(host, *other)).count();
    let conditions = &cluster.conditions;
    let is_undisturbed = conditions.are_normal()
        && !are_rules_withheld(cluster)
        && conditions.last_disturbance().elapsed() > SPREAD;
    let fits = |host: usize| cluster.hosts[host].is_running() && is_spread(host) && others(host) > 1;
    // The members' interfaces must be intact, because recovery reads the keys from them.
    let has_interfaces = |host: usize| !cluster.hosts[host].kernel_may_be_faulty(tokio::time::Instant::now());
    choose(runner, rng, |host| is_undisturbed && fits(host) && has_interfaces(host))
}

fn replaceable(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    // A new machine would not have the address at which remote hosts know their relay.
    down(runner, rng)
        .filter(|host| !runner.cluster.hosts[*host].is_clone && !runner.cluster.hosts[*host].is_relay())
}

fn cloneable(runner: &Runner, rng: &mut SmallRng) -> Option<usize> {
    let is_unique = |host: usize| {
        let same = |other: &&crate::cluster::Host| other.id == runner.cluster.hosts[host].id;
        runner.cluster.hosts.iter().filter(same).count() == 1
    };
    choose(runner, rng, |host| runner.cluster.hosts[host].is_running() && is_unique(host))
}

/// Picks a host whose certificate is in the view of `by`, so that `by` can revoke it. Excludes the seeds, because other
/// hosts need them to join.
fn revocable(runner: &Runner, rng: &mut SmallRng, by: usize) -> Option<usize> {
    let view = runner.cluster.hosts[by].agent_state()?.view;
    cloneable(runner, rng).filter(|host| {
        let is_known =
            view.hosts.get(&runner.cluster.hosts[*host].id).is_some_and(|h| h.certificate().is_some());
        *host >= SEEDS.into() && *host != by && is_known
    })
}

fn groups(runner: &Runner, rng: &mut SmallRng) -> Vec<Vec<usize>> {
    let mut hosts: Vec<usize> = (0..runner.cluster.hosts.len()).collect();
    hosts.shuffle(rng);
    // Hosts in no group stay connected to all others.
    let bridges = rng.random_range(0..=hosts.len().min(4) / 2);
    hosts.truncate(hosts.len() - bridges);
    let size = rng.random_range(1..=hosts.len());
    hosts.chunks(size).map(<[usize]>::to_vec).collect()
}

fn link_quality(rng: &mut SmallRng) -> LinkQuality {
    match rng.random_range(0..10) {
        0..4 => LinkQuality::Good,
        4 => LinkQuality::Lossy(0.1),
        5 => LinkQuality::Lossy(0.25),
        6 => LinkQuality::Retransmitting(0.25),
        7 => LinkQuality::Slow(Duration::from_millis(rng.random_range(5..150))),
        8 => LinkQuality::LongTailed,
        _ => LinkQuality::Unordered,
    }
}

fn disk(rng: &mut SmallRng) -> Disk {
    match rng.random_range(0..4) {
        0 => Disk::Healthy,
        1 => Disk::Full,
        2 => Disk::TearsWrite,
        _ => Disk::Slow(Duration::from_millis(rng.random_range(1..300))),
    }
}

fn kernel_fault(rng: &mut SmallRng) -> KernelFault {
    *KernelFault::ALL.choose(rng).unwrap_or(&KernelFault::RemoveFdbEntries)
}
