//! Requests of hosts that have no certificate yet. They connect with a protocol of their own, may send one request, and
//! are served by no other code.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Endpoint, SendStream, VarInt};
use rustls::pki_types::CertificateDer;
use tokio::sync::oneshot;
use tokio::time;

use super::hello::{DONE, Ended, presented};
use super::verifier::JOIN_ALPN;
use super::{HANDSHAKE_BOUND, Shared, lock, tls};
use crate::trust::certificate::{CertificateHash, SERVER_NAME};
use crate::wire::{RESPONSE_BYTES_MAX, Rejection};

/// Longest request in bytes.
const QUESTION_BYTES_MAX: usize = 4096;
/// Timeout for an answer. The issuer may be another host.
const ANSWER_BOUND: Duration = Duration::from_secs(8);
/// Time for the last packets of an answer to arrive.
const DELIVERY_BOUND: Duration = Duration::from_secs(2);
/// Closes the connection of a host that has to ask again later.
const BUSY: VarInt = VarInt::from_u32(2);

/// A request from a host without a certificate. Dropping `reply` closes the connection.
#[derive(Debug)]
pub struct JoinQuestion {
    /// Where it comes from.
    pub from: SocketAddr,
    /// The request, which is untrusted input.
    pub body: Vec<u8>,
    /// The channel for the response.
    pub reply: oneshot::Sender<Vec<u8>>,
}

/// Why a host did not respond to a request.
#[derive(Debug)]
pub(crate) enum Unanswered {
    /// Its certificate is from another CA.
    OtherCa,
    /// There was no answer, for this reason.
    Silent(String),
}

/// Whether the other side of a new connection has asked for this protocol.
pub(super) fn is_wanted(connection: &Connection) -> bool {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.is_some_and(|data| data.protocol.as_deref() == Some(JOIN_ALPN))
}

/// Receives a request and sends the response.
pub(super) async fn serve(shared: &Shared, connection: Connection) {
    let from = connection.remote_address();
    if !lock(&shared.open_joins).begin(from.ip()) {
        shared.counters.dropped("join");
        return connection.close(BUSY, b"busy");
    }
    let answered = answer(shared, &connection).await;
    lock(&shared.open_joins).end(from.ip());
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
    shared.joins.push(JoinQuestion { from: connection.remote_address(), body, reply });
    let answer = time::timeout(ANSWER_BOUND, answer).await.ok()?.ok()?;
    shared.counters.message("out", "join", answer.len());
    time::timeout(DELIVERY_BOUND, deliver(&mut send, &answer)).await.ok()?
}

async fn deliver(send: &mut SendStream, answer: &[u8]) -> Option<()> {
    send.write_all(answer).await.ok()?;
    send.finish().ok()?;
    send.stopped().await.ok().map(|_| ())
}

/// Asks the host at an address, if its certificate is from this CA. Returns the certificates that it presented, the
/// CA's among them, and its answer.
pub(crate) async fn ask(
    at: SocketAddr,
    ca: CertificateHash,
    question: &[u8],
) -> Result<(Vec<CertificateDer<'static>>, Vec<u8>), Unanswered> {
    let silent = |error: &dyn std::fmt::Display| Unanswered::Silent(error.to_string());
    let any = match at {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let endpoint = Endpoint::client(any).map_err(|error| silent(&error))?;
    let config = tls::joining(ca).map_err(|error| silent(&error))?;
    let connecting = endpoint.connect_with(config, at, SERVER_NAME).map_err(|error| silent(&error))?;
    let connected = time::timeout(HANDSHAKE_BOUND, connecting).await.map_err(|error| silent(&error))?;
    let connection = connected.map_err(|error| match Ended::from_connection(error) {
        Ended::ByUs(Rejection::Tls(_)) => Unanswered::OtherCa,
        ended => silent(&ended),
    })?;
    let asking = async {
        let (mut send, mut recv) = connection.open_bi().await.map_err(Ended::from_connection)?;
        send.write_all(question).await?;
        // Fails if the connection is gone, which the read reports.
        _ = send.finish();
        Ok::<_, Ended>(recv.read_to_end(RESPONSE_BYTES_MAX).await?)
    };
    // Wait longer than the other side's timeout, so that its answer or close can still arrive.
    let answer = time::timeout(ANSWER_BOUND + DELIVERY_BOUND, asking).await;
    let answer = answer.map_err(|error| silent(&error))?.map_err(|error| silent(&error))?;
    connection.close(DONE, b"");
    // Notifies the other side immediately.
    _ = time::timeout(DELIVERY_BOUND, endpoint.wait_idle()).await;
    Ok((presented(&connection).unwrap_or_default(), answer))
}
