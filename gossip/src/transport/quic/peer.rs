//! The connection to one address, and its outgoing queues.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, SendStream};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{self, Instant};

use super::Shared;
use super::hello::{DONE, Ended, Hello};
use crate::transport::counters::Counters;
use crate::transport::queue::Queue;
use crate::transport::wire::{Rejection, RequestError};

/// Capacity of the outgoing envelope queue. A full queue drops the oldest envelope.
const ENVELOPES_WAITING_MAX: usize = 16;
/// Capacity of the outgoing frame queue. A full queue drops the newest frame.
const FRAMES_WAITING_MAX: usize = 64;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Timeout for writing one message. When it expires, the connection is closed.
pub(super) const WRITE_BOUND: Duration = Duration::from_secs(5);
/// How long a message may stay unacknowledged before its connection is closed. QUIC doubles the pause between
/// retransmissions, so after a long outage a new connection recovers sooner than the old one.
pub(super) const ACKNOWLEDGEMENT_BOUND: Duration = Duration::from_secs(30);
/// How long a probe waits for an acknowledgement. It allows for some lost packets.
const PROBE_BOUND: Duration = Duration::from_secs(1);
/// How long an address without a connection is kept.
const UNUSED_BOUND: Duration = Duration::from_secs(60);

/// An open connection on which both sides have exchanged `Hello` messages.
#[derive(Debug, Clone)]
pub(super) struct Established {
    pub(super) connection: Connection,
    pub(super) hello: Hello,
    /// Whether this agent opened it.
    pub(super) dialled: bool,
    pub(super) opened_at: Instant,
}

impl Established {
    pub(super) fn is_alive(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Waits until the other agent has acknowledged a finished stream, and returns whether it has. Closes the
    /// connection if that takes too long.
    pub(super) fn acknowledged(&self, stream: &SendStream) -> impl Future<Output = bool> + use<> {
        let (connection, stopped) = (self.connection.clone(), stream.stopped());
        async move {
            let outcome = time::timeout(ACKNOWLEDGEMENT_BOUND, stopped).await;
            outcome.inspect_err(|_| connection.close(DONE, b"silent")).is_ok_and(|stopped| stopped.is_ok())
        }
    }

    /// Probes whether the other agent is still running. An open connection does not prove this, because a crashed
    /// agent's connection stays open until a timeout.
    pub(super) async fn answers(&self) -> bool {
        let asking = async {
            let mut stream = self.connection.open_uni().await.ok()?;
            stream.finish().ok()?;
            // Wait for the other agent to acknowledge or stop the stream. Either response shows that it is running.
            stream.stopped().await.ok()
        };
        time::timeout(PROBE_BOUND, asking).await.is_ok_and(|answer| answer.is_some())
    }
}

#[derive(Debug, Default)]
pub(super) enum ConnectionState {
    #[default]
    Down,
    Up(Established),
    /// The last attempt was rejected.
    Refused(Rejection),
}

/// The kind of a unidirectional stream, sent as its first byte. Applies to all streams that follow the hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    Envelope = 1,
    Frame = 2,
    ShortDigest = 3,
}

impl Kind {
    const ALL: [Kind; 3] = [Kind::Envelope, Kind::Frame, Kind::ShortDigest];

    pub(super) fn of(byte: u8) -> Option<Self> {
        Kind::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// The metric's label.
    pub(super) fn label(self) -> &'static str {
        match self {
            Kind::Envelope | Kind::ShortDigest => "envelope",
            Kind::Frame => "frame",
        }
    }
}

#[derive(Debug)]
struct OutgoingMessage {
    kind: Kind,
    body: Bytes,
}

/// One address, its connection and its queues. A task opens the connection when it is needed.
#[derive(Debug)]
pub(super) struct HostConnection {
    pub(super) address: SocketAddr,
    envelopes: Queue<Bytes>,
    short_digests: Queue<Bytes>,
    pub(super) frames: Queue<Bytes>,
    link: watch::Sender<ConnectionState>,
    wanted: Notify,
}

