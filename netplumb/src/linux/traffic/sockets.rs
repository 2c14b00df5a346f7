//! The TCP sockets of a namespace (sock_diag(7)).

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::Parseable as _;
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, TCP_ESTABLISHED, TCP_LISTEN, TCP_SYN_SENT,
};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, InetResponseHeader, SocketId, StateFlags,
};
use netlink_sys::Socket;

use crate::linux::dump::dump;

/// Size limit for one dump: enough for about 20,000 sockets.
const DUMP_BYTES_MAX: usize = 8 << 20;
/// Offsets in `struct tcp_info`, whose length depends on the kernel.
const TCPI_RTT: usize = 68;
const TCPI_TOTAL_RETRANS: usize = 100;

/// The state of a TCP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketState {
    /// Listening for connections.
    Listening,
    /// Waiting for the reply to its SYN.
    Connecting,
    /// Connected.
    Established,
}

/// A TCP socket. IPv4-mapped addresses appear as IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpSocket {
    /// Its state.
    pub state: SocketState,
    /// The local address.
    pub local: SocketAddr,
    /// The remote address.
    pub peer: SocketAddr,
    /// The smoothed round-trip time, in microseconds.
    pub rtt_us: u32,
    /// Number of retransmitted segments.
    pub retransmits: u32,
}

/// The sockets of the calling thread's namespace, and whether the list is complete. To list them, the kernel scans the
/// socket table of the whole host.
///
/// # Errors
/// The kernel lacks the module `tcp_diag`.
pub fn tcp_sockets() -> io::Result<(Vec<TcpSocket>, bool)> {
    let states = StateFlags::LISTEN | StateFlags::SYN_SENT | StateFlags::ESTABLISHED;
    list(IPPROTO_TCP, states, ExtensionFlags::INFO, parse)
}

/// The client's and the server's port of each connection that a listening socket has accepted from outside.
pub(crate) fn accepted_connections() -> io::Result<BTreeSet<(u16, u16)>> {
    // A new container is spared the scan.
    if super::statistics::has_accepted_none() {
        return Ok(BTreeSet::new());
    }
    let sockets = headers(IPPROTO_TCP, StateFlags::all() - StateFlags::TIME_WAIT - StateFlags::SYN_SENT)?;
    let outer =
        sockets.into_iter().filter(|socket| !socket.socket_id.source_address.to_canonical().is_loopback());
    let (listening, connected): (Vec<_>, Vec<_>) = outer.partition(|socket| socket.state == TCP_LISTEN);
    let listening = BTreeSet::from_iter(listening.iter().map(|socket| socket.socket_id.source_port));
    let ports =
        connected.iter().map(|socket| (socket.socket_id.destination_port, socket.socket_id.source_port));
    Ok(ports.filter(|(_, own)| listening.contains(own)).collect())
}

pub(crate) fn headers(protocol: u8, states: StateFlags) -> io::Result<Vec<InetResponseHeader>> {
    Ok(list(protocol, states, ExtensionFlags::empty(), |socket| Some(socket.header))?.0)
}

pub(super) fn list<T>(
    protocol: u8,
    states: StateFlags,
    extensions: ExtensionFlags,
    parse: impl Fn(InetResponse) -> Option<T>,
) -> io::Result<(Vec<T>, bool)> {
    let (mut sockets, mut is_complete) = (Vec::new(), true);
    for (family, socket_id) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        let request = SockDiagMessage::InetRequest(InetRequest {
            family,
            protocol,
            extensions: extensions.clone(),
            states: states.clone(),
            socket_id,
        });
        let socket = Socket::new(NETLINK_SOCK_DIAG)?;
        let (found, has_all) =
            dump(&socket, request, DUMP_BYTES_MAX, |reply| parse(InetResponse::parse(reply).ok()?))?;
        sockets.extend(found);
        is_complete &= has_all;
    }
    Ok((sockets, is_complete))
}

/// A field of the socket's `struct tcp_info`.
pub(super) fn tcp_info(socket: &InetResponse, offset: usize) -> Option<u32> {
    socket.nlas.iter().find_map(|nla| match nla {
        Nla::TcpInfo(bytes) => Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?)),
        _ => None,
    })
}

fn parse(socket: InetResponse) -> Option<TcpSocket> {
    let (header, field) = (&socket.header, |offset| tcp_info(&socket, offset));
    let state = match header.state {
        TCP_LISTEN => SocketState::Listening,
        TCP_SYN_SENT => SocketState::Connecting,
        TCP_ESTABLISHED => SocketState::Established,
        _ => return None,
    };
    let id = &header.socket_id;
    Some(TcpSocket {
        state,
        local: SocketAddr::new(id.source_address.to_canonical(), id.source_port),
        peer: SocketAddr::new(id.destination_address.to_canonical(), id.destination_port),
        rtt_us: field(TCPI_RTT)?,
        retransmits: field(TCPI_TOTAL_RETRANS)?,
    })
}
