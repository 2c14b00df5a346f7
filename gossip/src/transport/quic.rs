//! The transport between agents: QUIC (RFC 9000) with mutual TLS 1.3.
//!
//! A connection serves both directions, no matter which side opened it. The first stream in each direction is a hello.
//! After that, each message has a unidirectional stream whose first byte is its kind, and each request has a
//! bidirectional stream.

mod accept;
mod admission;
mod connect;
mod distrust;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod hello;
pub mod join;
mod line;
mod link;
mod peer;
mod reflection;
mod serve;
mod socket;
mod stream;
mod tcp;
mod tcp_listener;
mod tls;
mod verifier;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use futures::FutureExt as _;
use quinn::{AsyncUdpSocket, ConnectionError, Endpoint, TokioRuntime};
use tokio::task::JoinSet;
use tokio::time;

use super::counters::Counters;

use super::queue::Queue;

use super::wire::{
    Envelope, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX, ReceivedEnvelope, ReceivedFrame,
    Request, RequestError, Wire,
};
use crate::records::stand_in::is_stand_in;
use crate::trust::TrustStore;

use crate::trust::identity::Identity;
use accept::{Callers, accept};
use admission::OpenJoins;
use hello::{DONE, Ended, Hello};
use join::{JoinListener, JoinQuestion};
pub use line::{NarrowLine, narrow_line};
use link::LinkState;
pub use link::{Contact, LINKS_MAX, LinkPlan, LinkRoute, LinkSocket, Links, PacketSink};
use peer::{Established, HostConnection, Kind};

pub use reflection::{Reflection, is_namesake_at, reflect};
use socket::Socket;
pub use tcp_listener::{bind_tcp, serve_tcp};

/// Timeout for a handshake. The side that dials waits as long again for the hello, which takes a second round trip.
const HANDSHAKE_BOUND: Duration = Duration::from_secs(3);
/// Capacity of the queue of received envelopes.
const ENVELOPES_WAITING_MAX: usize = 256;
/// Capacity of the queue of received frames. 256 frames take at most 10 MB.
const FRAMES_WAITING_MAX: usize = 256;
const QUESTIONS_WAITING_MAX: usize = 256;
/// Time for the last messages to arrive before the endpoint closes.
const FLUSH_PAUSE: Duration = Duration::from_millis(100);

/// The transport over QUIC. Dropping it closes all connections.
#[derive(Debug)]
pub struct Quic {
    shared: Arc<Shared>,
}

/// Why the endpoint did not open.
#[derive(Debug, thiserror::Error)]
pub enum QuicError {
    /// The address cannot be bound.
    #[error(
        "cannot bind {address}/UDP for gossip: {error}; check that no other agent is running and that this machine has the address"
    )]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The kernel's error.
        #[source]
        error: std::io::Error,
    },
    /// rustls rejects the certificate.
    #[error("the identity cannot be used for TLS: {0}")]
    Tls(#[from] rustls::Error),
}

struct Shared {
    own: Hello,

    endpoint: Endpoint,
    /// The endpoint for gossip over links.
    inner: Endpoint,
    links: LinkState,
    peers: Mutex<BTreeMap<SocketAddr, Arc<HostConnection>>>,

    /// When gossip last arrived without a link.
    dialled_at: Mutex<time::Instant>,
    envelopes: Queue<ReceivedEnvelope>,
    frames: Queue<ReceivedFrame>,

    questions: Queue<Request>,
    joins: Queue<JoinQuestion>,
    open_joins: Mutex<OpenJoins>,
    trust: TrustStore,
    counters: Arc<Counters>,
    tasks: Mutex<JoinSet<()>>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Quic").field("own", &self.own).finish_non_exhaustive()
    }
}

impl Quic {
    /// Opens the endpoint. If `advertise` has port 0, the actual port replaces it.
    pub async fn bind(
        listen: SocketAddr,
        advertise: SocketAddr,
        identity: &Identity,
    ) -> Result<Self, QuicError> {
        let socket =
            std::net::UdpSocket::bind(listen).map_err(|error| QuicError::Bind { address: listen, error })?;
        Self::on_socket(socket, listen, advertise, listen.ip(), identity).await
    }

