//! Everything that this host has counted in one network. Connections, bytes and requests are counted on the server's
//! host only. No I/O.

mod reading;
mod samples;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, Weak};
use std::time::Duration;

use gossip::View;
use gossip::id::{AppId, MemberId, NetworkId};
use netplumb::nft::flows::Flows;
use netplumb::state::PublicKey;
use tokio::time::Instant;

pub(super) use self::reading::{MemberReading, SocketSummary};
use super::counts::{Count, Latencies, Totals};
use super::directory::{Directory, Party};
use super::exchanges::Exchange;
use super::log::{LogPage, LogQuery, RequestRing};
use super::map::Workload;
use super::report::{EDGES_MAX, EdgeReport, EdgeState, HostReport};

/// The length of one statistics period. Requests in the current and the previous period count as recent.
const PERIOD: Duration = Duration::from_secs(30);
/// How long counts stay marked as approximate after a possible loss of traffic data.
const APPROXIMATE_FOR: Duration = Duration::from_secs(60);
/// How long an edge is kept after the last reading that found it in use.
const EDGE_TIMEOUT: Duration = Duration::from_secs(600);

/// The traffic of this host's members in one network.
pub(super) struct Tally {
    pub directory: Arc<Directory>,
    /// The view from which `directory` was built.
    view: Weak<View>,
    members: BTreeMap<MemberId, CountedMember>,
    servers: BTreeMap<Workload, ServerTally>,
    /// The edges, by client workload and server workload.
    edges: BTreeMap<(Workload, Workload), EdgeTally>,
    /// The request log of each app. None unless the network allows observing requests.
    logs: Option<BTreeMap<AppId, RequestRing>>,
    /// Bytes that members have received from and sent to all their peers, including those that have left.
    bytes: (Count, Count),
    period_start: Instant,
    /// The time of the last reading.
    pub read_at: Option<Instant>,
    /// The time between the last two readings.
    pub interval: Option<Duration>,
}

/// A member of this host, with the last reading of its counters.
struct CountedMember {
    party: Arc<Party>,
    flows: Flows,
    /// Bytes received and sent, by peer. None if the counters predate the agent's start and have not been read yet.
    bytes: Option<BTreeMap<PublicKey, (u64, u64)>>,
    sockets: SocketSummary,
    counter_problem: Option<String>,
    capture_problem: Option<String>,
    sampled_at: Option<Instant>,
    loss_at: Option<Instant>,
}

/// The totals of a server workload. They outlast its edges and members, so they never decrease.
#[derive(Default)]
struct ServerTally {
    totals: Totals,
    latencies: Latencies,
    loss_at: Option<Instant>,
}

struct EdgeTally {
    totals: Totals,
    /// The increase since the last reading.
    unread: Totals,
    /// The increase between the last two readings.
    increase: Totals,
    /// The latencies of this period and the one before.
    recent: [Latencies; 2],
    state: EdgeState,
    used_at: Instant,
}

impl Tally {
    pub fn new(view: &Arc<View>, network: NetworkId, now: Instant) -> Tally {
        Tally {
            directory: Arc::new(Directory::new(view, network)),
            view: Arc::downgrade(view),
            members: BTreeMap::new(),
            servers: BTreeMap::new(),
            edges: BTreeMap::new(),
            logs: None,
            bytes: Default::default(),
            period_start: now,
            read_at: None,
            interval: None,
        }
    }

    pub fn set_view(&mut self, view: &Arc<View>) {
        if self.view.as_ptr() != Arc::as_ptr(view) {
            self.directory = Arc::new(Directory::new(view, self.directory.network));
            self.view = Arc::downgrade(view);
            // A member's ordinal can change.
            for party in self.directory.parties.values() {
                if let Some(member) =
                    self.members.get_mut(&party.member).filter(|own| own.party.host == party.host)
                {
                    member.party = party.clone();
                }
            }
        }
    }

