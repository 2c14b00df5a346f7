//! Measures the prototype described in `docs/design/large-regions.md`: each cell is a gossip cluster, and watches
//! connect them.

use std::collections::BTreeSet;
use std::process;
use std::sync::Arc;
use std::time::Duration;

use ::tests::checks::cost::{cpu_s, resident_mb};
use anyhow::{Context as _, ensure};
use gossip::id::{HostId, NetworkId};
use gossip::record::{MemberState, NetworkRecord, Record};
use gossip::testing::Link;
use gossip::{Change, KnownHost, View};
use node::host::allocation::DEFAULT_SUBNET;
use rand::seq::{IteratorRandom as _, SliceRandom as _};
use tokio::time::{Instant, sleep};

use super::cell_watch::{INTERVAL, Watcher, watch_address};
use super::gossip_cluster::{GossipCluster, Settings, member, name};
use super::region::Metric;
use super::startup::start;
use super::statistics::ms;

/// Initial number of networks per host. A host starts with one member in each.
const NETWORKS_PER_HOST: usize = 2;
/// Initial number of hosts per network. They are chosen at random from the whole region, so they are usually all in
/// different cells.
const HOSTS_PER_NETWORK: usize = 5;
/// Number of changes of each kind.
const CHANGES: usize = 20;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(2);
/// Time limit for each step.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A reader and an owner: two hosts in different cells that share a network. The reader needs the owner's records.
type Pair = (usize, usize);

struct CellRegion {
    cluster: GossipCluster,
    names: Vec<HostId>,
    /// Each host's watcher, or `None` if the host is down.
    watchers: Vec<Option<Arc<Watcher>>>,
    /// The hosts in each network. Only the benchmark uses this; watchers must discover the hosts themselves.
    networks: Vec<BTreeSet<usize>>,
    members: usize,
}

/// Measures a region, and calls `report` for each metric.
///
/// # Errors
/// A step takes too long, a host has the wrong records, or `report` fails.
pub async fn measure(
    hosts: usize,
    cell_hosts: usize,
    mut report: impl FnMut(&Metric) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    ensure!(
        hosts > cell_hosts && hosts.is_multiple_of(cell_hosts),
        "{hosts} hosts cannot be split into two or more cells of {cell_hosts}: change --hosts or --cell-hosts"
    );
    let mut region = CellRegion::start(hosts, cell_hosts).await?;
    region.idle().await?.iter().try_for_each(&mut report)?;
    report(&region.new_members().await?)?;
    report(&region.first_members().await?)?;
    report(&region.new_network().await?)?;
    region.partition().await?.iter().try_for_each(&mut report)?;
    region.crash().await?.iter().try_for_each(&mut report)?;
    region.check().await?;
    report(&region.revocation().await?)
}

impl CellRegion {
    /// Starts the region as if all hosts had restarted: each remembers which cells it watched, but has no records from
    /// them.
    async fn start(hosts: usize, cell_hosts: usize) -> anyhow::Result<CellRegion> {
        let settings = Settings { links: Link::default(), eager_push: true, interval: INTERVAL };
        let mut cluster = GossipCluster::new(hosts, settings)?;
        cluster.cell_hosts = cell_hosts;
        start(&mut cluster, vec![Some(0); hosts], INTERVAL).await?;
        let watchers = (0..hosts).map(|host| Watcher::start(&cluster, host).map(Some));
        let watchers = watchers.collect::<anyhow::Result<_>>()?;
        let names = (0..hosts).map(name).collect::<anyhow::Result<_>>()?;
        let mut region = CellRegion { cluster, names, watchers, networks: Vec::new(), members: 0 };
        // A relay that does not know all hosts of its cell yet would omit them, and only the sweep would find them.
        region.complete_views().await?;
        let mut shuffled: Vec<usize> = (0..hosts).collect();
        for _ in 0..NETWORKS_PER_HOST {
            shuffled.shuffle(&mut rand::rng());
            for hosts in shuffled.chunks(HOSTS_PER_NETWORK) {
                let network = region.add_network();
                for &host in hosts {
                    region.publish_member(host, network).await?;
                }
            }
        }
        for (reader, owner) in region.pairs(|_| true) {
            region.watcher(reader)?.watch([region.cell(owner)]);
        }
        sleep(3 * INTERVAL).await;
        region.check().await?;
        Ok(region)
    }

