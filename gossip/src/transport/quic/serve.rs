//! Serves an endpoint: accepts connections, reads messages and answers requests.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream, VarInt};
use tokio::sync::oneshot;
use tokio::time::{self, Instant};

use super::admission::{AdmissionDecision, OpenHandshakes};
use super::hello::Ended;
use super::peer::{ConnectionState, Established, HostConnection, Kind};
use super::{HANDSHAKE_BOUND, Shared, distrust, join, lock};

use crate::transport::wire::{
    Envelope, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, ReceivedEnvelope, ReceivedFrame, Request,
};

/// The first byte of a bidirectional stream: a request follows.
pub(super) const REQUEST: u8 = 1;

/// Timeout for receiving a stream.
const READ_BOUND: Duration = Duration::from_secs(10);
/// Timeout for a response from this host.
const ANSWER_BOUND: Duration = Duration::from_secs(10);
/// Error code for resetting the stream of a request that gets no response.
const NO_ANSWER: VarInt = VarInt::from_u32(1);

/// Who may connect to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Callers {
    All,
    JoiningHosts,
}

/// Accepts connections for as long as the endpoint is open.
pub(super) async fn accept(shared: Arc<Shared>, endpoint: Endpoint, callers: Callers) {
    let admission = Arc::new(Mutex::new(OpenHandshakes::default()));
    while let Some(incoming) = endpoint.accept().await {
        let (from, proved) = (incoming.remote_address(), incoming.remote_address_validated());
        let known = lock(&shared.peers).contains_key(&from);
        let decision = lock(&admission).decide(from, proved, known, Instant::now());
        match decision {
            AdmissionDecision::Accept(ticket) => {
                shared.counters.handshake("begun");
                let (serving, admission) = (shared.clone(), admission.clone());
                let succeeded = move || lock(&admission).succeeded(ticket);
                shared.spawn(admit(serving, incoming, callers, succeeded));
            }
            AdmissionDecision::Retry => {
                shared.counters.handshake("retried");
                // `retry` fails only if the client's address has already been validated.
                _ = incoming.retry();
            }
            AdmissionDecision::Ignore => {
                shared.counters.handshake("ignored");
                if shared.counters.may_log(&from.ip(), "flood") {
                    tracing::warn!(from = %from.ip(), "too many failing gossip connections; ignoring some");
                }
                incoming.ignore();
            }
        }
    }
}

/// The other side of a new connection.
enum Admitted {
    Host(Established),
    /// A host that has no certificate yet.
    Joining(Connection),
}

async fn admit(shared: Arc<Shared>, incoming: Incoming, callers: Callers, succeeded: impl FnOnce()) {
    let address = incoming.remote_address();
    let admitting = async {
        let connection =
            incoming.accept().map_err(Ended::from_connection)?.await.map_err(Ended::from_connection)?;
        if join::is_wanted(&connection) {
            return Ok(Admitted::Joining(connection));
        }
        if callers == Callers::JoiningHosts {
            return Err(Ended::Silent);
        }
        shared.establish(connection, false).await.map(Admitted::Host)
    };
    match time::timeout(HANDSHAKE_BOUND, admitting).await.unwrap_or(Err(Ended::Silent)) {
        Ok(Admitted::Host(established)) => {
            succeeded();
            connection(shared, established, None).await;
        }
        // Do not call `succeeded`: the client is not authenticated, so its handshake keeps its admission slot, just as
        // a failed handshake does.
        Ok(Admitted::Joining(connection)) => join::serve(&shared, connection).await,
        Err(ended) => shared.report_rejection(address, &ended),
    }
}

/// Serves a connection until it ends. `alias` is the address that was dialled.
pub(super) async fn connection(
    shared: Arc<Shared>,
    established: Established,
    alias: Option<Arc<HostConnection>>,
) {
    let mut streams: FuturesUnordered<BoxFuture<'_, ()>> = FuturesUnordered::new();
    let mut distrusted = pin!(distrust::distrusted(&established.connection, &shared.trust));
    let ended = loop {
        tokio::select! {
            stream = established.connection.accept_uni() => match stream {
                Ok(stream) => streams.push(Box::pin(read_message(&shared, &established, stream))),
                Err(error) => break Ended::from_connection(error),
            },
            stream = established.connection.accept_bi() => match stream {
                Ok((send, recv)) => streams.push(Box::pin(answer(&shared, &established, send, recv))),
                Err(error) => break Ended::from_connection(error),
            },
            refusal = &mut distrusted => break Ended::ByUs(refusal),
            Some(()) = streams.next() => {}
        }
    };
    shared.report_rejection(established.hello.advertise, &ended);
    shared.note_refusal(&ended);
    for peer in alias.into_iter().chain([shared.peer(established.hello.advertise)]) {
        peer.unset(&established, || {
            ended.refusal().map_or(ConnectionState::Down, |refusal| ConnectionState::Refused(refusal.clone()))
        });
    }
    if let Ended::ByUs(refusal) = &ended {
        shared.refuse(&established.connection, refusal).await;
    }
}

async fn read_message(shared: &Shared, established: &Established, mut stream: RecvStream) {
    let read = time::timeout(READ_BOUND, stream.read_to_end(MESSAGE_BYTES_MAX + 1)).await;
    let Ok(Ok(message)) = read else { return shared.counters.dropped("unknown") };
    if message.is_empty() {
        // An empty stream is a probe. QUIC has acknowledged it.
        return;
    }
    let Some(kind) = message.first().copied().and_then(Kind::of) else {
        return shared.counters.dropped("unknown");
    };
    let (from, host) = (established.hello.advertise, established.hello.host.clone());
    let bytes = Bytes::from(message).slice(1..);
    let dropped = match kind {
        Kind::Frame if bytes.len() > FRAME_BYTES_MAX => true,
        Kind::Envelope => {
            shared.counters.message("in", kind.label(), bytes.len());
            let envelope = ReceivedEnvelope { from, host: host.clone(), envelope: Envelope::Bytes(bytes) };
            shared.envelopes.push_fairly(envelope, |other| other.host == host).is_some()
        }
        Kind::Frame => {
            shared.counters.message("in", kind.label(), bytes.len());
            let frame = ReceivedFrame { from, host: host.clone(), frame: bytes };
            shared.frames.push_fairly(frame, |other| other.host == host).is_some()
        }
    };
    if dropped {
        shared.counters.dropped(kind.label());
    }
}

async fn answer(shared: &Shared, established: &Established, mut send: SendStream, mut recv: RecvStream) {
    let read = time::timeout(READ_BOUND, recv.read_to_end(MESSAGE_BYTES_MAX + 1)).await;
    let Ok(Ok(mut body)) = read else { return shared.counters.dropped("request") };
    let answer = if body.first() == Some(&REQUEST) {
        body.remove(0);
        shared.counters.message("in", "request", body.len());
        let (reply, answer) = oneshot::channel();
        let (from, address) = (established.hello.host.clone(), established.hello.advertise);
        shared.questions.push(Request { from, address, body, reply });
        tokio::select! {
            answer = time::timeout(ANSWER_BOUND, answer) => answer.ok().and_then(Result::ok),
            // The requester has stopped waiting. Dropping the receiver for `reply` notifies the handler.
            _ = send.stopped() => None,
        }
    } else {
        None
    };
    let Some(answer) = answer else {
        shared.counters.dropped("request");
        // Fails if the sender is gone.
        _ = send.reset(NO_ANSWER);
        return;
    };
    shared.counters.message("out", "response", answer.len());
    if send.write_all(&answer).await.is_ok() {
        // Fails if the sender is gone.
        _ = send.finish();
    }
}
