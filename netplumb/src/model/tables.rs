//! The nftables tables that follow a network's members: the balancer and the filter. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

/// The range of stable addresses. It is reserved (RFC 1112), and never leaves a container.
pub const STABLE_RANGE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(244, 0, 0, 0), 6);

/// Orders the states of a network's rules. 0 means that there are none.
pub type RulesVersion = u128;

/// The tables of a network's local members. Members without a guard get none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tables {
    /// The same for all members.
    pub balancer: Option<Arc<Balancer>>,
    /// By member id.
    pub filters: BTreeMap<String, Arc<Filter>>,
    /// A filter of a later version is neither replaced nor removed: the agent has lost rules that it once had.
    pub rules_version: RulesVersion,
    /// The agent does not know yet whether the network has rules, so members get no new peers.
    pub awaits_rules: bool,
}

/// Where stable addresses lead.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balancer {
    /// By stable address. Connections to an address without destinations wait.
    pub destinations: BTreeMap<Ipv4Addr, Vec<Destination>>,
    /// Whether connections to other addresses wait too, instead of being refused.
    pub may_be_incomplete: bool,
}

/// A member behind a stable address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Destination {
    /// The member's address.
    pub address: Ipv4Addr,
    /// It may not listen yet, so its refusals make connections wait.
    pub is_young: bool,
}

/// What a member receives from its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    /// Whether denied packets are refused, or only counted.
    pub enforces: bool,
    /// The version of the rules.
    pub version: RulesVersion,
    /// The network's prefix. A peer's IPv6 address is its IPv4 address in this prefix.
    pub ula: Ipv6Net,
    /// Peers that are not listed are denied.
    pub peers: BTreeMap<Ipv4Addr, Arc<Permit>>,
}

/// What passes between a member and one peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Permit {
    /// The app of one of them is not known yet. Packets are dropped, so that connections wait.
    Pending,
    /// These ports, and ping.
    Ports {
        /// The member's ports that the peer may call.
        accepts: Vec<PortRange>,
        /// The peer's ports that may answer the member.
        calls: Vec<PortRange>,
    },
}

/// A transport protocol, with its number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum IpProtocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
}

/// Consecutive ports of one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortRange {
    /// The protocol.
    pub protocol: IpProtocol,
    /// The lowest port.
    pub first: u16,
    /// The highest port.
    pub last: u16,
}

impl PortRange {
    /// Whether this port is in the range.
    pub fn contains(&self, protocol: IpProtocol, port: u16) -> bool {
        self.protocol == protocol && (self.first..=self.last).contains(&port)
    }
}

impl Filter {
    /// Whether a peer can open a connection to this port.
    pub fn accepts(&self, peer: Ipv4Addr, protocol: IpProtocol, port: u16) -> bool {
        let is_allowed = match self.peers.get(&peer).map(|permit| &**permit) {
            Some(Permit::Ports { accepts, .. }) => accepts.iter().any(|ports| ports.contains(protocol, port)),
            Some(Permit::Pending) | None => false,
        };
        is_allowed || !self.enforces
    }
}

/// Packets that a filter has denied: attempts to connect, or datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeniedPackets {
    /// The peer that sent them, by its IPv4 address.
    pub peer: Ipv4Addr,
    /// Their protocol.
    pub protocol: IpProtocol,
    /// The member's port.
    pub port: u16,
    /// Their number.
    pub count: u64,
}

impl IpProtocol {
    /// How many pairs of peer and port a filter can count between two readings.
    pub const fn denials_max(self) -> u32 {
        match self {
            IpProtocol::Tcp => 768,
            IpProtocol::Udp => 384,
        }
    }
}

impl DeniedPackets {
    /// Whether a filter may have had no room for more than these.
    pub fn fill_a_filter(read: &[DeniedPackets]) -> bool {
        let count = |protocol| read.iter().filter(|packets| packets.protocol == protocol).count();
        [IpProtocol::Tcp, IpProtocol::Udp].into_iter().any(|of| count(of) >= of.denials_max() as usize)
    }
}

/// A table in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Installed<T> {
    /// It has this content.
    Known(Arc<T>),
    /// An earlier agent has installed it with this version. The version is 0 if another program has changed the table.
    Unknown(RulesVersion),
}
