//! Prototype of the watches described in `docs/design/large-regions.md`, through which a host receives records and
//! liveness from other cells.
//!
//! The watcher runs alongside an unmodified gossip instance, on a separate port.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use gossip::id::{HostId, NetworkId};
use gossip::testing::MemoryWire;
use gossip::trust::{Statements, TrustStore};
use gossip::view::Host;
use gossip::{KnownHost, Timings, View, Wire as _};
use serde::{Deserialize, Serialize};
use simulation::cluster::{address_of, sent_bytes};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::gossip_cluster::GossipCluster;

/// The gossip interval. A relay with no changes to report holds a request for this long.
pub const INTERVAL: Duration = Duration::from_millis(500);
const PORT: u16 = 7947;

/// The address at which a host receives requests from other cells.
pub fn watch_address(host: usize) -> SocketAddr {
    SocketAddr::new(address_of(host as u16).ip(), PORT)
}

#[derive(Serialize, Deserialize)]
enum CellRequest {
    Watch(WatchRequest),
    /// Announces that the sender is in the given cell and shares a network with the receiver.
    Announce(usize),
}

/// A self-contained request, so that any host in the cell can act as the relay.
#[derive(Serialize, Deserialize)]
struct WatchRequest {
    networks: Vec<NetworkId>,
    /// The generation, version and liveness that the sender last received for each host in the watched cell.
    known: BTreeMap<HostId, ((u64, u64), bool)>,
    /// The fingerprint of the sender's statements.
    fingerprint: Vec<u8>,
}

#[derive(Default, Serialize, Deserialize)]
struct WatchResponse {
    hosts: Vec<KnownHost>,
    /// The relay's fingerprint and statements, if they differ from the requester's.
    statements: Option<(Vec<u8>, Statements)>,
}

struct WatchedCell {
    hosts: BTreeMap<HostId, KnownHost>,
    relay: usize,
    /// The earliest time at which the watch may end. Until then it continues even if the cell seems to share no
    /// network, because the relay may not have received the records yet.
    until: Instant,
    task: AbortHandle,
}

/// One host's watches of other cells. Also serves other cells' watches as a relay.
pub struct Watcher {
    id: HostId,
    cell: usize,
    cells: usize,
    cell_hosts: usize,
    wire: MemoryWire,
    views: watch::Receiver<Arc<View>>,
    trust: TrustStore,
    watched: Mutex<BTreeMap<usize, WatchedCell>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Watcher {
    /// Starts a watcher alongside a host's gossip instance. The watcher runs until [`crash`](Self::crash) is called.
    pub fn start(cluster: &GossipCluster, host: usize) -> anyhow::Result<Arc<Watcher>> {
        let instance = cluster.instance(host)?;
        let wire = cluster.network.wire(&instance.identity.region, &instance.id, watch_address(host));
        let watcher = Arc::new(Watcher {
            id: instance.id.clone(),
            cell: host / cluster.cell_hosts,
            cells: cluster.instances.len() / cluster.cell_hosts,
            cell_hosts: cluster.cell_hosts,
            wire: wire.with_identity(instance.identity.clone()),
            views: instance.views.clone(),
            trust: instance.identity.trust.clone(),
            watched: Mutex::default(),
            tasks: Mutex::default(),
        });
        watcher.spawn(watcher.clone().serve());
        watcher.spawn(watcher.clone().sweep());
        Ok(watcher)
    }

    /// Simulates a crash by aborting all tasks.
    pub fn crash(&self) {
        lock(&self.tasks).abort_all();
    }

    /// Watches these cells for this host's current networks, for at least one stabilization period.
    pub fn watch(self: &Arc<Self>, cells: impl IntoIterator<Item = usize>) {
        let until = Instant::now() + Timings::of(INTERVAL).stabilization;
        cells.into_iter().for_each(|cell| self.restart_watch(cell, until));
    }

    /// This host's copy of the records of a host in another cell.
    pub fn copy_of(&self, cell: usize, host: &HostId) -> Option<KnownHost> {
        lock(&self.watched).get(&cell)?.hosts.get(host).cloned()
    }

    /// Number of hosts in other cells whose records this host stores.
    pub fn copies(&self) -> usize {
        lock(&self.watched).values().map(|cell| cell.hosts.len()).sum()
    }

    /// The relay through which this host watches a cell.
    pub fn relay(&self, cell: usize) -> Option<usize> {
        lock(&self.watched).get(&cell).map(|cell| cell.relay)
    }

    /// Total bytes sent to other cells.
    pub fn sent_bytes(&self) -> u64 {
        sent_bytes(&self.wire.counters())
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        let mut tasks = lock(&self.tasks);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task)
    }

    fn restart_watch(self: &Arc<Self>, cell: usize, until: Instant) {
        if cell == self.cell {
            return;
        }
        let mut watched = lock(&self.watched);
        let (hosts, relay) = match watched.remove(&cell).inspect(|old| old.task.abort()) {
            Some(old) => (old.hosts, old.relay),
            None => (BTreeMap::new(), cell * self.cell_hosts + rand::random_range(0..self.cell_hosts)),
        };
        let watcher = self.clone();
        let task = self.spawn(async move { _ = watcher.follow(cell).await });
        watched.insert(cell, WatchedCell { hosts, relay, until, task });
    }

