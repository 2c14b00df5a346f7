//! A relay's [TCP](super::tcp) port.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::TlsAcceptor;

use super::accept::{Callers, admit, note_ignored};
use super::admission::{AdmissionDecision, OpenHandshakes};
use super::stream::endpoint_on;
use super::tcp::tuned;
use super::{HANDSHAKE_BOUND, Links, Shared, tls};
use crate::trust::identity::Identity;

/// What quinn keeps of a second connection on a stream, which is never accepted.
const UNACCEPTED_BYTES_MAX: u64 = 16 << 10;
/// The pause after a failed accept, as when the process has no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Opens a relay's TCP port. `[::]` stands for all addresses, also in a kernel without IPv6.
///
/// # Errors
/// The address cannot be bound.
pub fn bind_tcp(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    match std::net::TcpListener::bind(address) {
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != io::ErrorKind::AddrInUse => {
            std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        }
        bound => bound,
    }
}

/// Accepts links and joining hosts, with the same limits as on the UDP port.
///
/// # Errors
/// The listener cannot be set up. It returns in no other case.
pub async fn serve_tcp(
    Links(shared): &Links,
    listener: std::net::TcpListener,
    identity: &Identity,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let (listener, admission) =
        (TcpListener::from_std(listener)?, Arc::new(Mutex::new(OpenHandshakes::default())));
    let acceptor = TlsAcceptor::from(Arc::new(tls::stream_server(identity).map_err(io::Error::other)?));
    let mut server = tls::server(identity).map_err(io::Error::other)?;
    server.max_incoming(1).incoming_buffer_size(UNACCEPTED_BYTES_MAX);
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        let AdmissionDecision::Accept(ticket) = admission.lock().decide(from, true, false, Instant::now())
        else {
            note_ignored(shared, from);
            continue;
        };
        shared.counters.handshake("begun");
        let (configs, admission) = ((acceptor.clone(), server.clone()), admission.clone());
        let serving =
            serve_stream(shared.clone(), (stream, from), configs, move || admission.lock().succeeded(ticket));
        shared.spawn(async move {
            if let Err(error) = serving.await {
                tracing::debug!(%from, "a stream to the TCP port has failed: {error}");
            }
        });
    }
}

async fn serve_stream(
    shared: Arc<Shared>,
    (stream, from): (TcpStream, SocketAddr),
    (acceptor, server): (TlsAcceptor, ServerConfig),
    succeeded: impl FnOnce(),
) -> io::Result<()> {
    let deadline = Instant::now() + HANDSHAKE_BOUND;
    let stream = timeout_at(deadline, acceptor.accept(tuned(stream)?)).await??;
    let (endpoint, backlog, carrying) = endpoint_on(stream, from, Some(server))?;
    let mut serving = pin!(async {
        if let Ok(Some(incoming)) = timeout_at(deadline, endpoint.accept()).await {
            admit(shared, incoming, (Callers::Outsiders, Some(backlog)), succeeded).await;
            endpoint.wait_idle().await;
        }
    });
    tokio::select! {
        () = &mut serving => {}
        // A joining host's slot is freed only at the end.
        () = carrying => serving.await,
    }
    Ok(())
}
