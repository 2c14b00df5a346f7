//! The traffic map of a network: which app talks to which. It contains no request paths. Pure.

use std::collections::BTreeMap;
use std::fmt;

use gossip::id::{HostId, MemberId, Name, NetworkId};
use node_state::host::policy::RuleMode;
use node_state::text::printable;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The traffic in one network, on all of its hosts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TrafficMap {
    /// The network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// The network's name, if it has one.
    #[schemars(with = "Option<schema::Name>")]
    pub network_name: Option<Name>,
    /// Whether the network allows observing HTTP requests.
    pub requests: bool,
    /// How the network's rules apply.
    #[serde(default)]
    pub rules: RuleMode,
    /// The edges, ordered by client and server.
    pub edges: Vec<Edge>,
    /// Hosts whose traffic is missing or incomplete.
    pub gaps: Vec<Gap>,
}

/// The members of one app that have the same process type.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Workload {
    /// The app's name, or its id if it has none.
    pub app: String,
    /// The process type.
    #[serde(rename = "type")]
    pub process: String,
}

/// The traffic from the clients in one workload to the servers in another. Rates cover the last few seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Edge {
    /// The clients.
    pub from: Workload,
    /// The servers.
    pub to: Workload,
    /// One of the clients, for `explain`; null if all have left.
    #[schemars(with = "Option<schema::MemberId>")]
    pub from_member: Option<MemberId>,
    /// One of the servers, for `explain`.
    #[schemars(with = "Option<schema::MemberId>")]
    pub to_member: Option<MemberId>,
    /// The servers' ports, such as `3000` or `53/udp`; at most 16.
    pub ports: Vec<String>,
    /// TCP ports that refused a connection in the last minute; at most 16.
    pub refused_ports: Vec<u16>,
    /// Ports that were used or tried in the last minute although no rule allows it; at most 16.
    #[serde(default)]
    pub denied_ports: Vec<String>,
    /// TCP connections that were accepted, in total.
    pub connections: u64,
    /// Accepted connections to the TCP ports that were used in the last hour. Hosts before 0.6.0 report none.
    #[serde(skip)]
    pub connections_by_port: BTreeMap<u16, u64>,
    /// TCP connections that were refused because nothing was listening, in total.
    pub refused: u64,
    /// Accepted connections per second.
    pub connections_per_s: f64,
    /// Refused connections per second.
    pub refused_per_s: f64,
    /// Established TCP connections.
    pub active: u64,
    /// Connection attempts that have had no answer for a second or longer.
    pub unanswered: u64,
    /// Bytes per second from the clients to the servers, including WireGuard headers.
    pub in_bytes_per_s: f64,
    /// Bytes per second from the servers to the clients, including WireGuard headers.
    pub out_bytes_per_s: f64,
    /// Mean round-trip time of the established connections, in microseconds.
    pub rtt_us: Option<u64>,
    /// Segments that either end has retransmitted on the established connections.
    pub retransmits: u64,
    /// HTTP requests; null if none were observed.
    pub http: Option<EdgeRequests>,
    /// Whether connections are denied, refused or unanswered, or at least 5 % of the recent requests failed.
    pub failing: bool,
    /// Whether some traffic in the last minute was sampled or missed. The totals then stay inexact.
    pub approximate: bool,
}

/// The HTTP requests of an edge. Recent requests are those of the last 30 to 60 seconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EdgeRequests {
    /// Requests, in total.
    pub requests: u64,
    /// Requests with a status of 500 or higher, in total.
    pub errors: u64,
    /// Requests per second.
    pub requests_per_s: f64,
    /// The share of errors among the recent requests, from 0 to 1.
    pub error_ratio: Option<f64>,
    /// Median time to first byte of the recent requests, in microseconds.
    pub p50_us: Option<u64>,
    /// The 99th percentile of the time to first byte, in microseconds.
    pub p99_us: Option<u64>,
}

/// A host whose traffic is missing or incomplete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Gap {
    /// The host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// What is missing, and why.
    pub reason: String,
}

impl Gap {
    /// Creates a gap. Truncates and escapes `reason`, which may come from another host.
    pub fn new(host: &HostId, reason: &str) -> Gap {
        Gap { host: host.clone(), reason: printable(reason).chars().take(300).collect() }
    }
}

impl Workload {
    /// The placeholder for members that have left, and for clients beyond the edge limit. No app can have this name.
    pub fn other() -> Workload {
        Workload { app: "(other)".to_owned(), process: "web".to_owned() }
    }
}

/// `api.worker`, or only the app for the default type.
impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.process.as_str() {
            "web" => f.write_str(&self.app),
            process => write!(f, "{}.{process}", self.app),
        }
    }
}
