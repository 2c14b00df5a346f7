//! Sets up captures for this host's members, and reads their counters on demand. It has no timer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::MemberState;
use netplumb::nft::flows::{self, Flows};
use netplumb::state::InterfaceRef;
use netplumb::traffic::tcp_sockets;
use netplumb::{Kernel, netns};
use node_agent::AgentState;
use node_state::host::model::{Entry, OwnMember, OwnMembers};
use node_state::host::projection;
use node_state::metrics::Samples;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::directory::{Directory, Party};
use super::log::{LogPage, LogQuery};
use super::report::HostReport;
use super::tally::{MemberReading, SocketSummary, Tally};
use super::tap::Tap;

/// How long a reading is reused, regardless of the number of callers.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest interval over which rates are computed.
const INTERVAL_MAX: Duration = Duration::from_secs(15);
/// Socket lists are cached for this duration multiplied by the number of members, because listing one member's sockets
/// scans the socket table of the whole host.
const SOCKET_REUSE: Duration = Duration::from_millis(100);
const SOCKET_REUSE_MAX: Duration = Duration::from_secs(10);

/// The traffic of this host's members. It is empty unless [`follow`](Self::follow) is running.
#[derive(Default)]
pub struct Observer {
    networks: Mutex<BTreeMap<NetworkId, ObservedNetwork>>,
}

#[derive(Clone)]
struct ObservedNetwork {
    tally: Arc<Mutex<Tally>>,
    /// When the sockets were last listed. The lock is held while the counters are being read.
    reading: Arc<Mutex<Option<Instant>>>,
}

/// The captures of requests to this host's members.
struct Taps {
    /// Dropping a sender closes the capture. An open capture would keep the container's namespace alive.
    open: BTreeMap<MemberId, oneshot::Sender<()>>,
    states: watch::Receiver<AgentState>,
    turn: Arc<Mutex<()>>,
}

impl Taps {
    /// Opens or closes the capture of a ready member, as its network's setting says.
    fn update(&mut self, entry: &Entry, server: Arc<Party>, tally: Arc<Mutex<Tally>>) {
        if !entry.claim.observes_requests() {
            self.open.remove(&entry.member);
        } else if !self.open.contains_key(&entry.member) {
            let interface = InterfaceRef { netns: entry.netns.clone(), ifname: entry.ifname.clone() };
            let tap =
                Tap { server, interface, tally, state: self.states.clone(), turn: Arc::clone(&self.turn) };
            let (sender, stop) = oneshot::channel();
            tokio::spawn(tap.run(stop));
            self.open.insert(entry.member.clone(), sender);
        }
    }
}

fn if_ready(member: &OwnMember) -> Option<&Entry> {
    (member.is_active() && member.entry.state == MemberState::Ready).then_some(&member.entry)
}

impl Observer {
    /// Observes each member from when it is ready until it leaves. Returns when the agent stops.
    pub async fn follow(self: Arc<Self>, host: HostId, mut states: watch::Receiver<AgentState>) {
        let mut taps = Taps { open: BTreeMap::new(), states: states.clone(), turn: Arc::default() };
        let mut last = OwnMembers::default();
        let mut is_first = true;
        loop {
            let members = states.borrow_and_update().journal.members.clone();
            // A member that is added in the same step keeps its workload's counts.
            let mut ended = Vec::new();
            for change in Vec::from_iter(members.changes_since(&last)) {
                if let Some(entry) = change.new.and_then(if_ready) {
                    let server = party(&host, entry);
                    let tally = self.observe(entry, server.clone(), is_first).await;
                    taps.update(entry, server, tally);
                } else {
                    ended.extend(change.old.and_then(if_ready));
                }
            }
            for entry in ended {
                taps.open.remove(&entry.member);
                self.forget(entry).await;
            }

            last = members;
            is_first = false;
            if states.changed().await.is_err() {
                return;
            }
        }
    }

    /// Adds a member to its network's tally, or updates it. Returns that tally.
    async fn observe(&self, entry: &Entry, party: Arc<Party>, is_restored: bool) -> Arc<Mutex<Tally>> {
        let tally = self.network(entry.network).await.tally;
        tally.lock().await.allow_requests(entry.claim.observes_requests());
        if !tally.lock().await.has_member(&entry.member) {
            // Only a member of the previous run has earlier counts. A new one may already have traffic.
            let earlier = if is_restored { Some(earlier_flows(entry).await) } else { None };
            tally.lock().await.add_member(party, earlier);
        }
        tally
    }

    async fn forget(&self, entry: &Entry) {
        let tally = self.network(entry.network).await.tally;
        if !tally.lock().await.retain_members(|member| *member != entry.member) {
            self.networks.lock().await.remove(&entry.network);
        }
    }

    /// This host's part of a network's map. Takes a second if there is no recent reading to compute rates from.
    pub async fn report<K: Kernel>(
        &self,
        network: NetworkId,
        state: &AgentState,
        kernel: &Arc<K>,
    ) -> HostReport {
        let Some(network) = self.networks.lock().await.get(&network).cloned() else {
            return HostReport::default();
        };
        network.refresh(state, kernel).await;
        if network.tally.lock().await.interval.is_none_or(|interval| interval > INTERVAL_MAX) {
            sleep(INTERVAL_MIN).await;
            network.refresh(state, kernel).await;
        }
        network.tally.lock().await.report(Instant::now())
    }

