//! Serves a connection: reads messages and answers requests.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quinn::{RecvStream, SendStream, VarInt};
use tokio::sync::oneshot;
use tokio::time::{self};

use super::hello::{Ended, Hello};
use super::peer::{ConnectionState, Established, HostConnection, Kind};
use super::{Shared, distrust};
use crate::records::stand_in::is_stand_in;

use crate::transport::wire::{
    Envelope, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, ReceivedEnvelope, ReceivedFrame, Rejection, Request,
};

/// The first byte of a bidirectional stream: a request follows.
pub(super) const REQUEST: u8 = 1;

/// Timeout for receiving a stream.
const READ_BOUND: Duration = Duration::from_secs(10);
/// Timeout for a response from this host.
const ANSWER_BOUND: Duration = Duration::from_secs(10);
/// A certificate that is refused this soon after the hellos would be refused on a new connection too.
const REFUSAL_BOUND: Duration = Duration::from_secs(1);
/// Error code for resetting the stream of a request that gets no response.
const NO_ANSWER: VarInt = VarInt::from_u32(1);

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
        peer.unset(&established, || state_after(&established, &ended));
    }
    if let Ended::ByUs(refusal) = &ended {
        shared.refuse(&established.connection, refusal).await;
    }
}

fn state_after(established: &Established, ended: &Ended) -> ConnectionState {
    match ended.refusal() {
        // A connection keeps the certificates that it was opened with. Both hosts may have renewed theirs since.
        Some(Rejection::Tls(_)) if established.opened_at.elapsed() > REFUSAL_BOUND => ConnectionState::Down,
        Some(refusal) => ConnectionState::Refused(refusal.clone()),
        None => ConnectionState::Down,
    }
}

pub(super) async fn read_message(shared: &Shared, established: &Established, mut stream: RecvStream) {
    let read = time::timeout(READ_BOUND, stream.read_to_end(MESSAGE_BYTES_MAX + 1)).await;
    let Ok(Ok(message)) = read else { return shared.counters.dropped("unknown") };
    if message.is_empty() {
        // An empty stream is a probe. QUIC has acknowledged it.
        return;
    }
    let Some(kind) = message.first().copied().and_then(Kind::of) else {
        return shared.counters.dropped("unknown");
    };
    if kind != Kind::Frame && !is_stand_in(established.connection.remote_address()) {
        *shared.dialled_at.lock() = time::Instant::now();
    }
    deliver(shared, &established.hello, kind, Bytes::from(message).slice(1..));
}

/// Queues a message for gossip.
pub(super) fn deliver(shared: &Shared, sender: &Hello, kind: Kind, bytes: Bytes) {
    if kind == Kind::Frame && bytes.len() > FRAME_BYTES_MAX {
        return shared.counters.dropped(kind.label());
    }
    shared.counters.message("in", kind.label(), bytes.len());

    let is_queued = match kind {
        Kind::Envelope => queue_envelope(shared, sender, Envelope::Bytes(bytes)),
        Kind::ShortDigest => queue_envelope(shared, sender, Envelope::Short(bytes)),
        Kind::Frame => {
            let frame = ReceivedFrame { from: sender.advertise, host: sender.host.clone(), frame: bytes };
            shared.frames.push_fairly(frame, |other| other.host == sender.host).is_none()
        }
    };
    if !is_queued {
        shared.counters.dropped(kind.label());
    }
}

fn queue_envelope(shared: &Shared, sender: &Hello, envelope: Envelope) -> bool {
    let envelope = ReceivedEnvelope { from: sender.advertise, host: sender.host.clone(), envelope };
    shared.envelopes.push_fairly(envelope, |other| other.host == sender.host).is_none()
}

async fn answer(shared: &Shared, established: &Established, mut send: SendStream, mut recv: RecvStream) {
    let read = time::timeout(READ_BOUND, recv.read_to_end(MESSAGE_BYTES_MAX + 1)).await;
    let Ok(Ok(mut body)) = read else { return shared.counters.dropped("request") };
    let answer = if body.first() == Some(&REQUEST) {
        body.remove(0);
        shared.counters.message("in", "request", body.len());
        let (reply, answer) = oneshot::channel();
        let (from, address) = (established.hello.host.clone(), established.hello.advertise);
        shared.questions.push(Request { from, limit: established.hello.limit.clone(), address, body, reply });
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
