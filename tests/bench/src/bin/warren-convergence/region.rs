//! Measures a large region with metro-area link delays: cold start, changes, idle traffic, dead hosts, a new host and
//! revocations. Also measures the CPU time and memory of the simulation.

use std::process;
use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use gossip::record::MemberState;
use gossip::testing::Link;
use gossip::{Change, Liveness};
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use serde_json::{Value, json};
use simulation::cluster::gossip_interval;
use tests::checks::cost::{cpu_s, resident_mb};
use tokio::time::{Instant, sleep};

use super::gossip_cluster::{GossipCluster, GossipInstance, Settings, member, member_id, network};
use super::startup::{have_equal_views, start};
use super::statistics::{ms, percentile, sorted};

/// Link bandwidth in bytes per second (1 Gbit/s).
const BANDWIDTH: u64 = 125_000_000;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(20);
const WRITES: usize = 20;
/// Duration of the churn phase, in which many hosts change their records at once.
const CHURN: Duration = Duration::from_secs(2);
/// Interval between batches of writes during churn.
const CHURN_INTERVAL: Duration = Duration::from_millis(20);
/// Number of writes in each batch.
const CHURN_WRITES: usize = 8;
/// Minimum time between two writes.
const PAUSE: Duration = Duration::from_millis(500);
/// Polling interval while a write is propagating.
const STEP: Duration = Duration::from_millis(1);
/// How often all views are compared, which is slow in a large region.
const COMPARE_STEP: Duration = Duration::from_millis(100);
/// Time limit for each step.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Number of hosts that crash, one after another.
const CRASHES: usize = 3;
/// Number of hosts that are revoked, one after another.
const REVOCATIONS: usize = 3;
/// Fraction of messages that a lossy link drops.
const LOSS: f64 = 0.1;
/// QUIC's probe timeout: round trip, variance, and 25 ms for a delayed acknowledgement (RFC 9002, section 6.2.1).
const QUIC_REPEATS_AFTER: Duration = Duration::from_millis(30);

/// A measurement of a large region.
#[derive(Debug, Clone, Copy)]
pub struct RegionMeasurement {
    /// Number of hosts at the start.
    pub hosts: usize,
    /// Number of members per host.
    pub members: usize,
    /// Whether changes are pushed immediately.
    pub eager_push: bool,
}

/// A metric with its values.
#[derive(Debug)]
pub struct Metric {
    /// The metric's name.
    pub name: &'static str,
    /// The unit of the values.
    pub unit: &'static str,
    /// The sorted values.
    pub values: Vec<f64>,
}

impl Metric {
    /// Creates a metric and sorts its values.
    pub fn new(name: &'static str, unit: &'static str, values: impl IntoIterator<Item = f64>) -> Metric {
        Metric { name, unit, values: sorted(values.into_iter()) }
    }

    /// The resident memory of this process, which runs all hosts.
    fn memory(name: &'static str) -> anyhow::Result<Metric> {
        Ok(Metric::new(name, "MB", [resident_mb(process::id() as i32)?]))
    }

    /// The percentiles as a JSON object.
    pub fn json(&self) -> Value {
        let at = |percent| percentile(&self.values, percent);
        json!({
            "metric": self.name, "unit": self.unit, "count": self.values.len(),
            "p50": at(50), "p90": at(90), "p99": at(99), "max": at(100),
        })
    }
}

/// The CPU time of this process since the last metric.
struct CpuTime(f64);

impl CpuTime {
    fn start() -> anyhow::Result<CpuTime> {
        Ok(CpuTime(cpu_s(process::id() as i32)?))
    }

    fn restart(&mut self) -> anyhow::Result<()> {
        *self = CpuTime::start()?;
        Ok(())
    }

    fn metric(&mut self, name: &'static str) -> anyhow::Result<Metric> {
        let before = self.0;
        self.restart()?;
        Ok(Metric::new(name, "s", [self.0 - before]))
    }
}

