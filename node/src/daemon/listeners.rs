//! Binds the agent's ports, also at an address that the host does not have yet.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};

use anyhow::Context as _;
use gossip::quic::QuicError;
use socket2::{Domain, Socket, Type};

use crate::config::Config;

const BACKLOG: i32 = 1024;

/// The socket for gossip and links.
pub(super) fn gossip(config: &Config) -> Result<UdpSocket, QuicError> {
    let address = config.gossip.listen;
    let socket = bind(address, Type::DGRAM, config).map_err(|error| QuicError::Bind { address, error })?;
    Ok(socket.into())
}

/// The listener for metrics, health checks and the status page.
pub(super) fn http(config: &Config) -> anyhow::Result<TcpListener> {
    let address = config.http;
    let socket = bind(address, Type::STREAM, config)
        .and_then(|socket| socket.listen(BACKLOG).map(|()| socket))
        .with_context(|| format!("cannot serve metrics on {address}; set http.listen to a free address"))?;
    Ok(socket.into())
}

fn bind(address: SocketAddr, kind: Type, config: &Config) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(kind == Type::STREAM)?;

    match socket.bind(&address.into()) {
        // On a host that has run before, the address may still come: from DHCP, with a VPN, or with Docker's bridge.
        Err(error)
            if error.kind() == io::ErrorKind::AddrNotAvailable && config.underlay.last_mtu.is_some() =>
        {
            tracing::warn!("no interface has the address {} yet; listening there anyway", address.ip());
            // Linux applies this option to both address families.
            socket.set_freebind_v4(true)?;
            socket.bind(&address.into())?;
        }
        bound => bound?,
    }
    Ok(socket)
}
