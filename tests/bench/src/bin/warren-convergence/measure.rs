//! Takes one sample: makes a change in an idle region and measures the time until all hosts have it.

use std::time::Duration;

use anyhow::ensure;
use gossip::view::RecordSource;
use rand::RngExt as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::change::{Churn, Expectation, TrackedChange};
use super::gossip_cluster::{GossipCluster, GossipInstance, Settings};
use super::sample::Sample;

/// The polling interval, which is also the resolution of each sample.
const STEP: Duration = Duration::from_millis(1);
/// Time limit for a sample.
const TIMEOUT: Duration = Duration::from_secs(180);
/// Polling interval while the region is starting.
const SETTLE_STEP: Duration = Duration::from_millis(10);
/// Time limit for the views to converge after startup.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Number of gossip rounds to wait after startup. During the first few, the failure detector has too few samples.
const SETTLED_ROUNDS: u32 = 10;
/// Interval between steps of background churn.
const CHURN_INTERVAL: Duration = Duration::from_millis(20);

/// A sample, and the traffic sent while it was taken.
pub struct Measurement {
    /// The sample.
    pub sample: Sample,
    /// Average number of bytes that a host sent until all hosts had the change.
    pub bytes_per_host: u64,
}

/// Takes one sample.
///
/// # Errors
/// The region does not settle, or the change does not reach all hosts within three minutes.
pub async fn measure(change: TrackedChange, hosts: usize, settings: Settings) -> anyhow::Result<Measurement> {
    let interval = settings.interval;
    let mut cluster = GossipCluster::new(hosts, settings)?;
    let members = (0..hosts).map(|host| change.initial_members(host, hosts)).collect();
    start(&mut cluster, members, interval).await?;
    settle(&cluster, SETTLE_STEP).await?;
    // The change happens at a random time between two rounds.
    sleep(SETTLED_ROUNDS * interval + rand::rng().random_range(Duration::ZERO..interval)).await;

    let expectation = change.expectation(hosts)?;
    let measured = if change.is_churned() { hosts - 1 } else { hosts };
    let mut deliveries = Deliveries::before(&cluster, &expectation, measured);
    let sent = total_sent(&cluster);
    let began = Instant::now();
    change.apply(&mut cluster).await?;
    let churn = change.is_churned().then(Churn::new);
    let polls = wait_for_all(&cluster, &expectation, &mut deliveries, churn).await?;
    let elapsed = began.elapsed();
    let (pushed, repaired) = deliveries.count(&cluster, &expectation);
    let sample = Sample {
        perturbation: change.name().to_owned(),
        nodes: hosts,
        converged: measured,
        elapsed,
        polls,
        pushed,
        repaired,
    };
    let bytes_per_host = (total_sent(&cluster) - sent) / hosts as u64;
    Ok(Measurement { sample, bytes_per_host })
}

/// Joins each host at a random time during `within`. `members` gives each host's member count; hosts with `None` stay
/// down.
///
/// # Errors
/// A host cannot join.
pub async fn start(
    cluster: &mut GossipCluster,
    members: Vec<Option<usize>>,
    within: Duration,
) -> anyhow::Result<()> {
    let mut joining = JoinSet::new();
    for (host, members) in members.into_iter().enumerate() {
        let Some(members) = members else { continue };
        let (join, pause) = (cluster.join(host, members)?, rand::rng().random_range(Duration::ZERO..within));
        joining.spawn(async move {
            sleep(pause).await;
            (host, join.await)
        });
    }
    while let Some(joined) = joining.join_next().await {
        let (host, instance) = joined?;
        cluster.instances[host] = Some(instance?);
    }
    Ok(())
}

/// Waits until all views are complete.
///
/// # Errors
/// The views do not converge in time.
pub async fn settle(cluster: &GossipCluster, step: Duration) -> anyhow::Result<()> {
    let began = Instant::now();
    while !have_equal_views(cluster) {
        ensure!(
            began.elapsed() < SETTLE_TIMEOUT,
            "the views of {} hosts differ after {SETTLE_TIMEOUT:?}",
            cluster.running().count()
        );
        sleep(step).await;
    }
    Ok(())
}