impl HostConnection {
    pub(super) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            envelopes: Queue::new(ENVELOPES_WAITING_MAX),
            short_digests: Queue::new(ENVELOPES_WAITING_MAX),
            frames: Queue::patient(FRAMES_WAITING_MAX),
            link: watch::Sender::default(),
            wanted: Notify::new(),
        }
    }

    /// The next message to send. Frames have priority, because they carry record changes.
    async fn next(&self) -> Option<OutgoingMessage> {
        tokio::select! {
            biased;
            frame = self.frames.pop() => frame.map(|body| OutgoingMessage { kind: Kind::Frame, body }),
            envelope = self.envelopes.pop() => envelope.map(|body| OutgoingMessage { kind: Kind::Envelope, body }),
            digest = self.short_digests.pop() => digest.map(|body| OutgoingMessage { kind: Kind::ShortDigest, body }),
        }
    }

    pub(super) fn queue(&self, kind: Kind) -> &Queue<Bytes> {
        match kind {
            Kind::Envelope => &self.envelopes,
            Kind::Frame => &self.frames,
            Kind::ShortDigest => &self.short_digests,
        }
    }

    /// Drops the queued messages, which would be outdated by the time the host is back.
    fn clear(&self, counters: &Counters) {
        for kind in Kind::ALL {
            for _ in 0..self.queue(kind).clear() {
                counters.dropped(kind.label());
            }
        }
    }

    pub(super) fn set(&self, link: ConnectionState) {
        self.link.send_replace(link);
    }

    /// Records a failed connection attempt, unless the other host has connected in the meantime.
    fn fail(&self, refusal: Option<Rejection>) {
        self.link.send_if_modified(|link| {
            let is_up = matches!(link, ConnectionState::Up(established) if established.is_alive());
            if !is_up {
                *link = refusal.map_or(ConnectionState::Down, ConnectionState::Refused);
            }
            !is_up
        });
    }

    /// Records that a connection has ended, unless another connection has already replaced it.
    pub(super) fn unset(&self, ended: &Established, link: impl FnOnce() -> ConnectionState) {
        self.link.send_if_modified(|current| {
            let is_current =
                matches!(current, ConnectionState::Up(up) if up.connection.stable_id() == ended.connection.stable_id());
            if is_current {
                *current = link();
            }
            is_current
        });
    }

    /// The open connection, if there is one.
    pub(super) fn established(&self) -> Option<Established> {
        match &*self.link.borrow() {
            ConnectionState::Up(established) if established.is_alive() => Some(established.clone()),
            _ => None,
        }
    }

    /// Waits for a connection and requests one if there is none.
    pub(super) async fn connected(&self) -> Result<Established, RequestError> {
        // An earlier rejection does not count for this attempt.
        let mut link = self.link.subscribe();
        if let Some(established) = self.established() {
            return Ok(established);
        }
        self.wanted.notify_one();
        loop {
            // Cannot fail: `self` owns the channel's sender.
            _ = link.changed().await;
            match &*link.borrow_and_update() {
                ConnectionState::Up(established) if established.is_alive() => return Ok(established.clone()),
                ConnectionState::Refused(refusal) => return Err(refusal.clone().into()),
                _ => {}
            }
        }
    }

    /// Waits until the other host has connected.
    async fn up(&self) {
        let up = |link: &ConnectionState| matches!(link, ConnectionState::Up(established) if established.is_alive());
        // Cannot fail: `self` owns the channel's sender.
        _ = self.link.subscribe().wait_for(up).await;
    }

    fn is_certificate_refused(&self) -> bool {
        matches!(*self.link.borrow(), ConnectionState::Refused(Rejection::Tls(_)))
    }

    fn is_waited_for(&self) -> bool {
        self.link.receiver_count() > 0
    }
}

