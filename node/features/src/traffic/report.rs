//! What a host reports about the traffic in a network, and how the reports of all hosts become the map. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::{HostId, MemberId};
use serde::{Deserialize, Serialize};

use super::counts::{Count, Latencies, Totals};
use super::directory::{Directory, Party};
use super::map::{Edge, EdgeRequests, Gap, Workload};

/// A host counts at most this many edges in a network. Further clients count as [`Workload::other`].
pub(super) const EDGES_MAX: usize = 2000;
const PORTS_MAX: usize = 16;
/// The error ratio at which an edge counts as failing.
const FAILING_RATIO: f64 = 0.05;

/// One host's part of the map.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// The time between the last two readings.
    pub(super) interval_ms: u64,
    /// The edges, as client workload, server workload and counts.
    pub(super) edges: Vec<(Workload, Workload, EdgeReport)>,
    /// What this host cannot observe, and why.
    pub(super) problem: Option<String>,
}

/// One host's part of an edge.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EdgeReport {
    pub totals: Totals,
    /// The increase between the last two readings.
    pub increase: Totals,
    pub recent: Latencies,
    pub state: EdgeState,
    pub approximate: bool,
}

/// The state of an edge at the time of one reading.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct EdgeState {
    /// An example client and server of this edge. A pair with failing connections is preferred.
    pub example: Option<(MemberId, MemberId)>,
    pub tcp_ports: PortSet,
    /// Accepted connections to the lowest `PORTS_MAX` TCP ports.
    pub connections_by_port: BTreeMap<u16, u64>,
    pub udp_ports: PortSet,
    pub refused_ports: PortSet,
    pub active: Count,
    pub rtt_sum_us: Count,
    pub retransmits: Count,
    pub unanswered: Count,
}

/// A set of ports that keeps only the lowest `PORTS_MAX`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct PortSet(BTreeSet<u16>);

impl PortSet {
    pub fn add(&mut self, port: u16) {
        self.0.insert(port);
        if self.0.len() > PORTS_MAX {
            self.0.pop_last();
        }
    }
}

impl EdgeState {
    pub fn is_failing(&self) -> bool {
        self.unanswered.0 > 0 || !self.refused_ports.0.is_empty()
    }

    pub fn add_connections(&mut self, port: u16, connections: u64) {
        let total = self.connections_by_port.entry(port).or_default();
        *total = total.saturating_add(connections);
        if self.connections_by_port.len() > PORTS_MAX {
            self.connections_by_port.pop_last();
        }
    }

    pub fn add(&mut self, other: EdgeState) {
        if self.example.is_none() || (other.is_failing() && other.example.is_some()) {
            self.example = other.example;
        }
        other.tcp_ports.0.into_iter().for_each(|port| self.tcp_ports.add(port));
        other.udp_ports.0.into_iter().for_each(|port| self.udp_ports.add(port));
        other.refused_ports.0.into_iter().for_each(|port| self.refused_ports.add(port));
        for (port, connections) in other.connections_by_port {
            self.add_connections(port, connections);
        }
        self.active += other.active;
        self.rtt_sum_us += other.rtt_sum_us;
        self.retransmits += other.retransmits;
        self.unanswered += other.unanswered;
    }
}

impl EdgeReport {
    /// Keeps only the fields that a host can observe if it runs the edge's clients but none of its servers.
    fn of_clients(self) -> EdgeReport {
        let EdgeState { example, tcp_ports, retransmits, unanswered, .. } = self.state;
        let state = EdgeState { example, tcp_ports, retransmits, unanswered, ..EdgeState::default() };
        EdgeReport { state, ..EdgeReport::default() }
    }
}

