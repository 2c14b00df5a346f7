//! Whether the server in the calling thread's namespace listens, and whether it still owes a client an answer.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use netlink_packet_sock_diag::constants::{IPPROTO_TCP, TCP_ESTABLISHED, TCP_SYN_RECV};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetResponse, InetResponseHeader, StateFlags};

use super::sockets::{headers, list, tcp_info};
use crate::model::sockets::{EPHEMERAL_PORTS_START, Listener, ServedConnection};
use crate::model::tables::IpProtocol;

/// Offsets in `struct tcp_info`.
const TCPI_LAST_DATA_SENT: usize = 44;
const TCPI_LAST_DATA_RECV: usize = 52;
const TCPI_DATA_SEGS_IN: usize = 152;
const TCPI_DATA_SEGS_OUT: usize = 156;
/// A client that has connected and stayed silent for this long has opened the connection in advance.
const REQUEST_MS: u32 = 1000;
/// On a connection that was answered before, the client's last bytes may need no answer, as an acknowledgement in HTTP/2.
const ANSWER_MS: u32 = 5000;
/// A server that has sent nothing on a connection for this long probably never will.
const FIRST_ANSWER_MS: u32 = 30_000;

/// The listeners of the calling thread's namespace.
///
/// # Errors
/// The kernel lacks the module `tcp_diag`.
pub fn listeners() -> io::Result<BTreeSet<Listener>> {
    let of = |protocol: IpProtocol, states| {
        let parse = |InetResponse { header, nlas }| {
            let (port, address) =
                (header.socket_id.source_port, header.socket_id.source_address.to_canonical());
            let takes_ipv4 = address.is_unspecified() && !nlas.contains(&Nla::SkV6Only(true));
            Some(Listener {
                protocol,
                port,
                address: if takes_ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { address },
            })
        };
        list(protocol as u8, states, ExtensionFlags::empty(), parse).map(|(listeners, _)| listeners)
    };
    // Some kernels, such as that of Raspberry Pi OS, cannot list UDP sockets.
    let udp = of(IpProtocol::Udp, StateFlags::CLOSE).unwrap_or_default().into_iter();
    Ok(udp
        .filter(|of| of.port < EPHEMERAL_PORTS_START)
        .chain(of(IpProtocol::Tcp, StateFlags::LISTEN)?)
        .collect())
}

pub(crate) fn served_connections() -> io::Result<Vec<ServedConnection>> {
    let listening = headers(IPPROTO_TCP, StateFlags::LISTEN)?;
    let ports = BTreeSet::from_iter(listening.iter().map(|socket| socket.socket_id.source_port));
    let states =
        StateFlags::SYN_RECV | StateFlags::ESTABLISHED | StateFlags::CLOSE_WAIT | StateFlags::FIN_WAIT1;
    let parse = |socket: InetResponse| {
        let id = &socket.header.socket_id;
        let client = SocketAddr::new(id.destination_address.to_canonical(), id.destination_port);
        let is_served = ports.contains(&id.source_port) && !client.ip().is_loopback();
        let is_unanswered = is_unanswered(&socket)?;
        let is_one_way = is_one_way(&socket).unwrap_or(false);
        let is_open = is_unanswered || socket.header.state == TCP_ESTABLISHED;
        (is_served && is_open).then_some(ServedConnection {
            client,
            port: id.source_port,
            is_unanswered,
            is_one_way,
        })
    };
    Ok(list(IPPROTO_TCP, states | StateFlags::LAST_ACK, ExtensionFlags::INFO, parse)?.0)
}

fn is_unanswered(socket: &InetResponse) -> Option<bool> {
    let InetResponseHeader { state, inode, recv_queue, send_queue, .. } = socket.header;
    // An answer that has not arrived ends with the container's namespace.
    if state == TCP_SYN_RECV || send_queue > 0 {
        return Some(true);
    }
    let field = |offset| tcp_info(socket, offset);
    let (received_ms, has_received) = (field(TCPI_LAST_DATA_RECV)?, field(TCPI_DATA_SEGS_IN)? > 0);
    Some(match field(TCPI_DATA_SEGS_OUT)? {
        // A socket without an inode is still in the listener's queue.
        0 => inode == 0 || has_received || received_ms < REQUEST_MS,
        _ => {
            has_received
                && received_ms < ANSWER_MS
                && (recv_queue > 0 || received_ms < field(TCPI_LAST_DATA_SENT)?)
        }
    })
}

fn is_one_way(socket: &InetResponse) -> Option<bool> {
    let has_read_all = socket.header.inode != 0 && socket.header.recv_queue == 0;
    if !has_read_all || tcp_info(socket, TCPI_DATA_SEGS_OUT)? > 0 {
        return Some(false);
    }

    // Until the first byte is sent, this counts from the handshake.
    let age_ms = tcp_info(socket, TCPI_LAST_DATA_SENT)?;
    let sending_ms = age_ms.saturating_sub(tcp_info(socket, TCPI_LAST_DATA_RECV)?);
    Some(sending_ms > REQUEST_MS || age_ms > FIRST_ANSWER_MS)
}
