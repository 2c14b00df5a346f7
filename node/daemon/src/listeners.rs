//! Binds the agent's ports, also at an address that the host does not have yet.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use anyhow::Context as _;
use gossip::quic::QuicError;
use node_agent::{FindingSlot, TICK};
use node_state::config::Config;
use node_state::finding::{Finding, Impact};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

const BACKLOG: i32 = 1024;

/// The socket for gossip and links.
pub(super) fn gossip(config: &Config) -> Result<UdpSocket, QuicError> {
    let address = config.gossip.listen;
    let socket = bind(address, Type::DGRAM, config).map_err(|error| QuicError::Bind { address, error })?;
    Ok(socket.into())
}

/// The listener for metrics, health checks and the status page. None if another program has its port: any user can
/// take it, and containers do not need it.
pub(super) fn http(config: &Config) -> anyhow::Result<Option<TcpListener>> {
    let address = config.http;
    let socket =
        bind(address, Type::STREAM, config).and_then(|socket| socket.listen(BACKLOG).map(|()| socket));
    match socket {
        Ok(socket) => Ok(Some(TcpListener::from_std(socket.into())?)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        Err(error) => Err(error)
            .context(format!("cannot serve metrics on {address}; set http.listen to a free address")),
    }
}

/// Returns the listener of the `first` attempt, or reports the taken port until it is free.
pub(super) async fn http_when_free(
    first: Option<TcpListener>,
    config: Arc<Config>,
    slot: FindingSlot,
) -> TcpListener {
    if let Some(listener) = first {
        return listener;
    }

    let what = format!(
        "another program listens at {}, so this host has no metrics, health checks or status page",
        config.http
    );
    let fix = format!(
        "stop the program that `ss -ltnp sport = {}` shows, or set `http.listen` in agent.toml to a free address and restart the agent",
        config.http.port()
    );
    tracing::warn!("{what}");
    slot.set([Finding::problem("http-port-taken", Impact::Monitoring, config.http, what, fix)]);

    loop {
        tokio::time::sleep(TICK).await;
        if let Ok(Some(listener)) = http(&config) {
            slot.clear();
            return listener;
        }
    }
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
