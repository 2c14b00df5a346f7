//! The transport between agents: QUIC (RFC 9000) with mutual TLS 1.3.
//!
//! A connection serves both directions, no matter which side opened it. The first stream in each direction is a hello.
//! After that, each message has a unidirectional stream whose first byte is its kind, and each request has a
//! bidirectional stream.

mod admission;
mod distrust;
mod hello;
pub mod join;
mod peer;
mod serve;
mod socket;
mod tls;
mod verifier;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use futures::FutureExt as _;
use quinn::{ConnectionError, Endpoint, TokioRuntime};
use tokio::task::JoinSet;
use tokio::time;

use super::counters::Counters;

use super::queue::Queue;
use super::spread;
use super::wire::{
    Envelope, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX, ReceivedEnvelope, ReceivedFrame,
    Rejection, Request, RequestError, Wire,
};
use crate::trust::TrustStore;
use crate::trust::certificate::SERVER_NAME;
use crate::trust::identity::Identity;
use admission::OpenJoins;
use hello::{DONE, Ended, Hello, REFUSED};
use join::{JoinListener, JoinQuestion};
use peer::{ConnectionState, Established, HostConnection};
use serve::Callers;
use socket::Socket;

/// Timeout for the handshake and the hello, which take a few round trips.
const HANDSHAKE_BOUND: Duration = Duration::from_secs(3);
/// Capacity of the queue of received envelopes.
const ENVELOPES_WAITING_MAX: usize = 256;
/// Capacity of the queue of received frames. 256 frames take at most 10 MB.
const FRAMES_WAITING_MAX: usize = 256;
const QUESTIONS_WAITING_MAX: usize = 256;
/// Delay before a second connection to the same address is closed. It lets messages in flight arrive.
const DUPLICATE_PAUSE: Duration = Duration::from_secs(2);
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
    peers: Mutex<BTreeMap<SocketAddr, Arc<HostConnection>>>,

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
        let bind = |error| QuicError::Bind { address: listen, error };
        let (server, client) = (tls::server(identity)?, tls::client(identity)?);

        let socket = Arc::new(Socket::bind(listen).map_err(bind)?);
        let (config, runtime) = (tls::endpoint(identity), Arc::new(TokioRuntime));
        let mut endpoint =
            Endpoint::new_with_abstract_socket(config, Some(server), socket, runtime).map_err(bind)?;
        endpoint.set_default_client_config(client);
        let mut own = Hello {
            region: identity.region.clone(),
            host: identity.host.clone(),
            advertise,
            incarnation: rand::random(),
            trust: identity.trust.current().fingerprint(),
        };
        if advertise.port() == 0 {
            own.advertise.set_port(endpoint.local_addr().map_err(bind)?.port());
        }
        let shared = Arc::new(Shared {
            own,
            endpoint,
            peers: Mutex::default(),

            envelopes: Queue::new(ENVELOPES_WAITING_MAX),
            frames: Queue::patient(FRAMES_WAITING_MAX),

            questions: Queue::new(QUESTIONS_WAITING_MAX),
            joins: Queue::new(QUESTIONS_WAITING_MAX),
            open_joins: Mutex::default(),
            trust: identity.trust.clone(),
            counters: Arc::default(),
            tasks: Mutex::default(),
        });

        shared.spawn(serve::accept(shared.clone(), shared.endpoint.clone(), Callers::All));
        Ok(Self { shared })
    }
}

impl Drop for Quic {
    fn drop(&mut self) {
        self.shared.endpoint.close(DONE, b"dropped");
        // The tasks keep the shared state alive, so they must be aborted explicitly.
        lock(&self.shared.tasks).abort_all();
    }
}

#[async_trait]
impl Wire for Quic {
    fn advertise(&self) -> SocketAddr {
        self.shared.own.advertise
    }