    /// Frees the directory until the next [`set_view`](Self::set_view), unless observed requests need it meanwhile.
    pub fn release_directory(&mut self) {
        if self.logs.is_none() {
            self.set_view(&Arc::default());
        }
    }

    pub fn members(&self) -> impl Iterator<Item = &MemberId> {
        self.members.keys()
    }

    pub fn has_member(&self, member: &MemberId) -> bool {
        self.members.contains_key(member)
    }

    /// Adds a member. `earlier` is what the kernel counted before this agent started. It is left out, because
    /// an autoscaler would mistake it for a burst.
    pub fn add_member(&mut self, party: Arc<Party>, earlier: Option<Flows>) {
        let member = CountedMember {
            party,
            bytes: earlier.is_none().then(BTreeMap::new),
            flows: earlier.unwrap_or_default(),
            sockets: SocketSummary::default(),
            counter_problem: None,
            capture_problem: None,
            sampled_at: None,
            loss_at: None,
        };
        self.members.insert(member.party.member.clone(), member);
    }

    /// Drops members that `keep` rejects, and the counts and logs of empty workloads. Returns whether members remain.
    pub fn retain_members(&mut self, keep: impl Fn(&MemberId) -> bool) -> bool {
        if self.members.extract_if(.., |member, _| !keep(member)).count() > 0 {
            let parties = self.members.values().map(|member| (&member.party.workload, member.party.app));
            let (workloads, apps): (BTreeSet<_>, BTreeSet<_>) = parties.unzip();
            self.servers.retain(|workload, _| workloads.contains(workload));
            self.edges.retain(|(_, to), _| workloads.contains(to));
            self.logs.iter_mut().for_each(|logs| logs.retain(|app, _| apps.contains(app)));
        }
        !self.members.is_empty()
    }

    /// Turns request observation on or off. Turning it off discards the request logs, including the paths.
    pub fn allow_requests(&mut self, allow: bool) {
        self.logs = allow.then(|| self.logs.take().unwrap_or_default());
    }

    pub fn set_capture_problem(&mut self, member: &MemberId, problem: Option<String>) {
        if let Some(member) = self.members.get_mut(member) {
            member.capture_problem = problem;
        }
    }

    /// Counts and logs requests to a member, even if it has just left. Each exchange represents `weight` requests.
    pub fn add_requests(
        &mut self,
        server: &Arc<Party>,
        exchanges: Vec<Exchange>,
        weight: u32,
        is_approximate: bool,
        now: Instant,
    ) {
        let server = self.members.get(&server.member).map_or(server, |member| &member.party).clone();
        if self.logs.is_none()
            || !self.members.values().any(|member| member.party.workload == server.workload)
        {
            return;
        }
        self.advance(now);
        let mut by_client: BTreeMap<_, (Totals, Latencies)> = BTreeMap::new();
        let log = self
            .logs
            .get_or_insert_default()
            .entry(server.app)
            .or_insert_with(|| RequestRing::new(rand::random()));
        for exchange in exchanges {
            let mut one = Totals::default();
            one.statuses[usize::from(exchange.status.unwrap_or(0) / 100)] += u64::from(weight);
            let (totals, latencies) = by_client.entry(exchange.client).or_default();
            totals.add(&one);
            latencies.record(exchange.duration_us, &one);
            let client = self.directory.find(exchange.client).cloned();
            log.push(exchange, client, server.clone());
        }
        for (address, (totals, latencies)) in by_client {
            let client = self.directory.find(address).cloned();
            self.count(client.as_deref(), &server, &totals, now).recent[0].add(&latencies);
            self.server(&server).latencies.add(&latencies);
        }
        if weight > 1 {
            self.server(&server).loss_at = Some(now);
            self.members.entry(server.member.clone()).and_modify(|member| member.sampled_at = Some(now));
        }
        if is_approximate {
            self.server(&server).loss_at = Some(now);
            self.members.entry(server.member.clone()).and_modify(|member| member.loss_at = Some(now));
        }
    }