    /// Like [`bind`](Self::bind), with a socket that is bound to `listen`. `source` is the address that this host sends
    /// from if `listen` is a wildcard.
    pub async fn on_socket(
        socket: std::net::UdpSocket,
        listen: SocketAddr,
        advertise: SocketAddr,
        source: IpAddr,
        identity: &Identity,
    ) -> Result<Self, QuicError> {
        let bind = |error| QuicError::Bind { address: listen, error };
        let (server, client) = (tls::server(identity)?, tls::client(identity)?);

        let socket = Arc::new(Socket::new(socket).map_err(bind)?);
        let local = socket.local_addr().map_err(bind)?;
        let local = if local.ip().is_unspecified() { SocketAddr::new(source, local.port()) } else { local };
        let (links, inner) = LinkState::new(&identity.host, local, socket.clone(), tls::links(identity)?);
        let open = |socket: Arc<dyn AsyncUdpSocket>| {
            let mut endpoint = open_endpoint(socket, server.clone(), identity).map_err(bind)?;
            endpoint.set_default_client_config(client.clone());
            Ok::<_, QuicError>(endpoint)
        };
        let (endpoint, inner) = (open(socket)?, open(Arc::new(inner))?);
        let mut own = Hello {
            region: identity.region.clone(),
            host: identity.host.clone(),
            advertise,
            incarnation: rand::random(),
            trust: identity.trust.current().fingerprint(),
            now_s: None,
            link: None,
            limit: identity.limit.clone(),
        };
        if advertise.port() == 0 {
            own.advertise.set_port(endpoint.local_addr().map_err(bind)?.port());
        }
        let shared = Arc::new(Shared {
            own,
            endpoint,
            inner,
            links,
            peers: Mutex::default(),

            dialled_at: Mutex::new(time::Instant::now()),
            envelopes: Queue::new(ENVELOPES_WAITING_MAX),
            frames: Queue::patient(FRAMES_WAITING_MAX),

            questions: Queue::new(QUESTIONS_WAITING_MAX),
            joins: Queue::new(QUESTIONS_WAITING_MAX),
            open_joins: Mutex::default(),
            trust: identity.trust.clone(),
            counters: Arc::default(),
            tasks: Mutex::default(),
        });

        shared.spawn(accept(shared.clone(), shared.endpoint.clone(), Callers::All));
        shared.spawn(accept(shared.clone(), shared.inner.clone(), Callers::OverLinks));
        shared.spawn(link::keep(shared.clone()));
        Ok(Self { shared })
    }
}

impl Drop for Quic {
    fn drop(&mut self) {
        self.shared.inner.close(DONE, b"dropped");
        self.shared.links.close(b"dropped");
        self.shared.endpoint.close(DONE, b"dropped");
        // The tasks keep the shared state alive, so they must be aborted explicitly.
        self.shared.tasks.lock().abort_all();
    }
}

#[async_trait]
impl Wire for Quic {
    fn advertise(&self) -> SocketAddr {
        self.shared.own.advertise
    }

    fn send(&self, to: SocketAddr, envelope: Envelope) {
        match envelope {
            Envelope::Bytes(bytes) => self.shared.send_digest(to, Kind::Envelope, bytes),
            Envelope::Short(bytes) => self.shared.send_digest(to, Kind::ShortDigest, bytes),
            #[cfg(feature = "testing")]
            Envelope::Value(..) => unreachable!("only a simulated wire gets values"),
        }
    }

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        self.shared.envelopes.pop().await
    }

    fn push(&self, to: SocketAddr, frame: Bytes) {
        let length = frame.len();
        if length > FRAME_BYTES_MAX || self.shared.peer(to).frames.push(frame).is_some() {
            return self.shared.counters.dropped("frame");
        }
        self.shared.counters.message("out", "frame", length);
    }

    async fn recv_frame(&self) -> Option<ReceivedFrame> {
        self.shared.frames.pop().await
    }

    async fn request(&self, to: SocketAddr, body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        if body.len() > MESSAGE_BYTES_MAX {
            return Err(RequestError::TooLong(body.len()));
        }
        let peer = self.shared.peer(to);
        match self.ask_over(&peer.connected().await?, &body).await {
            // A reset means that the other agent restarted. The new process never saw the request, so it is safe to
            // retry.
            Err(Ended::Lost(ConnectionError::Reset)) => self.ask_over(&peer.connected().await?, &body).await,
            outcome => outcome,
        }
        .map_err(|ended| match ended {
            Ended::ByUs(refusal) | Ended::ByPeer(refusal) => refusal.into(),
            ended => RequestError::NoResponse(ended.to_string()),
        })
    }

    fn allowance(&self, to: SocketAddr) -> Duration {
        self.shared.allowance(to)
    }

    async fn recv_request(&self) -> Option<Request> {
        self.shared.questions.pop().await
    }

    async fn close(&self) {
        time::sleep(FLUSH_PAUSE).await;
        self.shared.inner.close(DONE, b"left");
        if self.shared.links.any() {
            time::sleep(FLUSH_PAUSE / 4).await;
        }
        self.shared.links.close(b"left");
        self.shared.endpoint.close(DONE, b"left");
        self.shared.endpoint.wait_idle().await;
        self.shared.envelopes.close();
        self.shared.frames.close();
        self.shared.questions.close();
        self.shared.joins.close();
    }

    fn counters(&self) -> Arc<Counters> {
        self.shared.counters.clone()
    }
}

