//! The transport between agents. It carries one-way messages (envelopes and frames) and requests with responses.
//!
//! [`quic`](crate::transport::quic) is the real transport. `testing::MemoryNetwork` simulates it for tests. Both pass the
//! contract tests in `tests/wire.rs`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::counters::Counters;
use crate::id::HostId;
use crate::trust::limit::Limit;
use crate::trust::statement::Revocation;

/// Longest envelope or request in bytes.
pub const MESSAGE_BYTES_MAX: usize = 128 * 1024;
/// Longest frame in bytes.
pub const FRAME_BYTES_MAX: usize = 40_000;
/// Longest response in bytes. It must be large enough for a snapshot page, even if the last host on that page has the
/// maximum number of records.
pub const RESPONSE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How many requests to one host are open at a time; the others wait. quinn allocates state for this many streams of each
/// kind on every connection.
pub(crate) const STREAMS_MAX: u32 = 48;

/// One message of a gossip round, opaque to the transport.
#[derive(Debug)]
pub enum Envelope {
    /// The encoded message.
    Bytes(Bytes),
    /// A short digest. An agent before 0.10.0 drops it.
    Short(Bytes),
    /// The message itself and its encoded length, on a wire that [is simulated](Wire::is_simulated).
    #[cfg(feature = "testing")]
    Value(Box<dyn std::any::Any + Send + Sync>, usize),
}

/// A received envelope.
#[derive(Debug)]
pub struct ReceivedEnvelope {
    /// The sender's *advertised* address, which replies go to.
    pub from: SocketAddr,
    /// The host in the sender's certificate.
    pub host: HostId,
    /// The message.
    pub envelope: Envelope,
}

/// A received frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedFrame {
    /// The sender's advertised address.
    pub from: SocketAddr,
    /// The host in the sender's certificate.
    pub host: HostId,
    /// The frame, opaque to the transport.
    pub frame: Bytes,
}

/// A received request. Dropping `reply` reports that there is no response.
#[derive(Debug)]
pub struct Request {
    /// The host in the sender's certificate.
    pub from: HostId,
    /// The limit in that certificate.
    pub limit: Limit,
    /// The sender's advertised address.
    pub address: SocketAddr,
    /// The request.
    pub body: Vec<u8>,
    /// The channel for the response.
    pub reply: oneshot::Sender<Vec<u8>>,
}

/// Why a connection was rejected. Both sides get the same reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Rejection {
    /// The certificate is from another CA, unsigned, expired, or missing.
    #[error("TLS: {0}; both hosts need currently valid certificates from the same region CA")]
    Tls(String),
    /// The other agent belongs to another region.
    #[error("region: {0}")]
    Region(String),
    /// The certificate does not match the host name that the agent claims.
    #[error("name: {0}")]
    Name(String),
    /// Another live agent has the same host name.
    #[error(
        "duplicate host: {host} is live at {address}; stop one of the two agents, or give it a name and certificate of its own"
    )]
    DuplicateHost {
        /// The name in use.
        host: HostId,
        /// The other agent's gossip address.
        address: SocketAddr,
    },
    /// The key of the host or of its issuer was revoked.
    #[error("revoked: the region no longer trusts the key of {}", .0.host)]
    Revoked(Revocation),
    /// The other side does not speak this protocol.
    #[error("protocol: {0}")]
    Protocol(String),
}

impl Rejection {
    /// The metric's label.
    pub fn reason(&self) -> &'static str {
        match self {
            Rejection::Tls(_) => "tls",
            Rejection::Region(_) => "region",
            Rejection::Name(_) => "name",
            Rejection::DuplicateHost { .. } => "duplicate",
            Rejection::Revoked(_) => "revoked",
            Rejection::Protocol(_) => "protocol",
        }
    }
}

/// Why a request has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The view has no such host.
    #[error("host {0} is not known in this region")]
    UnknownHost(HostId),
    /// No response in time, including the time to connect.
    #[error("no response in time")]
    Timeout,
    /// The other host received the request and did not respond, or the connection broke.
    #[error("no response: {0}")]
    NoResponse(String),
    /// One side rejected the connection.
    #[error("connection rejected: {0}")]
    Rejected(#[from] Rejection),
    /// The request is longer than [`MESSAGE_BYTES_MAX`].
    #[error("the request is {0} bytes; the limit is {MESSAGE_BYTES_MAX}")]
    TooLong(usize),
}

/// Sends messages to other agents and receives theirs.
///
/// `send` and `push` never wait, because that would stall gossip. `recv`, `recv_frame` and
/// `recv_request` are cancel-safe and have one reader each. Messages may arrive in any order.
#[async_trait]
pub trait Wire: Send + Sync + 'static {
    /// The address that other hosts send to.
    fn advertise(&self) -> SocketAddr;

    /// Queues an envelope. If the queue is full, drops the oldest envelope and counts the drop. An unreachable host is
    /// not an error.
    fn send(&self, to: SocketAddr, envelope: Envelope);

    /// Whether the wire runs in virtual time. Decoding an envelope needs a real socket, so it carries values.
    #[cfg(feature = "testing")]
    fn is_simulated(&self) -> bool {
        false
    }

    /// The next envelope; `None` once closed.
    async fn recv(&self) -> Option<ReceivedEnvelope>;

    /// Queues a frame of up to [`FRAME_BYTES_MAX`]. If the queue is full, drops the new frame and counts the drop. An
    /// unreachable host is not an error.
    fn push(&self, to: SocketAddr, frame: Bytes);

    /// The next frame; `None` once closed.
    async fn recv_frame(&self) -> Option<ReceivedFrame>;

    /// Sends a request and waits for the response of up to [`RESPONSE_BYTES_MAX`]. The caller sets the timeout.
    async fn request(&self, to: SocketAddr, body: Vec<u8>) -> Result<Vec<u8>, RequestError>;

    /// What to add to a timeout, because the host at this address is far away.
    fn allowance(&self, _to: SocketAddr) -> Duration {
        Duration::ZERO
    }

    /// The next request; `None` once closed.
    async fn recv_request(&self) -> Option<Request>;

    /// Closes all connections, so that the other hosts need not wait for a timeout.
    async fn close(&self);

    /// The transport's counters.
    fn counters(&self) -> Arc<Counters>;
}

#[async_trait]
impl<W: Wire + ?Sized> Wire for Arc<W> {
    fn advertise(&self) -> SocketAddr {
        (**self).advertise()
    }

    fn send(&self, to: SocketAddr, envelope: Envelope) {
        (**self).send(to, envelope);
    }

    #[cfg(feature = "testing")]
    fn is_simulated(&self) -> bool {
        (**self).is_simulated()
    }

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        (**self).recv().await
    }

    fn push(&self, to: SocketAddr, frame: Bytes) {
        (**self).push(to, frame);
    }

    async fn recv_frame(&self) -> Option<ReceivedFrame> {
        (**self).recv_frame().await
    }

    async fn request(&self, to: SocketAddr, body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        (**self).request(to, body).await
    }

    fn allowance(&self, to: SocketAddr) -> Duration {
        (**self).allowance(to)
    }

    async fn recv_request(&self) -> Option<Request> {
        (**self).recv_request().await
    }

    async fn close(&self) {
        (**self).close().await;
    }

    fn counters(&self) -> Arc<Counters> {
        (**self).counters()
    }
}