/// Sends the queued messages, opening a connection first if necessary. Exits once the address is disconnected and
/// unused.
pub(super) async fn serve(shared: Arc<Shared>, peer: Arc<HostConnection>) {
    let mut backoff = BACKOFF_MIN;
    let mut was_connected = false;
    loop {
        let message = tokio::select! {
            message = peer.next() => match message {
                Some(message) => Some(message),
                None => return,
            },
            () = peer.wanted.notified() => None,
            () = time::sleep(UNUSED_BOUND) => {
                if peer.established().is_none() && shared.forget(&peer) {
                    return;
                }
                continue;
            }
        };

        // An expired certificate is refused only after the hellos, when the connection already counts as open.
        if std::mem::take(&mut was_connected) && peer.is_certificate_refused() {
            backoff = BACKOFF_MAX;
        } else if let Some(established) = connect(&shared, &peer).await {
            was_connected = true;
            backoff = BACKOFF_MIN;
            if let Some(message) = message {
                write(&shared, &peer, &established, message).await;
            }
            continue;
        }
        if let Some(message) = message {
            shared.counters.dropped(message.kind.label());
        }
        peer.clear(&shared.counters);
        tokio::select! {
            () = time::sleep(backoff) => backoff = (2 * backoff).min(BACKOFF_MAX),
            () = peer.up() => {}
        }
        if peer.is_waited_for() {
            peer.wanted.notify_one();
        }
    }
}

/// Returns the open connection. If there is none, dials the host and uses whichever side's connection opens first.
///
/// A handshake that has begun is always finished. If two agents connected to each other at once and each gave up its
/// own attempt, no connection would be left.
async fn connect(shared: &Arc<Shared>, peer: &Arc<HostConnection>) -> Option<Established> {
    if let Some(established) = peer.established() {
        return Some(established);
    }
    let (done, dialled) = oneshot::channel();
    let (dialling, callee) = (shared.clone(), peer.clone());
    shared.spawn(async move {
        if let Err(ended) = dialling.dial(&callee).await {
            tracing::debug!(address = %callee.address, %ended, "no connection");
            callee.fail(ended.refusal().cloned());
        }
        // Fails if the caller stopped waiting because the other host connected first.
        _ = done.send(());
    });
    tokio::select! {
        _ = dialled => {}
        () = peer.up() => {}
    }
    peer.established()
}

/// Writes a message, and starts a task that waits for its acknowledgement.
async fn write(
    shared: &Shared,
    peer: &Arc<HostConnection>,
    established: &Established,
    message: OutgoingMessage,
) {
    let OutgoingMessage { kind, body } = message;
    let writing = async {
        let mut stream = established.connection.open_uni().await.map_err(Ended::from_connection)?;
        stream.write_all(&[kind as u8]).await?;
        stream.write_chunk(body.clone()).await?;
        // Fails if the connection is closed, in which case there is no acknowledgement.
        _ = stream.finish();
        Ok::<_, Ended>(established.acknowledged(&stream))
    };
    let written = time::timeout(WRITE_BOUND, writing).await;
    if written.is_err() {
        // A blocked write sends no packets, so nothing else would detect that the other agent is gone.
        established.connection.close(DONE, b"silent");
    }
    let (peer, counters, connection) =
        (peer.clone(), shared.counters.clone(), established.connection.clone());
    shared.spawn(async move {
        if let Ok(Ok(acknowledged)) = written
            && acknowledged.await
        {
            return;
        }
        // A reset means that the other agent has lost the connection, usually in a restart. Send the message again on a
        // new one. Pause first, in case that agent resets every connection.
        if connection.close_reason() == Some(ConnectionError::Reset) {
            time::sleep(BACKOFF_MIN).await;
            if peer.queue(kind).push(body).is_none() {
                return;
            }
        }
        counters.dropped(kind.label());
    });
}