impl RegionMeasurement {
    /// Runs all measurements. Calls `report` as soon as each metric is ready, because a large region takes a long time
    /// to simulate.
    ///
    /// # Errors
    /// A step takes too long, or `report` fails.
    pub async fn measure(self, mut report: impl FnMut(&Metric) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let RegionMeasurement { hosts, members, eager_push } = self;
        let interval = gossip_interval(hosts);
        let links = Link { bandwidth: Some(BANDWIDTH), ..Link::default() };
        let lossy = Link { loss: LOSS, ..links.clone() };
        let repaired = Link { loss_delay: Some(QUIC_REPEATS_AFTER), ..lossy.clone() };
        // The last host joins later.
        let settings = Settings { links: links.clone(), eager_push, interval };
        let mut cluster = GossipCluster::new(hosts + 1, settings)?;
        let mut cpu = CpuTime::start()?;

        report(&cold_start(&mut cluster, hosts, members).await?)?;
        report(&cpu.metric("CPU time for the cold start")?)?;
        report(&Metric::memory("memory after the cold start")?)?;
        sleep(10 * interval).await;
        cpu.restart()?;
        idle(&cluster).await.iter().try_for_each(&mut report)?;
        report(&cpu.metric("CPU time for 20 idle seconds")?)?;
        let pushed = pushed_bytes(&cluster);
        report(&writes(&cluster, "write", members).await?)?;
        let per_write = pushed_bytes(&cluster).into_iter().zip(pushed);
        let per_write = per_write.map(|(after, before)| (after - before) / WRITES as f64);
        report(&Metric::new("eager push traffic per write", "B", per_write))?;
        report(&cpu.metric("CPU time for 20 writes")?)?;
        cluster.network.set_links(repaired);
        report(&writes(&cluster, "write, 10 % loss repaired after 30 ms", members + WRITES).await?)?;
        cluster.network.set_links(lossy);
        report(&writes(&cluster, "write, 10 % loss", members + 2 * WRITES).await?)?;
        report(&missing_hosts(&cluster).await)?;
        cluster.network.set_links(links);
        cpu.restart()?;
        report(&new_host(&mut cluster, hosts).await?)?;
        report(&cpu.metric("CPU time for the join")?)?;
        report(&Metric::memory("memory after the join")?)?;
        report(&crashes(&mut cluster).await?)?;
        cpu.restart()?;
        churn(&cluster, members + 3 * WRITES).await?.iter().try_for_each(&mut report)?;
        report(&cpu.metric("CPU time for 800 writes in two seconds")?)?;
        received_pushes(&cluster).iter().try_for_each(&mut report)?;
        report(&revocations(&mut cluster).await?)
    }
}

/// Starts all hosts within a second, giving them only the seeds' addresses. Measures the time until the views converge.
async fn cold_start(cluster: &mut GossipCluster, hosts: usize, members: usize) -> anyhow::Result<Metric> {
    let began = Instant::now();
    let members = (0..=hosts).map(|host| (host < hosts).then_some(members)).collect();
    start(cluster, members, Duration::from_secs(1)).await?;
    wait_for_equal_views(cluster).await?;
    Ok(Metric::new("cold start of all hosts", "ms", [ms(began.elapsed())]))
}

async fn wait_for_equal_views(cluster: &GossipCluster) -> anyhow::Result<()> {
    let began = Instant::now();
    while !have_equal_views(cluster) {
        ensure!(
            began.elapsed() < TIMEOUT,
            "the views of {} hosts differ after {TIMEOUT:?}",
            cluster.running().count()
        );
        sleep(COMPARE_STEP).await;
    }
    Ok(())
}

/// Measures each host's traffic in an idle region, and counts live hosts that are missing from DNS.
async fn idle(cluster: &GossipCluster) -> [Metric; 2] {
    let sent =
        || -> Vec<f64> { cluster.running().map(|(_, instance)| instance.sent_bytes() as f64).collect() };
    let before = sent();
    let missing = missing_hosts(cluster).await;
    let rates = sent().into_iter().zip(before).map(|(after, before)| (after - before) / IDLE.as_secs_f64());
    [
        Metric::new("traffic of an idle host", "B/s", rates),
        Metric { name: "live hosts missing from DNS", ..missing },
    ]
}

