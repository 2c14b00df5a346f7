//! What a container's sockets say about its server. Pure.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::tables::IpProtocol;

/// Where Linux starts the range of clients' ports by default.
pub const EPHEMERAL_PORTS_START: u16 = 32_768;

/// A TCP socket that listens, or a UDP socket that takes datagrams from anyone on a port that it has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Listener {
    /// Its protocol.
    pub protocol: IpProtocol,
    /// Its port.
    pub port: u16,
    /// The address that it is bound to. `::` means all IPv6 addresses only: a socket that takes both has `0.0.0.0`.
    pub address: IpAddr,
}

impl Listener {
    /// Whether it takes connections to this address.
    pub fn has(&self, address: impl Into<IpAddr>) -> bool {
        let address = address.into();
        self.address == address
            || (self.address.is_unspecified() && self.address.is_ipv4() == address.is_ipv4())
    }
}

/// `tcp/80`, or `tcp/127.0.0.1:80` unless it is bound to all IPv4 addresses.
impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = if self.protocol == IpProtocol::Tcp { "tcp" } else { "udp" };
        match self.address == Ipv4Addr::UNSPECIFIED {
            true => write!(f, "{protocol}/{}", self.port),
            false => write!(f, "{protocol}/{}", SocketAddr::new(self.address, self.port)),
        }
    }
}

/// The ports of a member that clients use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UsedPorts {
    /// The ports that have a connection, or have accepted one from the member's network in the last hour.
    pub tcp: BTreeSet<u16>,
    /// The ports that have received a datagram from that network in the last ten minutes.
    pub udp: BTreeSet<u16>,
}

impl UsedPorts {
    /// Whether the listener's port is used.
    pub fn contains(&self, listener: &Listener) -> bool {
        let ports = if listener.protocol == IpProtocol::Tcp { &self.tcp } else { &self.udp };
        ports.contains(&listener.port)
    }
}

/// A TCP connection that a server has not finished with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServedConnection {
    /// The client.
    pub client: SocketAddr,
    /// The server's port.
    pub port: u16,
    /// Whether the client seems to wait for an answer.
    pub is_unanswered: bool,
    /// Whether the server only reads it, as it would a stream of logs. A long upload looks the same.
    pub is_one_way: bool,
}