    pub fn log_page(&self, query: &LogQuery, now: Instant) -> LogPage {
        let Some(logs) = &self.logs else { return LogPage::default() };
        let mut members = self.members.values().filter(|member| member.party.app == query.app);
        let problem = members.find_map(|member| {
            let is_approximate = self.is_approximate(&member.party.workload, now);
            let loss = "some requests from the last minute may be missing, because of overload or pipelining";
            member.capture_problem.clone().or(is_approximate.then(|| loss.to_owned()))
        });
        LogPage { problem, ..logs.get(&query.app).map(|log| log.page(query.after)).unwrap_or_default() }
    }

    pub fn report(&mut self, now: Instant) -> HostReport {
        self.advance(now);
        let edges = self.edges.iter().map(|((from, to), edge)| {
            let mut recent = edge.recent[0].clone();
            recent.add(&edge.recent[1]);
            let (state, approximate) = (edge.state.clone(), self.is_approximate(to, now));
            let mut report =
                EdgeReport { totals: edge.totals, increase: edge.increase, recent, state, approximate };
            if self.logs.is_none() {
                (report.totals.statuses, report.recent) = Default::default();
            }
            (from.clone(), to.clone(), report)
        });
        let interval_ms = self.interval.unwrap_or_default().as_millis() as u64;
        HostReport { interval_ms, edges: edges.collect(), problem: self.problem() }
    }

    fn problem(&self) -> Option<String> {
        self.members
            .values()
            .find_map(|member| Some(format!("{}: {}", member.party.name, self.problem_of(member)?)))
    }

    fn problem_of<'a>(&self, member: &'a CountedMember) -> Option<&'a String> {
        let capture = member.capture_problem.as_ref().filter(|_| self.logs.is_some());
        member.counter_problem.as_ref().or(member.sockets.problem.as_ref()).or(capture)
    }

    fn is_approximate(&self, workload: &Workload, now: Instant) -> bool {
        self.servers.get(workload).is_some_and(|server| is_recent(server.loss_at, now))
    }

    /// If the current period has ended, begins a new one and removes expired edges.
    fn advance(&mut self, now: Instant) {
        let periods = ((now - self.period_start).as_secs() / PERIOD.as_secs()) as u32;
        if periods == 0 {
            return;
        }
        self.period_start += PERIOD * periods;
        self.edges.retain(|_, edge| now < edge.used_at + EDGE_TIMEOUT);
        for edge in self.edges.values_mut() {
            let ended = mem::take(&mut edge.recent[0]);
            edge.recent[1] = if periods == 1 { ended } else { Latencies::default() };
        }
    }

    fn server(&mut self, server: &Party) -> &mut ServerTally {
        self.servers.entry(server.workload.clone()).or_default()
    }

    /// Adds to the counters of a local server and of its edge.
    fn count(
        &mut self,
        client: Option<&Party>,
        server: &Party,
        increase: &Totals,
        now: Instant,
    ) -> &mut EdgeTally {
        self.server(server).totals.add(increase);
        let edge = self.edge(client, server, now);
        edge.totals.add(increase);
        edge.unread.add(increase);
        edge
    }

    fn edge(&mut self, client: Option<&Party>, server: &Party, now: Instant) -> &mut EdgeTally {
        let mut key =
            (client.map_or_else(Workload::other, |client| client.workload.clone()), server.workload.clone());
        if self.edges.len() >= EDGES_MAX && !self.edges.contains_key(&key) {
            key.0 = Workload::other();
        }
        let edge = self.edges.entry(key).or_insert_with(|| {
            let (totals, unread, increase, recent, state) = Default::default();
            EdgeTally { totals, unread, increase, recent, state, used_at: now }
        });
        edge.used_at = now;
        if let Some(client) = client.filter(|client| client.is_live && !edge.state.is_failing()) {
            edge.state.example = Some((client.member.clone(), server.member.clone()));
        }
        edge
    }
}

fn is_recent(loss_at: Option<Instant>, now: Instant) -> bool {
    loss_at.is_some_and(|at| now < at + APPROXIMATE_FOR)
}
