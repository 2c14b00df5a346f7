//! Checks every step of the path from one container to another, to find the first one that fails. Pure: the agents of
//! both hosts collect the facts ([`PathState`], [`ProbeResults`]), and [`check_path`] evaluates them.

mod guest;
mod line;
mod listen;
mod state;
mod steps;
mod tables;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::MemberState;
use node_state::host::projection::Readiness;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::paths::report::LineDetail;

pub use crate::paths::echoes::PingResult;
pub use guest::{to_guest, tunnel_step};
pub use listen::listen_step;
pub use listen::target_steps;
pub use state::PathInputs;
pub use steps::{check_path, outdated_host};
pub use tables::{balance_step, rules_step};

/// One end of the path: a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PathEnd {
    /// The member.
    #[schemars(with = "schema::MemberId")]
    pub member: MemberId,
    /// The member's host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The member's network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// Its IPv4 address.
    pub address: Ipv4Addr,
    /// The name in the request, or else the longest of its names.
    pub name: String,
    /// The container's name; null for members of other hosts.
    pub container: Option<String>,
    /// Whether it should get connections.
    #[serde(default)]
    pub readiness: Option<Readiness>,
    /// Whether it stands for a service outside of containers; see `warren expose`.
    #[serde(default)]
    pub exposed: bool,
}

/// Asks a host for the state of the path from one of its members to another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathQuery {
    /// The network of both members.
    pub network: NetworkId,
    /// The host's own member.
    pub member: MemberId,
    pub other_host: HostId,
    pub other: MemberId,
    /// A name of the other member to resolve.
    pub name: Option<String>,
    /// A stable address to look up in the balancer.
    #[serde(default)]
    pub stable: Option<Ipv4Addr>,
}

/// The state of the path from a host's own member to another member, as seen by that host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PathState {
    /// The host's own member; none if it is not in the host's journal.
    pub own: Option<LocalMember>,
    /// The other member's record, if the host has received it.
    pub other: Option<RemoteMember>,
    /// The addresses that the queried name resolves to.
    pub resolved: Option<Vec<IpAddr>>,
    /// The members behind the queried stable address; none if the host's member cannot use it.
    #[serde(default)]
    pub destinations: Option<Vec<Ipv4Addr>>,
    /// The kernel's state, or why it cannot be read.
    pub kernel: Result<KernelPath, String>,
    /// Number of echo requests that have arrived in the member's binding namespace.
    pub echoes_received: u64,
}

/// A member on the responding host.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LocalMember {
    /// The container's name.
    pub container: String,
    /// Its interface in the container.
    pub ifname: String,
    pub state: MemberState,
    /// Whether it gets no packets, because its container bypasses the kernel's network stack.
    #[serde(default)]
    pub is_cut_off: bool,
    pub address: Ipv4Addr,
    /// Whether the member holds the address, as far as this host knows.
    pub owns_address: bool,
    /// The expected MTU of the interface, in bytes.
    pub mtu: u32,
    /// The MTU of the bridge and the VXLAN device, in bytes.
    pub fabric_mtu: u32,
    /// The host's tunnel endpoint.
    pub vtep: String,
}

/// A member of another host, as its record describes it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RemoteMember {
    pub state: MemberState,
    pub address: Ipv4Addr,
    /// Whether the member holds the address, as far as this host knows.
    pub owns_address: bool,
    /// The liveness of its host.
    pub liveness: String,
    /// Whether its replicas come first, because its agent or its tunnel is silent, or its line is bad.
    #[serde(default)]
    pub is_last_resort: bool,
    /// The line to its host. Agents before 0.10.0 do not measure it.
    #[serde(default)]
    pub line: Option<LineDetail>,
    /// Whether no packets reach its host in this network, although they do in others.
    #[serde(default)]
    pub is_network_blocked: bool,
}