    /// The latest requests to an app's members on this host.
    pub async fn log_page(&self, query: &LogQuery) -> LogPage {
        let Some(network) = self.networks.lock().await.get(&query.network).cloned() else {
            return LogPage::default();
        };
        network.tally.lock().await.log_page(query, Instant::now())
    }

    /// Adds the metrics of all networks.
    pub async fn sample<K: Kernel>(&self, samples: &mut Samples, state: &AgentState, kernel: &Arc<K>) {
        for network in self.all().await.values() {
            network.refresh(state, kernel).await;
            network.tally.lock().await.sample(samples, Instant::now());
        }
    }

    async fn all(&self) -> BTreeMap<NetworkId, ObservedNetwork> {
        self.networks.lock().await.clone()
    }

    async fn network(&self, network: NetworkId) -> ObservedNetwork {
        let new = || ObservedNetwork {
            tally: Arc::new(Mutex::new(Tally::new(&Arc::default(), network, Instant::now()))),
            reading: Arc::default(),
        };
        self.networks.lock().await.entry(network).or_insert_with(new).clone()
    }
}

impl ObservedNetwork {
    /// Reads the counters, unless the last reading is recent.
    async fn refresh<K: Kernel>(&self, state: &AgentState, kernel: &Arc<K>) {
        let mut sockets_at = self.reading.clone().lock_owned().await;
        let mut tally = self.tally.lock().await;
        if tally.read_at.is_some_and(|at| at.elapsed() < INTERVAL_MIN) {
            return;
        }
        tally.set_view(&state.view);
        let entries = tally.members().filter_map(|member| state.journal.get(member));
        let entries = Vec::from_iter(entries.filter(|entry| entry.state != MemberState::Released).cloned());
        let directory = tally.directory.clone();
        drop(tally);
        let reuse = SOCKET_REUSE_MAX.min(SOCKET_REUSE * state.journal.live().count() as u32);
        let with_sockets = sockets_at.is_none_or(|at| at.elapsed() >= reuse);
        let (tally, kernel) = (self.tally.clone(), kernel.clone());
        // Read in a separate task that holds the lock, so that clients cannot start extra readings by disconnecting.
        let reading = tokio::spawn(async move {
            let readings = read_members(entries, directory, with_sockets, &*kernel).await;
            let mut tally = tally.lock().await;
            tally.add_readings(readings, Instant::now());
            tally.release_directory();
            if with_sockets {
                *sockets_at = Some(Instant::now());
            }
        });
        let _ = reading.await;
    }
}

fn party(host: &HostId, entry: &Entry) -> Arc<Party> {
    Arc::new(Party::new(host, &entry.member, &entry.record()))
}

async fn read_members(
    entries: Vec<Entry>,
    directory: Arc<Directory>,
    with_sockets: bool,
    kernel: &impl Kernel,
) -> Vec<MemberReading> {
    let owned = projection::owned_objects(&entries);
    let read = move |entry: &Entry| {
        let flows = read_flows(entry);
        let sockets = with_sockets
            .then(|| read_sockets(entry, flows.as_ref().ok().and_then(Option::as_ref), &directory));
        (flows, sockets)
    };
    let read_all = move || -> BTreeMap<String, MemberReading> {
        let readings = entries.into_iter().map(|entry| {
            let unreachable = |_| {
                (
                    Err("cannot enter the container; it may have exited".to_owned()),
                    Some(SocketSummary::default()),
                )
            };
            let (flows, sockets) = entry.netns.enter(|| read(&entry)).unwrap_or_else(unreachable);
            (
                entry.member.to_string(),
                MemberReading { member: entry.member, flows, sockets, bytes: BTreeMap::new() },
            )
        });
        readings.collect()
    };
    let readings = spawn_blocking(|| netns::batch(read_all).unwrap_or_default());
    let mut readings = readings.await.unwrap_or_default();
    // Read WireGuard's byte counters after the flow counters, so that every client with a flow has a nonzero byte
    // count.
    for traffic in kernel.traffic(&owned).await {
        if let Some(reading) = readings.get_mut(&*traffic.member) {
            reading.bytes.insert(traffic.peer, (traffic.received, traffic.sent));
        }
    }
    readings.into_values().collect()
}

/// Ignores errors: the next reading retries and reports them.
async fn earlier_flows(entry: &Entry) -> Flows {
    let entry = entry.clone();
    let read = spawn_blocking(move || entry.netns.enter(|| read_flows(&entry)).ok()?.ok()?);
    read.await.ok().flatten().unwrap_or_default()
}

fn read_flows(entry: &Entry) -> Result<Option<Flows>, String> {
    flows::read(entry.member.as_str()).map_err(|error| format!("cannot use flow counters: {error}"))
}

fn read_sockets(entry: &Entry, flows: Option<&Flows>, directory: &Directory) -> SocketSummary {
    let (sockets, problem) = match tcp_sockets() {
        Ok((sockets, true)) => (sockets, None),
        Ok((sockets, false)) => (sockets, Some("too many active connections to count them all".to_owned())),
        Err(error) => {
            (Vec::new(), Some(format!("cannot list connections: {error}; load the tcp_diag module")))
        }
    };
    let mut summary = SocketSummary::new(&sockets, flows, &entry.member, directory);
    summary.problem = problem;
    summary
}