/// Once a second, counts the pairs of live hosts in which the first does not see the second as up.
async fn missing_hosts(cluster: &GossipCluster) -> Metric {
    let mut counts = Vec::new();
    for _ in 0..IDLE.as_secs() {
        sleep(Duration::from_secs(1)).await;
        let missing = |instance: &GossipInstance| {
            let view = instance.view();
            cluster
                .running()
                .filter(|(_, other)| !view.hosts.get(&other.id).is_some_and(|h| h.liveness.is_up()))
                .count()
        };
        counts.push(cluster.running().map(|(_, instance)| missing(instance)).sum::<usize>() as f64);
    }
    Metric::new("live hosts missing from DNS, 10 % loss", "pairs", counts)
}

/// Attaches members on random hosts. Measures the time that each member takes to reach every other host.
async fn writes(cluster: &GossipCluster, name: &'static str, first: usize) -> anyhow::Result<Metric> {
    let mut times = Vec::new();
    for number in first..first + WRITES {
        sleep(PAUSE + rand::rng().random_range(Duration::ZERO..PAUSE)).await;
        let (host, instance) = cluster.running().choose(&mut rand::rng()).expect("a region has hosts");
        instance.publish(vec![Change::Put(member(host, number, 2, MemberState::Ready))]).await?;
        times.extend(arrivals(cluster, host, number).await?);
    }
    Ok(Metric::new(name, "ms", times))
}

/// Attaches 8 members every 20 ms on random hosts. Measures the eager push traffic, and the time that the last member
/// of each batch takes to reach every other host.
async fn churn(cluster: &GossipCluster, first: usize) -> anyhow::Result<[Metric; 2]> {
    let before = pushed_bytes(cluster);
    let began = Instant::now();
    let steps = (CHURN.as_millis() / CHURN_INTERVAL.as_millis()) as usize;
    let writes = (0..steps).map(|step| async move {
        sleep(CHURN_INTERVAL * step as u32).await;
        let mut last = None;
        for number in (first + step * CHURN_WRITES..).take(CHURN_WRITES) {
            let (host, instance) = cluster.running().choose(&mut rand::rng()).expect("a region has hosts");
            instance.publish(vec![Change::Put(member(host, number, 2, MemberState::Ready))]).await?;
            last = Some((host, number));
        }
        let (host, number) = last.expect("each step writes");
        arrivals(cluster, host, number).await
    });
    let times = try_join_all(writes).await?.concat();
    let seconds = began.elapsed().as_secs_f64();
    let rates =
        pushed_bytes(cluster).into_iter().zip(before).map(|(after, before)| (after - before) / seconds);
    Ok([
        Metric::new("write under a load of 400 writes/s", "ms", times),
        Metric::new("eager push traffic at 400 writes/s", "B/s", rates),
    ])
}

/// Bytes that each host has sent as eager pushes.
fn pushed_bytes(cluster: &GossipCluster) -> Vec<f64> {
    cluster.running().map(|(_, instance)| instance.pushed_bytes() as f64).collect()
}

/// The eager pushes that each host has received, by outcome.
fn received_pushes(cluster: &GossipCluster) -> Vec<Metric> {
    let outcomes = [
        ("applied", "applied pushes"),
        ("duplicate", "duplicate pushes"),
        ("gap", "pushes after a gap"),
        ("old", "outdated pushes"),
        ("shed", "pushes dropped by a full queue"),
        ("malformed", "malformed pushes"),
    ];
    let of_hosts = |(outcome, name): (&str, _)| {
        let counts = cluster.running().map(|(_, instance)| instance.received_pushes(outcome) as f64);
        Metric::new(name, "per host", counts)
    };
    outcomes.into_iter().map(of_hosts).collect()
}