/// Whether every view has the newest version of each host's records and shows that host as up.
pub fn have_equal_views(cluster: &GossipCluster) -> bool {
    let own = |instance: &GossipInstance| {
        let view = instance.view();
        view.hosts.get(&instance.id).map(|host| (instance.id.clone(), host.generation, host.version))
    };
    let Some(newest) = cluster.running().map(|(_, instance)| own(instance)).collect::<Option<Vec<_>>>()
    else {
        return false;
    };
    cluster.running().all(|(_, instance)| {
        let view = instance.view();
        let has = |(id, generation, version): &(_, u64, u64)| {
            view.hosts.get(id).is_some_and(|host| {
                (host.generation, host.version) == (*generation, *version) && host.liveness.is_up()
            })
        };
        view.complete && newest.iter().all(has)
    })
}

/// Which hosts have the change, and how they received it.
struct Deliveries {
    /// How each measured host received the change, or `None` if it has not received it yet.
    sources: Vec<Option<RecordSource>>,
    /// Whether each host already met the expectation before the change.
    before: Vec<bool>,
}

impl Deliveries {
    fn before(cluster: &GossipCluster, expectation: &Expectation, measured: usize) -> Deliveries {
        let mut deliveries = Deliveries { sources: vec![None; measured], before: Vec::new() };
        deliveries.update(cluster, expectation);
        deliveries.before = deliveries.sources.iter().map(Option::is_some).collect();
        deliveries
    }

    /// Checks the hosts that do not have the change yet.
    fn update(&mut self, cluster: &GossipCluster, expectation: &Expectation) {
        for (source, instance) in self.sources.iter_mut().zip(&cluster.instances) {
            if source.is_none() {
                *source = instance.as_ref().and_then(|instance| expectation.check(&instance.view()));
            }
        }
    }

    fn are_complete(&self) -> bool {
        self.sources.iter().all(Option::is_some)
    }

    /// Number of hosts that received the change by eager push, and by other means.
    fn count(&self, cluster: &GossipCluster, expectation: &Expectation) -> (usize, usize) {
        let is_other =
            |host: usize| cluster.instance(host).is_ok_and(|instance| instance.id != expectation.owner);
        let sources: Vec<RecordSource> = (0..self.sources.len())
            .filter(|host| !self.before[*host] && is_other(*host))
            .filter_map(|host| self.sources[host])
            .collect();
        let pushed = sources.iter().filter(|source| **source == RecordSource::Push).count();
        (pushed, sources.len() - pushed)
    }
}

/// Checks all views every millisecond until all hosts have the change. Returns the number of checks.
async fn wait_for_all(
    cluster: &GossipCluster,
    expectation: &Expectation,
    deliveries: &mut Deliveries,
    mut churn: Option<Churn>,
) -> anyhow::Result<usize> {
    let began = Instant::now();
    let mut next_churn = began;
    for polls in 1.. {
        deliveries.update(cluster, expectation);
        if deliveries.are_complete() {
            return Ok(polls);
        }
        let missing = deliveries.sources.iter().filter(|source| source.is_none()).count();
        ensure!(
            began.elapsed() < TIMEOUT,
            "the change from {} has not reached {missing} of the hosts",
            expectation.owner
        );
        if let Some(churn) = churn.as_mut().filter(|_| Instant::now() >= next_churn) {
            churn.step(cluster).await?;
            next_churn = Instant::now() + CHURN_INTERVAL;
        }
        sleep(STEP).await;
    }
    unreachable!("the range has no end")
}

fn total_sent(cluster: &GossipCluster) -> u64 {
    cluster.running().map(|(_, instance)| instance.sent_bytes()).sum()
}
