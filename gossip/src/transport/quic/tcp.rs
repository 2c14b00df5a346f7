//! Links and joins over TCP, for networks that block UDP. Each QUIC connection has a TLS [stream](super::stream) of its own,
//! which a proxy can pass on by its server name.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use quinn::{ClientConfig, Connecting, Endpoint};
use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::stream::{Backlog, endpoint_on};
use super::verifier::Trusted;
use super::{HANDSHAKE_BOUND, tls};
use crate::trust::certificate::SERVER_NAME;

/// How much unsent data the kernel takes. The rest waits in the [`Backlog`], whose delay is known.
const UNSENT_BYTES_MAX: u32 = 16 << 10;

/// Starts a connection to the host whose UDP address is `to`, by way of a TCP port there.
pub(super) async fn dial(
    (from, to, port): (IpAddr, SocketAddr, u16),
    trusted: Trusted,
    config: ClientConfig,
) -> io::Result<(Endpoint, Connecting, Arc<Backlog>)> {
    let socket = if to.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    if from.is_ipv6() == to.is_ipv6() {
        socket.bind((from, 0).into())?;
    }
    let stream = timeout(HANDSHAKE_BOUND, socket.connect((to.ip(), port).into())).await??;
    let connector = TlsConnector::from(Arc::new(tls::stream_client(trusted).map_err(io::Error::other)?));
    let name = SERVER_NAME.try_into().map_err(io::Error::other)?;
    let stream = timeout(HANDSHAKE_BOUND, connector.connect(name, tuned(stream)?)).await??;
    let (endpoint, backlog, carrying) = endpoint_on(stream, to, None)?;
    let (connecting, used) =
        (endpoint.connect_with(config, to, SERVER_NAME).map_err(io::Error::other)?, endpoint.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = used.wait_idle() => {}
            () = carrying => {}
        }
    });
    Ok((endpoint, connecting, backlog))
}

/// Starts a connection from an endpoint of its own: by UDP, or by way of a TCP port.
pub(super) async fn dial_alone(
    (from, to, port): (SocketAddr, SocketAddr, Option<u16>),
    trusted: Trusted,
    config: ClientConfig,
) -> io::Result<(Endpoint, Connecting)> {
    if let Some(port) = port {
        let (endpoint, connecting, _) = dial((from.ip(), to, port), trusted, config).await?;
        return Ok((endpoint, connecting));
    }
    let endpoint = Endpoint::client(from)?;
    let connecting = endpoint.connect_with(config, to, SERVER_NAME).map_err(io::Error::other)?;
    Ok((endpoint, connecting))
}

pub(super) fn tuned(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(stream)
}