    async fn idle(&self) -> anyhow::Result<[Metric; 5]> {
        let (pid, hosts, seconds) = (process::id() as i32, self.names.len() as f64, IDLE.as_secs_f64());
        let watchers = || self.watchers.iter().flatten();
        let inside = || self.cluster.running().map(|(_, host)| host.sent_bytes()).collect::<Vec<_>>();
        let outside = || watchers().map(|host| host.sent_bytes()).collect::<Vec<_>>();
        let rates = |before: Vec<u64>, after: Vec<u64>| {
            before.into_iter().zip(after).map(|(before, after)| (after - before) as f64 / seconds)
        };
        let (sent_inside, sent_outside, cpu) = (inside(), outside(), cpu_s(pid)?);
        sleep(IDLE).await;
        Ok([
            Metric::new("CPU time per idle host", "ms/s", [(cpu_s(pid)? - cpu) * 1e3 / hosts / seconds]),
            Metric::new("memory per host", "kB", [resident_mb(pid)? * 1e3 / hosts]),
            Metric::new("known hosts in other cells", "hosts", watchers().map(|host| host.copies() as f64)),
            Metric::new("idle traffic within the cell", "B/s", rates(sent_inside, inside())),
            Metric::new("idle traffic to other cells", "B/s", rates(sent_outside, outside())),
        ])
    }

    /// Measures propagation when hosts attach members to networks that they have already joined.
    async fn new_members(&mut self) -> anyhow::Result<Metric> {
        let mut owners = BTreeSet::new();
        for _ in 0..CHANGES {
            let host = rand::random_range(0..self.names.len());
            self.attach(host, self.network_of(host)?).await?;
            owners.insert(host);
        }
        self.arrivals("new member", self.pairs(|(_, owner)| owners.contains(&owner))).await
    }

    /// Measures how long a host that joins another network takes to discover that network's hosts, and to be discovered
    /// by them.
    async fn first_members(&mut self) -> anyhow::Result<Metric> {
        let before = self.pairs(|_| true);
        for _ in 0..CHANGES {
            self.attach(rand::random_range(0..self.names.len()), rand::random_range(0..self.networks.len()))
                .await?;
        }
        self.arrivals("a host's first member in a network", self.pairs(|pair| !before.contains(&pair))).await
    }

    /// Several hosts join an empty network at once, so their first watch requests arrive before any relay has their
    /// records.
    async fn new_network(&mut self) -> anyhow::Result<Metric> {
        let (before, network) = (self.pairs(|_| true), self.add_network());
        for _ in 0..HOSTS_PER_NETWORK {
            self.attach(rand::random_range(0..self.names.len()), network).await?;
        }
        self.arrivals("new network on several hosts at once", self.pairs(|pair| !before.contains(&pair)))
            .await
    }

    /// Cuts off the first cell. Meanwhile, a host on each side joins the same new network.
    async fn partition(&mut self) -> anyhow::Result<[Metric; 2]> {
        let size = self.cluster.cell_hosts;
        for inside in (0..size).map(watch_address) {
            for outside in (size..self.names.len()).map(watch_address) {
                self.cluster.network.cut(inside, outside);
                self.cluster.network.cut(outside, inside);
            }
        }
        let is_cut = |(reader, owner): Pair| reader < size || owner < size;
        let (cut, network) = (self.pairs(is_cut), self.add_network());
        self.attach(0, network).await?;
        self.attach(size, network).await?;
        let down = wait("hosts behind a partition are down", cut, |pair| self.is_down(pair)).await?;
        self.cluster.network.heal();
        Ok([down, self.arrivals("healed partition", self.pairs(is_cut)).await?])
    }

    /// Measures recovery when a relay crashes just before a change that it should pass on.
    async fn crash(&mut self) -> anyhow::Result<[Metric; 2]> {
        let relayed = self.pairs(|_| true).into_iter().filter_map(|(reader, owner)| {
            let relay = self.watchers[reader].as_ref()?.relay(self.cell(owner))?;
            (relay != owner).then_some((reader, relay, owner))
        });
        let (reader, relay, owner) = relayed.choose(&mut rand::rng()).context("no host has a relay")?;
        self.watcher(relay)?.crash();
        (self.watchers[relay], self.cluster.instances[relay]) = (None, None);
        self.attach(owner, self.network_of(owner)?).await?;
        let readers = self.pairs(|(_, owner)| owner == relay);
        let metrics = tokio::try_join!(
            self.arrivals("new member whose relay has crashed", [(reader, owner)].into()),
            wait("crashed host is down", readers, |pair| self.is_down(pair)),
        )?;
        Ok(metrics.into())
    }

    /// Measures the time until every other host has received the revocation and removed the revoked host's records.
    async fn revocation(&self) -> anyhow::Result<Metric> {
        let mut running = self.cluster.running();
        let ((number, revoked), (_, by)) = running.next().zip(running.next()).context("too few hosts")?;
        self.cluster.revoke(by, &revoked.id)?;
        wait("revocation", self.cluster.running().skip(1), |(host, instance)| {
            !instance.identity.trust.current().revoked().is_empty()
                && !instance.view().hosts.contains_key(&revoked.id)
                && self.copy((host, number)).is_none()
        })
        .await
    }

    /// Checks that each host gossips only within its cell. From other cells, it must store the records of exactly those
    /// hosts that share a network with it.
    async fn check(&self) -> anyhow::Result<()> {
        self.complete_views().await?;
        self.arrivals("all records", self.pairs(|(_, owner)| self.watchers[owner].is_some())).await?;
        let copies: usize = self.watchers.iter().flatten().map(|watcher| watcher.copies()).sum();
        let needed = self.pairs(|_| true).len();
        ensure!(copies == needed, "the hosts have {copies} copies from other cells, but need {needed}");
        Ok(())
    }