async fn arrivals(cluster: &GossipCluster, owner: usize, number: usize) -> anyhow::Result<Vec<f64>> {
    let began = Instant::now();
    let (id, key) = (&cluster.instance(owner)?.id, (network(), member_id(owner, number)));
    let mut missing: Vec<_> = cluster.running().filter(|(host, _)| *host != owner).collect();
    let mut times = Vec::with_capacity(missing.len());
    while !missing.is_empty() {
        let before = missing.len();
        let has_member = |instance: &GossipInstance| {
            instance.view().hosts.get(id).is_some_and(|host| host.records.members.contains_key(&key))
        };
        missing.retain(|(_, instance)| !has_member(instance));
        times.extend(std::iter::repeat_n(ms(began.elapsed()), before - missing.len()));
        ensure!(began.elapsed() < TIMEOUT, "the member has not reached {} of the hosts", missing.len());
        sleep(STEP).await;
    }
    Ok(times)
}

/// Another host joins. Measures the time until its view is complete.
async fn new_host(cluster: &mut GossipCluster, number: usize) -> anyhow::Result<Metric> {
    wait_for_equal_views(cluster).await?;
    let known = cluster.instance(0)?.view();
    let began = Instant::now();
    let instance = cluster.join(number, 0)?.await?;
    loop {
        let view = instance.view();
        let has = |(id, host): (_, &gossip::view::Host)| {
            view.hosts.get(id).is_some_and(|seen| seen.version >= host.version)
        };
        if known.hosts.iter().all(has) {
            break;
        }
        ensure!(began.elapsed() < TIMEOUT, "the new host's view is incomplete after {TIMEOUT:?}");
        sleep(STEP).await;
    }
    cluster.instances[number] = Some(instance);
    Ok(Metric::new("new host joining", "ms", [ms(began.elapsed())]))
}

/// Crashes random hosts. Measures the time until each remaining host removes them from DNS.
async fn crashes(cluster: &mut GossipCluster) -> anyhow::Result<Metric> {
    wait_for_equal_views(cluster).await?;
    let mut times = Vec::new();
    for _ in 0..CRASHES {
        // Wait before the crash, because chitchat must see several heartbeats before it can detect a failure.
        sleep(Duration::from_secs(10)).await;
        let number = cluster.running().map(|(number, _)| number).choose(&mut rand::rng());
        let instance =
            number.and_then(|number| cluster.instances[number].take()).expect("a region has hosts");
        let id = instance.id.clone();
        drop(instance);
        let began = Instant::now();
        let mut missing: Vec<_> = cluster.running().map(|(_, instance)| instance).collect();
        while !missing.is_empty() {
            let before = missing.len();
            missing.retain(|instance| {
                instance.view().hosts.get(&id).map(|host| host.liveness).is_some_and(Liveness::is_up)
            });
            times.extend(std::iter::repeat_n(ms(began.elapsed()), before - missing.len()));
            ensure!(began.elapsed() < TIMEOUT, "{} of the hosts did not detect {id}'s crash", missing.len());
            sleep(10 * STEP).await;
        }
    }
    Ok(Metric::new("dead host removed from DNS", "ms", times))
}

/// Revokes random running hosts. Measures the time until each remaining host removes them from its view.
async fn revocations(cluster: &mut GossipCluster) -> anyhow::Result<Metric> {
    let mut times = Vec::new();
    for _ in 0..REVOCATIONS.min(cluster.running().count() - 1) {
        sleep(PAUSE + rand::rng().random_range(Duration::ZERO..PAUSE)).await;
        let number = cluster.running().map(|(number, _)| number).choose(&mut rand::rng());
        let revoked = number.and_then(|number| cluster.instances[number].take()).expect("a region has hosts");
        let (_, by) = cluster.running().choose(&mut rand::rng()).expect("a region has hosts");
        let began = Instant::now();
        cluster.revoke(by, &revoked.id)?;
        let mut unaware: Vec<_> = cluster.running().map(|(_, instance)| instance).collect();
        while !unaware.is_empty() {
            let before = unaware.len();
            unaware.retain(|instance| instance.view().hosts.contains_key(&revoked.id));
            times.extend(std::iter::repeat_n(ms(began.elapsed()), before - unaware.len()));
            ensure!(
                began.elapsed() < TIMEOUT,
                "{} of the hosts did not remove {}",
                unaware.len(),
                revoked.id
            );
            sleep(STEP).await;
        }
    }
    Ok(Metric::new("revoked host removed from view", "ms", times))
}
