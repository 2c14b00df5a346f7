//! The sockets to which the clients of a forward connect.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::os::unix::fs::lchown;
use std::path::Path;

use node_state::error::Error;
use node_state::host::model::{ForwardedPort, PortAddress};
use rustix::fs::Mode;
use rustix::process::umask;
use socket2::{Domain, SockAddr, Socket, Type};

use super::datagrams::report_called_address;
use crate::forwards::status::remove_stale_socket;

const BACKLOG: i32 = 4096;

/// Listens for `forward`. Replaces port 0 with the one that the kernel has chosen.
pub fn on_host(port: &mut ForwardedPort, group: Option<u32>) -> Result<Socket, Error> {
    listen_on_host(port, group)
        .map_err(|error| cannot_listen(port, &error).hint("choose another port or path with --listen"))
}

fn listen_on_host(port: &mut ForwardedPort, group: Option<u32>) -> io::Result<Socket> {
    let socket = match &port.listen {
        PortAddress::Unix(path) => bind_unix(path, group)?,
        address => bind(address.to_string().parse().map_err(io::Error::other)?, port.udp)?,
    };
    if let PortAddress::Ip { port: number, .. } = &mut port.listen
        && let Some(bound) = socket.local_addr()?.as_socket()
    {
        *number = bound.port();
    }

    if !port.udp {
        open(&socket)?;
    }
    Ok(socket)
}

/// Binds a port for `expose`, in the member's namespace. A TCP port refuses connections until it is opened.
pub fn in_member(port: &ForwardedPort) -> Result<Socket, Error> {
    let PortAddress::Ip { port: number, .. } = port.listen else {
        return Err(cannot_listen(port, &io::ErrorKind::Unsupported.into()));
    };
    // In a new namespace, an IPv6 socket takes IPv4 too. But the kernel may have no IPv6.
    bind((Ipv6Addr::UNSPECIFIED, number).into(), port.udp)
        .or_else(|_| bind((Ipv4Addr::UNSPECIFIED, number).into(), port.udp))
        .map_err(|error| cannot_listen(port, &error))
}

pub fn open(socket: &Socket) -> io::Result<()> {
    socket.listen(BACKLOG)
}

/// Refuses connections again. The socket keeps its port, so it can be opened without root, and from another namespace.
pub(super) fn close(socket: &Socket) -> io::Result<()> {
    socket.shutdown(Shutdown::Read)
}

fn bind(address: SocketAddr, is_udp: bool) -> io::Result<Socket> {
    let kind = if is_udp { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    if is_udp {
        report_called_address(&socket, address.is_ipv6())?;
    } else {
        socket.set_reuse_address(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

fn bind_unix(path: &Path, group: Option<u32>) -> io::Result<Socket> {
    remove_stale_socket(path)?;
    let address = SockAddr::unix(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    if group.is_none() {
        return socket.bind(&address).map(|()| socket);
    }

    // A later chmod would follow a link that the directory's owner may have put there meanwhile.
    let mask = umask(Mode::from_raw_mode(0o117));
    let bound = socket.bind(&address);
    umask(mask);
    bound.and_then(|()| lchown(path, None, group)).map(|()| socket)
}

fn cannot_listen(port: &ForwardedPort, error: &io::Error) -> Error {
    let message = format!("cannot listen on {}: {error}", port.listen_text());
    match error.kind() {
        io::ErrorKind::AddrInUse => Error::conflict(message),
        _ => Error::failed(message),
    }
}
