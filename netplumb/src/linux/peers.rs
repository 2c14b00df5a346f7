//! The other ends of the TCP connections in the calling thread's namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::{Emitable as _, NetlinkSerializable};
use netlink_packet_sock_diag::constants::{IPPROTO_TCP, SOCK_DESTROY};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponseHeader, StateFlags};

use crate::linux::dump::{connect, get};
use crate::linux::nft::tables::translations;
use crate::linux::traffic::{has_no_connections, headers};
use crate::model::tables::STABLE_RANGE;

pub(crate) fn connected() -> io::Result<BTreeSet<IpAddr>> {
    Ok(connections()?.into_iter().map(|(peer, _)| peer).collect())
}

/// Aborts the connections with these peers. The program gets `ECONNABORTED`.
///
/// # Errors
/// `EOPNOTSUPP` without `CONFIG_INET_DIAG_DESTROY`.
pub(crate) fn abort(peers: &BTreeSet<IpAddr>) -> io::Result<()> {
    let socket = connect(NETLINK_SOCK_DIAG)?;
    for (_, InetResponseHeader { family, socket_id, .. }) in
        connections()?.into_iter().filter(|of| peers.contains(&of.0))
    {
        let (extensions, states) = (ExtensionFlags::empty(), StateFlags::all());
        match get(
            &socket,
            Destroy(InetRequest { family, protocol: IPPROTO_TCP, extensions, states, socket_id }),
        ) {
            // Success has no reply, and the connection may have ended by itself.
            Err(error) if !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::NotFound) => {
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(())
}

/// The established connections, each with its peer. For a stable address, that is the member behind it.
fn connections() -> io::Result<Vec<(IpAddr, InetResponseHeader)>> {
    if has_no_connections() {
        return Ok(Vec::new());
    }
    let sockets = headers(IPPROTO_TCP, StateFlags::ESTABLISHED)?;
    let peer = |InetResponseHeader { socket_id: id, .. }: &InetResponseHeader| {
        SocketAddr::new(id.destination_address.to_canonical(), id.destination_port)
    };
    let is_stable =
        |socket| matches!(peer(socket).ip(), IpAddr::V4(address) if STABLE_RANGE.contains(&address));
    let translations = if sockets.iter().any(is_stable) { translations::of_tcp()? } else { Vec::new() };
    let members: BTreeMap<(u16, SocketAddr), IpAddr> = translations
        .iter()
        .map(|flow| ((flow.client_port, flow.stable.into()), flow.member.into()))
        .collect();
    let with_peer = |socket: InetResponseHeader| {
        let member = members.get(&(socket.socket_id.source_port, peer(&socket)));
        (member.copied().unwrap_or(peer(&socket).ip()), socket)
    };
    Ok(sockets.into_iter().map(with_peer).collect())
}

struct Destroy(InetRequest);

impl NetlinkSerializable for Destroy {
    fn message_type(&self) -> u16 {
        SOCK_DESTROY
    }

    fn buffer_len(&self) -> usize {
        self.0.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        self.0.emit(buffer);
    }
}