    fn send(&self, to: SocketAddr, envelope: Envelope) {
        match envelope {
            Envelope::Bytes(bytes) => {
                self.shared.counters.message("out", "envelope", bytes.len());
                if self.shared.peer(to).envelopes.push(bytes).is_some() {
                    self.shared.counters.dropped("envelope");
                }
            }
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

    async fn recv_request(&self) -> Option<Request> {
        self.shared.questions.pop().await
    }

    async fn close(&self) {
        time::sleep(FLUSH_PAUSE).await;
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
    /// The next request from a host without a certificate; `None` once closed.
    pub async fn recv_join(&self) -> Option<JoinQuestion> {
        self.shared.joins.pop().await
    }

    /// Receives such requests at a further address too.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn listen_for_joins(
        &self,
        address: SocketAddr,
        identity: &Identity,
    ) -> std::io::Result<JoinListener> {
        let listener = JoinListener::bind(address, identity)?;
        self.shared.spawn(serve::accept(self.shared.clone(), listener.0.clone(), Callers::JoiningHosts));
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
        let mut tasks = lock(&self.tasks);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Returns the entry for an address, creating it and starting its task if necessary.
    fn peer(self: &Arc<Self>, address: SocketAddr) -> Arc<HostConnection> {
        let mut new = None;
        let peer = lock(&self.peers)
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
        let mut peers = lock(&self.peers);
        let unused = Arc::strong_count(peer) <= 2;
        if unused {
            peers.remove(&peer.address);
        }
        unused
    }

    /// Opens a connection and serves it.
    async fn dial(self: &Arc<Self>, peer: &Arc<HostConnection>) -> Result<(), Ended> {
        let dialling = async {
            let connecting = self.endpoint.connect(peer.address, SERVER_NAME).map_err(|error| {
                tracing::debug!(address = %peer.address, %error, "cannot connect");
                Ended::Silent
            })?;
            let connection = connecting.await.map_err(Ended::from_connection)?;
            let established = self.establish(connection, true).await?;
            // The dialled address, such as a seed's, may differ from the one that the other agent advertises.
            if peer.address != established.hello.advertise {
                peer.set(ConnectionState::Up(established.clone()));
            }
            Ok(established)
        };
        let outcome = time::timeout(HANDSHAKE_BOUND, dialling).await.unwrap_or(Err(Ended::Silent));
        match outcome {
            Ok(established) => self.spawn(serve::connection(self.clone(), established, Some(peer.clone()))),
            Err(ended) => {
                self.report_rejection(peer.address, &ended);
                self.note_refusal(&ended);
                return Err(ended);
            }
        }
        Ok(())
    }

    /// Exchanges hellos. If this host rejects the other one, it sends the reason.
    async fn establish(
        self: &Arc<Self>,
        connection: quinn::Connection,
        dialled: bool,
    ) -> Result<Established, Ended> {
        let outcome = match self.identify(&connection).await {
            Ok(hello) => self
                .register(Established {
                    connection: connection.clone(),
                    hello,
                    dialled,
                    opened_at: time::Instant::now(),
                })
                .await
                .map_err(Ended::ByUs),
            Err(ended) => Err(ended),
        };
        match &outcome {
            Ok(established) => self.share_statements(&established.hello),
            Err(Ended::ByUs(refusal)) => self.refuse(&connection, refusal).await,
            Err(_) => {}
        }
        outcome
    }

    /// Sends this host's statements to a host whose statements differ. That host sends its own in return.
    fn share_statements(self: &Arc<Self>, with: &Hello) {
        let trust = self.trust.current();
        if with.trust != trust.fingerprint() {
            let frame = spread::frame(&trust.statements());
            // Statements that do not fit into a frame are exchanged on request.
            if frame.len() <= FRAME_BYTES_MAX && self.peer(with.advertise).frames.push(frame).is_some() {
                self.counters.dropped("frame");
            }
        }
    }

    /// Exchanges hellos and checks the certificate of the other host.
    async fn identify(&self, connection: &quinn::Connection) -> Result<Hello, Ended> {
        let own = Hello { trust: self.trust.current().fingerprint(), ..self.own.clone() };
        let hello = hello::exchange(connection, &own).await?;
        let certificate = distrust::verify(connection, &self.trust).map_err(Ended::ByUs)?;
        hello::check(&self.own, &hello, (certificate.region, certificate.host)).map_err(Ended::ByUs)?;
        Ok(hello)
    }

    /// Closes a connection and sends the reason.
    async fn refuse(&self, connection: &quinn::Connection, refusal: &Rejection) {
        if let Rejection::Revoked(revocation) = refusal {
            distrust::send_proof(connection, &self.trust.current().proof(revocation)).await;
        }
        connection.close(REFUSED, &self.rejection_for_other(refusal));
    }

    /// Encodes a rejection for the other host. If that host is a duplicate of this one, the rejection carries this
    /// host's address.
    fn rejection_for_other(&self, refusal: &Rejection) -> Vec<u8> {
        let refusal = match refusal {
            Rejection::DuplicateHost { host, .. } if *host == self.own.host => {
                Rejection::DuplicateHost { host: host.clone(), address: self.own.advertise }
            }
            refusal => refusal.clone(),
        };
        serde_json::to_vec(&refusal).expect("a rejection is serializable")
    }

    /// Registers a connection for sending to its host, unless an existing connection is preferred. The connection must
    /// come from the address that the host advertises. Otherwise, a host could receive messages meant for another host.
    async fn register(self: &Arc<Self>, new: Established) -> Result<Established, Rejection> {
        let address = new.hello.advertise;
        if let Some(duplicate) = self.duplicate_of(&new.hello).await {
            return Err(Rejection::DuplicateHost { host: duplicate.host, address: duplicate.advertise });
        }
        let remote = new.connection.remote_address();
        if (remote.ip().to_canonical(), remote.port()) != (address.ip().to_canonical(), address.port()) {
            return Ok(new);
        }
        let peer = self.peer(address);
        let (kept, spare) = match peer.established() {
            Some(old) if self.prefers(&old, &new) => (old, Some(new.clone())),
            old => (new.clone(), old),
        };
        peer.set(ConnectionState::Up(kept));
        // Keep a spare connection that the other agent opened, unless that agent has restarted. It may be using a
        // second address of this host, such as a seed address.
        let is_unused =
            |spare: &Established| spare.dialled || spare.hello.incarnation != new.hello.incarnation;
        if let Some(spare) = spare.filter(is_unused) {
            self.spawn(async move {
                time::sleep(DUPLICATE_PAUSE).await;
                spare.connection.close(DONE, b"duplicate");
            });
        }
        Ok(new)
    }

    /// Finds another live agent with the same name at a different address. Each candidate is probed first, because it
    /// may have crashed and restarted at the new address.
    async fn duplicate_of(&self, new: &Hello) -> Option<Hello> {
        let elsewhere =
            |other: &Established| other.hello.host == new.host && other.hello.advertise != new.advertise;
        let others: Vec<Established> =
            lock(&self.peers).values().filter_map(|peer| peer.established()).filter(elsewhere).collect();
        for other in others {
            if other.answers().await {
                return Some(other.hello);
            }
            other.connection.close(DONE, b"silent");
        }
        None
    }

    /// Whether to keep `old` rather than `new`. If two agents connect to each other at once, both keep the connection
    /// opened by the agent with the lower address. Otherwise, `new` replaces a connection that the other agent has lost.
    fn prefers(&self, old: &Established, new: &Established) -> bool {
        let own_is_lower = self.own.advertise < new.hello.advertise;
        let is_simultaneous = old.hello.incarnation == new.hello.incarnation
            && new.opened_at < old.opened_at + 2 * HANDSHAKE_BOUND;
        is_simultaneous && old.dialled != new.dialled && old.dialled == own_is_lower
    }

    /// Remembers that an authenticated host has refused this host's name.
    fn note_refusal(&self, ended: &Ended) {
        if let Ended::ByPeer(Rejection::Name(why)) = ended {
            self.counters.set_name_refused(why);
        }
    }

    /// Counts a rejection, and logs it unless it was logged recently.
    fn report_rejection(&self, address: SocketAddr, ended: &Ended) {
        let Some(refusal) = ended.refusal() else { return };
        let reason = refusal.reason();
        self.counters.rejected(reason);
        if self.counters.may_log(&address, reason) {
            tracing::warn!(own_host = %self.own.host, %address, reason, "gossip connection {ended}");
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