/// The kernel state on one host for the path from its member to another member.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct KernelPath {
    /// What a reconciliation would repair, by step.
    pub deviations: Vec<Deviation>,
    /// The FDB entry of the other member: a tunnel endpoint, or a port of this host's bridge.
    pub fdb: Comparison,
    /// The other member's MAC address in the binding namespace.
    pub neighbour: Comparison,
    /// The other member's endpoint and addresses in WireGuard.
    pub peer: Comparison,
    /// Seconds since the latest handshake with the other member.
    pub handshake_s: Option<u64>,
}

/// A kernel object that differs from its expected state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deviation {
    /// The step that fails because of it.
    pub step: StepKind,
    /// What differs.
    pub what: String,
}

/// An expected value and the kernel's actual value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The value that is derived from the region's records.
    pub expected: Option<String>,
    /// The value in the kernel.
    pub actual: Option<String>,
}

/// The results of pings to another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResults {
    /// A small packet through the bridge and the VXLAN device.
    pub fabric: PingResult,
    /// A packet of full MTU size through the bridge and the VXLAN device.
    pub fabric_full: PingResult,
    /// The size of the largest packet that got through, in bytes. Set only if the `fabric_full` ping failed.
    pub passes: Option<u32>,
    /// A small packet from container to container, through WireGuard.
    pub inside: PingResult,
    /// A packet the size of the interface's MTU, from container to container.
    pub inside_full: PingResult,
}

/// What is known of one host's side of the path.
#[derive(Debug, Clone, PartialEq)]
pub struct HostSide {
    /// The host's state before the probes, or why it did not respond.
    pub state: Result<PathState, String>,
    /// The results of its probes.
    pub probes: Option<ProbeResults>,
    /// [`PathState::echoes_received`] after the probes.
    pub echoes_received: Option<u64>,
}

/// The link that replaces VXLAN between the hosts: its description, or why it is down and what to do.
pub type LinkState = Result<String, (String, String)>;

/// A step of the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum StepKind {
    /// A guest's device is connected. This step is left out for containers.
    Tunnel,
    /// The name resolves to the address.
    Dns,
    /// The stable address leads to a member. This step is left out for other names.
    Balance,
    /// The network's rules allow the connection. This step is left out if they are off.
    Rules,
    /// Each host has the record of the other member.
    Record,
    /// Each member owns its address.
    Claim,
    /// A link reaches the other host. This step is left out for hosts that use VXLAN.
    Path,
    /// The agents respond.
    Agent,
    /// The interface in the container, with its addresses, routes and firewall rules.
    Interface,
    /// Each member is a WireGuard peer of the other.
    Peer,
    /// Bridge, VXLAN device and veth pair.
    Fabric,
    /// The forwarding database maps the other member's MAC address to its tunnel endpoint or port.
    Fdb,
    /// The neighbour table maps the other member's address to its MAC address.
    Neighbour,

    /// VXLAN packets pass between the hosts.
    Underlay,
    /// VXLAN packets of full length pass between the hosts.
    Mtu,
    /// WireGuard has a session.
    Handshake,
    /// A ping passes from container to container.
    Ping,
    /// A server listens where the other container can reach it.
    Listen,
}

/// The name in JSON.
impl fmt::Display for StepKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The state of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    /// The step works.
    Ok,
    /// The step does not work.
    Failed,
    /// The step could not be checked.
    Unknown,
}

/// A checked step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Step {
    /// The step.
    pub step: StepKind,
    /// The host that it was checked on; null for steps between the hosts.
    #[schemars(with = "Option<schema::HostId>")]
    pub host: Option<HostId>,
    /// Its state.
    pub state: StepState,
    /// What was found.
    pub detail: String,
    /// What to do if the step failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub hint: Option<String>,
}

/// The checked path from one container to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Explanation {
    /// The container that connects.
    pub from: PathEnd,
    /// The container to reach.
    pub to: PathEnd,
    /// Whether no step failed.
    pub ok: bool,
    /// The first step that failed. It may be the cause of later failures.
    pub failed_step: Option<StepKind>,
    /// The steps, in the order of the path.
    pub steps: Vec<Step>,
    /// What the hosts' own probes have found: a bad line, or a blocked network. This does not change `ok`.
    #[serde(default)]
    pub warnings: Vec<String>,
}