    /// Polls one cell per interval, to recover from lost announcements and to spread statements between all cells.
    async fn sweep(self: Arc<Self>) {
        for cell in (0..self.cells).cycle().skip(rand::random_range(0..self.cells)) {
            sleep(INTERVAL).await;
            if self.relay(cell).is_none() {
                self.restart_watch(cell, Instant::now());
            }
        }
    }

    /// Repeats the watch request until the cell reports that it shares no network with this host. Then removes and
    /// returns the watch.
    async fn follow(self: Arc<Self>, cell: usize) -> Option<WatchedCell> {
        let mut fingerprint = self.trust.current().fingerprint().to_vec();
        let mut answered = Instant::now();
        loop {
            let request = CellRequest::Watch(self.watch_request(cell, fingerprint.clone())?);
            let response = self.request(watch_address(self.relay(cell)?), &request).await;
            let mut cells = lock(&self.watched);
            let watched = cells.get_mut(&cell)?;
            let Some(WatchResponse { hosts, statements }) = response else {
                watched.relay = cell * self.cell_hosts + (watched.relay + 1) % self.cell_hosts;
                if answered.elapsed() >= Timings::of(INTERVAL).detection {
                    watched.hosts.values_mut().for_each(|host| host.down_ms = Some(0));
                }
                continue;
            };
            answered = Instant::now();
            for host in hosts {
                let address = SocketAddr::new(host.address.ip(), PORT);
                if watched.hosts.insert(host.host.clone(), host).is_none() {
                    self.spawn(self.clone().announce(address));
                }
            }
            if let Some((theirs, statements)) = statements {
                self.trust.merge(&statements).expect("no host in the prototype forges statements");
                fingerprint = theirs;
            }
            for revocation in self.trust.current().revoked().values() {
                watched.hosts.remove(&revocation.host);
            }
            if watched.hosts.is_empty() && answered >= watched.until {
                return cells.remove(&cell);
            }
        }
    }

    fn watch_request(&self, cell: usize, fingerprint: Vec<u8>) -> Option<WatchRequest> {
        let networks = self.views.borrow().hosts.get(&self.id)?.records.networks.keys().copied().collect();
        let entry =
            |host: &KnownHost| (host.host.clone(), ((host.generation, host.version), host.down_ms.is_none()));
        let known = lock(&self.watched).get(&cell)?.hosts.values().map(entry).collect();
        Some(WatchRequest { networks, known, fingerprint })
    }

    async fn announce(self: Arc<Self>, to: SocketAddr) {
        self.request(to, &CellRequest::Announce(self.cell)).await;
    }

    /// Sends a request. On failure, returns only after two intervals, so that a rejected host does not retry at once.
    async fn request(&self, to: SocketAddr, request: &CellRequest) -> Option<WatchResponse> {
        let deadline = Instant::now() + 2 * INTERVAL;
        if let Ok(Ok(body)) = timeout_at(deadline, self.wire.request(to, encode(request))).await {
            return serde_json::from_slice(&body).ok();
        }
        sleep_until(deadline).await;
        None
    }

    async fn serve(self: Arc<Self>) {
        while let Some(received) = self.wire.recv_request().await {
            let Ok(request) = serde_json::from_slice(&received.body) else { continue };
            let (watcher, sender, reply) = (self.clone(), received.from, received.reply);
            self.spawn(async move {
                let response = match request {
                    CellRequest::Watch(request) => watcher.wait_for_news(&request, &sender).await,
                    CellRequest::Announce(cell) => {
                        watcher.watch([cell]);
                        WatchResponse::default()
                    }
                };
                // Fails if the sender has stopped waiting.
                _ = reply.send(encode(&response));
            });
        }
    }

    /// Returns as soon as this host has records, liveness changes or statements that the sender lacks, or after an
    /// interval.
    async fn wait_for_news(&self, request: &WatchRequest, sender: &HostId) -> WatchResponse {
        let deadline = Instant::now() + INTERVAL;
        let (mut views, mut trusts) = (self.views.clone(), self.trust.subscribe());
        loop {
            let hosts = request.news(&views.borrow_and_update(), sender);
            let trust = trusts.borrow_and_update().clone();
            let fingerprint = trust.fingerprint().to_vec();
            let statements = (fingerprint != request.fingerprint).then(|| (fingerprint, trust.statements()));
            if !hosts.is_empty() || statements.is_some() {
                return WatchResponse { hosts, statements };
            }
            tokio::select! {
                Ok(()) = views.changed() => {}
                Ok(()) = trusts.changed() => {}
                () = sleep_until(deadline) => return WatchResponse::default(),
            }
        }
    }
}

impl WatchRequest {
    /// The hosts in `view` whose current records the sender needs but lacks. Omits a host if the relay's copy is older
    /// than the sender's.
    fn news(&self, view: &View, sender: &HostId) -> Vec<KnownHost> {
        let is_news = |id: &HostId, host: &Host| match self.known.get(id) {
            Some(&(known, is_up)) => {
                let held = (host.generation, host.version);
                held > known || (held == known && host.liveness.is_up() != is_up)
            }
            None => self.networks.iter().any(|network| host.records.networks.contains_key(network)),
        };
        let news = view.hosts.iter().filter(|(id, host)| is_news(id, host));
        let hosts = news.map(|(id, host)| (id.clone(), host.clone())).collect();
        View { hosts, ..View::default() }.known_hosts(sender, Instant::now())
    }
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("messages serialize to JSON")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