    /// Waits until each host's view has as many hosts as its cell.
    async fn complete_views(&self) -> anyhow::Result<Metric> {
        let size = self.cluster.cell_hosts;
        wait("views within a cell", self.cluster.running(), |(_, host)| host.view().hosts.len() == size).await
    }

    async fn attach(&mut self, host: usize, network: usize) -> anyhow::Result<()> {
        if self.publish_member(host, network).await? {
            self.watcher(host)?.watch(0..self.names.len() / self.cluster.cell_hosts);
        }
        Ok(())
    }

    /// Publishes a new member. Returns whether it is the host's first member in the network.
    async fn publish_member(&mut self, host: usize, network: usize) -> anyhow::Result<bool> {
        let id: NetworkId = format!("pn-00000000-0000-4000-8000-{network:012x}").parse()?;
        self.members += 1;
        let mut member = member(host, self.members, 1, MemberState::Ready);
        if let Record::Member(network, ..) = &mut member {
            *network = id;
        }
        let record = Record::Network(id, NetworkRecord::new(1, network as u32 + 2, DEFAULT_SUBNET));
        self.cluster.instance(host)?.publish(vec![Change::Put(record), Change::Put(member)]).await?;
        Ok(self.networks[network].insert(host))
    }

    /// Measures the time until each reader sees the owner as up, and has received the owner's seal and all records that
    /// it covers.
    async fn arrivals(&self, name: &'static str, pairs: BTreeSet<Pair>) -> anyhow::Result<Metric> {
        wait(name, pairs, |pair| self.copy(pair).is_some_and(|copy| Some(copy) == self.original(pair))).await
    }

    fn original(&self, (reader, owner): Pair) -> Option<KnownHost> {
        let (id, mut view) = (&self.names[owner], View::default());
        view.hosts.insert(id.clone(), self.cluster.instance(owner).ok()?.view().hosts.get(id)?.clone());
        view.known_hosts(&self.names[reader], Instant::now()).pop()
    }

    fn copy(&self, (reader, owner): Pair) -> Option<KnownHost> {
        self.watchers[reader].as_ref()?.copy_of(self.cell(owner), &self.names[owner])
    }

    fn is_down(&self, pair: Pair) -> bool {
        self.copy(pair).is_some_and(|copy| copy.down_ms.is_some())
    }

    /// The selected pairs whose reader is running.
    fn pairs(&self, select: impl Fn(Pair) -> bool) -> BTreeSet<Pair> {
        let mut pairs = BTreeSet::new();
        for hosts in &self.networks {
            for &reader in hosts.iter().filter(|host| self.watchers[**host].is_some()) {
                let owners = hosts.iter().filter(|owner| self.cell(**owner) != self.cell(reader));
                pairs.extend(owners.map(|owner| (reader, *owner)).filter(|pair| select(*pair)));
            }
        }
        pairs
    }

    fn add_network(&mut self) -> usize {
        self.networks.push(BTreeSet::new());
        self.networks.len() - 1
    }

    fn network_of(&self, host: usize) -> anyhow::Result<usize> {
        let network = self.networks.iter().position(|hosts| hosts.contains(&host));
        network.with_context(|| format!("host {host} is in no network"))
    }

    fn watcher(&self, host: usize) -> anyhow::Result<&Arc<Watcher>> {
        self.watchers[host].as_ref().with_context(|| format!("host {host} is down"))
    }

    fn cell(&self, host: usize) -> usize {
        host / self.cluster.cell_hosts
    }
}

/// Measures the time until each item is done, with a precision of 1 ms or 2 %.
async fn wait<T: Copy>(
    name: &'static str,
    items: impl IntoIterator<Item = T>,
    is_done: impl Fn(T) -> bool,
) -> anyhow::Result<Metric> {
    let (began, mut times) = (Instant::now(), Vec::new());
    let mut waiting: Vec<T> = items.into_iter().collect();
    while !waiting.is_empty() {
        ensure!(began.elapsed() < TIMEOUT, "{name}: {} still missing after {TIMEOUT:?}", waiting.len());
        sleep((began.elapsed() / 50).max(Duration::from_millis(1))).await;
        times.extend(waiting.extract_if(.., |item| is_done(*item)).map(|_| ms(began.elapsed())));
    }
    Ok(Metric::new(name, "ms", times))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn records_liveness_and_revocations_cross_cells() {
        let stabilization = ms(gossip::Timings::of(INTERVAL).stabilization);
        let check = |metric: &Metric| {
            // A claim has to arrive before its coordinator's grant expires.
            if metric.name.contains("member") {
                ensure!(metric.values.last().is_some_and(|slowest| *slowest < stabilization), "{metric:?}");
            }
            Ok(())
        };
        measure(60, 5, check).await.unwrap();
    }
}
