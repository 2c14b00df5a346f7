//! Requests from hosts that have no certificate yet. Such a host connects with a separate ALPN protocol and may send
//! one request. Only this module handles these connections.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Endpoint, SendStream, VarInt};
use rustls::pki_types::CertificateDer;
use tokio::sync::oneshot;
use tokio::time;

use super::hello::{DONE, Ended, presented};
use super::verifier::{JOIN_ALPN, Trusted};
use super::{HANDSHAKE_BOUND, Shared, tcp, tls};
use crate::transport::wire::{RESPONSE_BYTES_MAX, Rejection};
use crate::trust::certificate::CertificateHash;

/// Longest request in bytes.
const QUESTION_BYTES_MAX: usize = 4096;
/// Timeout for an answer, including the time to relay the request to an issuer on another host.
const ANSWER_BOUND: Duration = Duration::from_secs(8);
/// Time for the last packets of an answer to arrive.
const DELIVERY_BOUND: Duration = Duration::from_secs(2);
/// Application error code that tells a joining host to retry later.
const BUSY: VarInt = VarInt::from_u32(2);

/// A request from a host without a certificate. Dropping `reply` closes the connection.
#[derive(Debug)]
pub struct JoinQuestion {
    /// The sender's address.
    pub from: SocketAddr,
    /// The local address that the request was sent to, if the kernel tells it.
    pub to: Option<IpAddr>,
    /// The request, which is untrusted input.
    pub body: Vec<u8>,
    /// The channel for the response.
    pub reply: oneshot::Sender<Vec<u8>>,
}

/// A further address at which this host receives join requests and links, until the value is dropped.
#[derive(Debug)]
pub struct JoinListener(pub(super) Endpoint);

impl Drop for JoinListener {
    fn drop(&mut self) {
        self.0.close(DONE, b"");
    }
}

/// Why a host did not respond to a request.
#[derive(Debug)]
pub(crate) enum Unanswered {
    /// Its certificate is from another CA.
    OtherCa,
    /// There was no answer, for this reason.
    Silent(String),
}

/// Whether a new connection negotiated the join protocol.
pub(super) fn is_wanted(connection: &Connection) -> bool {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.is_some_and(|data| data.protocol.as_deref() == Some(JOIN_ALPN))
}

/// Receives a request and sends the response.
pub(super) async fn serve(shared: &Shared, connection: Connection) {
    let from = connection.remote_address();
    if !shared.open_joins.lock().begin(from.ip()) {
        shared.counters.dropped("join");
        return connection.close(BUSY, b"busy");
    }
    let answered = answer(shared, &connection).await;
    shared.open_joins.lock().end(from.ip());
    if answered.is_none() {
        shared.counters.dropped("join");
    }
    connection.close(DONE, b"");
}

async fn answer(shared: &Shared, connection: &Connection) -> Option<()> {
    let receiving = async {
        let (send, mut recv) = connection.accept_bi().await.ok()?;
        Some((send, recv.read_to_end(QUESTION_BYTES_MAX).await.ok()?))
    };
    let (mut send, body) = time::timeout(HANDSHAKE_BOUND, receiving).await.ok()??;
    shared.counters.message("in", "join", body.len());
    let (reply, answer) = oneshot::channel();
    let to = connection.local_ip().map(|address| address.to_canonical());
    shared.joins.push(JoinQuestion { from: connection.remote_address(), to, body, reply });
    let answer = time::timeout(ANSWER_BOUND, answer).await.ok()?.ok()?;
    shared.counters.message("out", "join", answer.len());
    time::timeout(DELIVERY_BOUND, deliver(&mut send, &answer)).await.ok()?
}

async fn deliver(send: &mut SendStream, answer: &[u8]) -> Option<()> {
    send.write_all(answer).await.ok()?;
    send.finish().ok()?;
    send.stopped().await.ok().map(|_| ())
}

/// Waits until a host dials a link to this port, and returns the source of its packets. Nothing proves who has sent them.
///
/// # Errors
/// The port cannot be bound.
pub async fn wait_for_caller(port: u16) -> io::Result<SocketAddr> {
    // The first address takes both families, and the second is for a kernel without IPv6.
    let any = [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), (Ipv4Addr::UNSPECIFIED, port).into()];
    let (socket, mut packet) = (tokio::net::UdpSocket::bind(&any[..]).await?, [0; 64]);
    loop {
        let (_, from) = socket.recv_from(&mut packet).await?;
        // The connection id follows the flags, the version and its own length (RFC 9000, section 17.2).
        if packet[6..].starts_with(tls::LINK_MARK) {
            return Ok(SocketAddr::new(from.ip().to_canonical(), from.port()));
        }
    }
}

/// Sends a join request from an address to another, perhaps by way of a TCP port, provided that the certificate there
/// chains to `ca`. Returns the certificates that the host presented, including the CA's, and its response.
pub(crate) async fn ask(
    route: (SocketAddr, SocketAddr, Option<u16>),
    ca: CertificateHash,
    question: &[u8],
) -> Result<(Vec<CertificateDer<'static>>, Vec<u8>), Unanswered> {
    let silent = |error: &dyn std::fmt::Display| Unanswered::Silent(error.to_string());
    let config = tls::joining(ca).map_err(|error| silent(&error))?;
    let (endpoint, connecting) =
        tcp::dial_alone(route, Trusted::Ca(ca), config).await.map_err(|error| silent(&error))?;
    let connected = time::timeout(HANDSHAKE_BOUND, connecting).await.map_err(|error| silent(&error))?;
    let connection = connected.map_err(|error| match Ended::from_connection(error) {
        Ended::ByUs(Rejection::Tls(_)) => Unanswered::OtherCa,
        ended => silent(&ended),
    })?;
    let asking = async {
        let (mut send, mut recv) = connection.open_bi().await.map_err(Ended::from_connection)?;
        send.write_all(question).await?;
        // Ignore the result: if the connection is gone, the read below reports the error.
        _ = send.finish();
        Ok::<_, Ended>(recv.read_to_end(RESPONSE_BYTES_MAX).await?)
    };
    // Wait longer than the other side's timeout, so that its answer or close can still arrive.
    let answer = time::timeout(ANSWER_BOUND + DELIVERY_BOUND, asking).await;
    let answer = answer.map_err(|error| silent(&error))?.map_err(|error| silent(&error))?;
    connection.close(DONE, b"");
    // Wait for the close to be sent, so that the other side need not time out.
    _ = time::timeout(DELIVERY_BOUND, endpoint.wait_idle()).await;
    Ok((presented(&connection).unwrap_or_default(), answer))
}