/// Adds up the reports of a network's hosts. A host may report only on edges of its own members. Workloads and members
/// that a report names are accepted only if they are in the view.
pub fn merge(
    directory: &Directory,
    reports: Vec<(HostId, Result<HostReport, String>)>,
) -> (Vec<Edge>, Vec<Gap>) {
    let workloads = directory.workloads();
    let known = |workload: Workload| if workloads.contains(&workload) { workload } else { Workload::other() };
    let live = || directory.parties.values().filter(|party| party.is_live);
    let hosted: BTreeSet<(&HostId, &Workload)> = live().map(|party| (&party.host, &party.workload)).collect();
    let members: BTreeMap<&MemberId, &Party> = live().map(|party| (&party.member, &**party)).collect();
    let belongs =
        |member: &MemberId, to: &Workload| members.get(member).is_some_and(|party| party.workload == *to);
    let (mut parts, mut gaps) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for (host, report) in reports {
        let report = report.unwrap_or_else(|why| HostReport { problem: Some(why), ..HostReport::default() });
        gaps.extend(report.problem.map(|why| Gap::new(&host, &why)));
        let seconds = report.interval_ms.max(1) as f64 / 1000.0;
        for (from, to, part) in report.edges.into_iter().take(2 * EDGES_MAX) {
            let mut part = match (hosted.contains(&(&host, &from)), hosted.contains(&(&host, &to))) {
                (_, true) => part,
                (true, false) => part.of_clients(),
                (false, false) => continue,
            };
            part.state.example.take_if(|(client, server)| !belongs(client, &from) || !belongs(server, &to));
            parts.entry((known(from), known(to))).or_default().push((part, seconds));
        }
    }
    let any: BTreeMap<&Workload, &MemberId> = live().map(|party| (&party.workload, &party.member)).collect();
    let mut edges: Vec<Edge> = parts.into_iter().map(|((from, to), parts)| edge(from, to, parts)).collect();
    for edge in edges.iter_mut().filter(|edge| edge.from_member.is_none()) {
        [edge.from_member, edge.to_member] = [&edge.from, &edge.to].map(|end| any.get(end).copied().cloned());
    }
    (edges, gaps)
}

/// Merges the hosts' parts of one edge. Each part comes with the interval over which its increase was measured, in
/// seconds.
fn edge(from: Workload, to: Workload, parts: Vec<(EdgeReport, f64)>) -> Edge {
    let rate = |of: fn(&Totals) -> Count| -> f64 {
        parts.iter().map(|(part, seconds)| of(&part.increase).0 as f64 / seconds).sum()
    };
    let EdgeReport { mut totals, mut recent, mut state, .. } = EdgeReport::default();
    for (part, _) in &parts {
        totals.add(&part.totals);
        recent.add(&part.recent);
        state.add(part.state.clone());
    }
    let error_ratio = (recent.requests.0 > 0).then(|| recent.errors.0 as f64 / recent.requests.0 as f64);
    let refused_per_s = rate(|totals| totals.refused);
    let (from_member, to_member) = state.example.take().unzip();
    let udp_ports = state.udp_ports.0.iter().map(|port| format!("{port}/udp"));
    Edge {
        from,
        to,
        from_member,
        to_member,
        ports: state.tcp_ports.0.iter().map(u16::to_string).chain(udp_ports).take(PORTS_MAX).collect(),
        refused_ports: state.refused_ports.0.iter().copied().collect(),
        denied_ports: Vec::new(),
        connections: totals.connections.0,
        connections_by_port: state.connections_by_port.clone(),
        refused: totals.refused.0,
        connections_per_s: rate(|totals| totals.connections),
        refused_per_s,
        active: state.active.0,
        unanswered: state.unanswered.0,
        in_bytes_per_s: rate(|totals| totals.in_bytes),
        out_bytes_per_s: rate(|totals| totals.out_bytes),
        rtt_us: state.rtt_sum_us.0.checked_div(state.active.0),
        retransmits: state.retransmits.0,
        http: (totals.requests().0 > 0).then(|| EdgeRequests {
            requests: totals.requests().0,
            errors: totals.errors().0,
            requests_per_s: rate(Totals::requests),
            error_ratio,
            p50_us: recent.percentile_us(50),
            p99_us: recent.percentile_us(99),
        }),
        failing: state.is_failing() || refused_per_s > 0.0 || error_ratio >= Some(FAILING_RATIO),
        approximate: parts.iter().any(|(part, _)| part.approximate),
    }
}