impl Quic {
    /// The links of this host.
    pub fn links(&self) -> Links {
        Links(self.shared.clone())
    }

    /// For how long no host has sent gossip to the address that this one advertises.
    pub fn silence(&self) -> Duration {
        self.shared.dialled_at.lock().elapsed()
    }

    /// The next request from a host without a certificate; `None` once closed.
    pub async fn recv_join(&self) -> Option<JoinQuestion> {
        self.shared.joins.pop().await
    }

    /// Receives such requests, and links, at a further address too.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn listen_for_joins(
        &self,
        address: SocketAddr,
        identity: &Identity,
    ) -> std::io::Result<JoinListener> {
        let (socket, server) =
            (Socket::bind(address)?, tls::server(identity).map_err(std::io::Error::other)?);
        socket.set_bulk(true);
        let listener = JoinListener(open_endpoint(Arc::new(socket), server, identity)?);
        self.shared.spawn(accept(self.shared.clone(), listener.0.clone(), Callers::Outsiders));
        Ok(listener)
    }

    async fn ask_over(&self, established: &Established, body: &[u8]) -> Result<Vec<u8>, Ended> {
        let (mut send, mut recv) = established.connection.open_bi().await.map_err(Ended::from_connection)?;
        send.write_all(&[serve::REQUEST]).await?;
        send.write_all(body).await?;
        // Ignore the result: if the connection is gone, the read below reports the error.
        _ = send.finish();
        self.shared.spawn(established.acknowledged(&send).map(drop));
        self.shared.counters.message("out", "request", body.len());
        let answer = recv.read_to_end(RESPONSE_BYTES_MAX).await?;
        self.shared.counters.message("in", "response", answer.len());
        Ok(answer)
    }
}

impl Shared {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    fn send_digest(self: &Arc<Self>, to: SocketAddr, kind: Kind, bytes: Bytes) {
        self.counters.message("out", kind.label(), bytes.len());
        let needs_links = is_stand_in(self.own.advertise) || is_stand_in(to);
        if kind == Kind::ShortDigest && needs_links && self.links.send_short_digest(to, &bytes) {
            return;
        }
        if self.peer(to).queue(kind).push(bytes).is_some() {
            self.counters.dropped(kind.label());
        }
    }

    /// Two round trips to an address, if they are known. A host that delays its acknowledgements gains only a few seconds.
    fn allowance(&self, to: SocketAddr) -> Duration {
        let of_gossip = || Some(self.peers.lock().get(&to)?.established()?.connection.rtt());
        2 * self.links.rtt_to(to).or_else(of_gossip).unwrap_or_default().min(HANDSHAKE_BOUND)
    }

    /// Returns the entry for an address, creating it and starting its task if necessary.
    fn peer(self: &Arc<Self>, address: SocketAddr) -> Arc<HostConnection> {
        let mut new = None;
        let peer = self
            .peers
            .lock()
            .entry(address)
            .or_insert_with(|| new.insert(Arc::new(HostConnection::new(address))).clone())
            .clone();
        if let Some(new) = new {
            self.spawn(peer::serve(self.clone(), new));
        }
        peer
    }

    /// Removes a connection from the table if only the table and the connection's task still refer to it. Returns
    /// whether it was removed.
    fn forget(&self, peer: &Arc<HostConnection>) -> bool {
        let mut peers = self.peers.lock();
        let unused = Arc::strong_count(peer) <= 2;
        if unused {
            peers.remove(&peer.address);
        }
        unused
    }
}

fn open_endpoint(
    socket: Arc<dyn AsyncUdpSocket>,
    server: quinn::ServerConfig,
    identity: &Identity,
) -> std::io::Result<Endpoint> {
    Endpoint::new_with_abstract_socket(tls::endpoint(identity), Some(server), socket, Arc::new(TokioRuntime))
}

#[cfg(test)]
mod tests;
