//! DNS over UDP. Receives and sends datagrams in batches (recvmmsg(2), sendmmsg(2)), because system calls account for
//! most of a query's cost.

use super::query_handler::{Action, ForwardedQuery, QueryHandler};
use super::socket::{BACKOFF, TrackedSocket};
use crate::answer::DropReason;
use crate::message::Transport;
use crate::message::question::QUERY_BYTES_MAX;
use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrIn, recvmmsg, sendmmsg};
use std::array;
use std::cell::RefCell;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddrV4;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Maximum datagrams per batch. Other tasks run between batches.
const BATCH: usize = 32;

thread_local! {
    /// Shared by all sockets of a thread, so that idle containers need no buffers.
    static BUFFERS: RefCell<BatchBuffers> = RefCell::new(BatchBuffers::new());
}

/// Answers the datagrams of a socket that arrive before `stop` changes.
pub(super) async fn serve(
    socket: Arc<TrackedSocket<UdpSocket>>,
    handler: QueryHandler,
    mut stop: watch::Receiver<()>,
) {
    let mut forwarded = JoinSet::new();
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        () = answer_all(socket, handler, &mut forwarded) => {}
    }
    while forwarded.join_next().await.is_some() {}
}

async fn answer_all(
    socket: Arc<TrackedSocket<UdpSocket>>,
    mut handler: QueryHandler,
    forwarded: &mut JoinSet<()>,
) {
    while socket.readable().await.is_ok() {
        handler.wait_for_rate_limit().await;
        while forwarded.try_join_next().is_some() {}
        match answer_batch(&socket, &mut handler, forwarded) {
            Ok(BATCH) => tokio::task::yield_now().await,
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to receive DNS queries");
                tokio::time::sleep(BACKOFF).await;
            }
        }
    }
}

/// Handles one batch of datagrams. Returns how many were received.
fn answer_batch(
    socket: &Arc<TrackedSocket<UdpSocket>>,
    handler: &mut QueryHandler,
    forwarded: &mut JoinSet<()>,
) -> io::Result<usize> {
    BUFFERS.with_borrow_mut(|buffers| {
        let received = buffers.receive(socket)?;
        let batch = handler.begin_batch();
        let mut ready = 0;
        for (query, from) in buffers.queries.iter().zip(&buffers.from).take(received) {
            let Some((length, from)) = from.filter(|(_, from)| can_be_answered(*from)) else {
                handler.counters().count_dropped(DropReason::Source);
                continue;
            };
            match handler.handle(&batch, &query[..length], Transport::Udp, &mut buffers.replies[ready]) {
                Action::Send => {
                    buffers.to[ready] = Some(from.into());
                    ready += 1;
                }
                Action::Ignore => {}
                Action::Forward(query) => drop(forwarded.spawn(forward(*query, Arc::clone(socket), from))),
            }
        }
        for _ in 0..buffers.send(socket.as_raw_fd(), ready) {
            handler.counters().count_dropped(DropReason::Send);
        }
        handler.end_batch(batch, received, ready);
        Ok(received)
    })
}

async fn forward(query: ForwardedQuery, socket: Arc<TrackedSocket<UdpSocket>>, to: SocketAddrV4) {
    let forwarded = query.run().await;
    if socket.send_to(&forwarded.reply, to).await.is_err() {
        forwarded.counters.count_dropped(DropReason::Send);
    }
}

/// Whether this source can receive a reply: a unicast address with a port.
fn can_be_answered(from: SocketAddrV4) -> bool {
    let address = from.ip();
    from.port() != 0 && !address.is_unspecified() && !address.is_broadcast() && !address.is_multicast()
}

/// Buffers for one batch.
struct BatchBuffers {
    /// The receive buffers. Each is one byte larger than the longest accepted query, so that longer ones are
    /// recognized.
    queries: Box<[[u8; QUERY_BYTES_MAX + 1]]>,
    /// Length and source of each query.
    from: [Option<(usize, SocketAddrV4)>; BATCH],
    replies: [Vec<u8>; BATCH],
    to: [Option<SockaddrIn>; BATCH],
    receiving: MultiHeaders<SockaddrIn>,
    sending: MultiHeaders<SockaddrIn>,
}

impl BatchBuffers {
    fn new() -> BatchBuffers {
        BatchBuffers {
            queries: vec![[0; QUERY_BYTES_MAX + 1]; BATCH].into_boxed_slice(),
            from: [None; BATCH],
            replies: array::from_fn(|_| Vec::new()),
            to: [None; BATCH],
            receiving: MultiHeaders::preallocate(BATCH, None),
            sending: MultiHeaders::preallocate(BATCH, None),
        }
    }

    /// Receives up to a batch of datagrams. Returns how many were received.
    fn receive(&mut self, socket: &UdpSocket) -> io::Result<usize> {
        let mut received = 0;
        let drained = socket.try_io(Interest::READABLE, || {
            let mut queries =
                self.queries.iter_mut().map(|query| [IoSliceMut::new(query)]).collect::<Vec<_>>();
            let flags = MsgFlags::MSG_DONTWAIT;
            let messages =
                recvmmsg(socket.as_raw_fd(), &mut self.receiving, queries.iter_mut(), flags, None)?;
            for (message, from) in messages.zip(&mut self.from) {
                *from = message.address.map(|address| (message.bytes, address.into()));
                received += 1;
            }
            // The socket is drained. WouldBlock makes tokio wait for the next datagram.
            if received < BATCH { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        });
        match drained {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(received),
        }
    }

    /// Sends the first `ready` replies. Returns the number of replies that the socket did not accept.
    fn send(&mut self, socket: RawFd, ready: usize) -> usize {
        let replies: [_; BATCH] = array::from_fn(|n| [IoSlice::new(&self.replies[n])]);
        let (mut next, mut lost) = (0, 0);
        while next < ready {
            let (slices, to) = (&replies[next..ready], &self.to[next..ready]);
            match sendmmsg(socket, &mut self.sending, slices, to, [], MsgFlags::MSG_DONTWAIT) {
                Ok(sent) => next += sent.count().max(1),
                Err(_) => (next, lost) = (next + 1, lost + 1),
            }
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broadcast_multicast_and_invalid_sources_get_no_reply() {
        for (source, expected) in [
            ("127.0.0.1:1", true),
            ("10.240.0.1:53", true),
            ("127.0.0.1:0", false),
            ("0.0.0.0:9", false),
            ("255.255.255.255:9", false),
            ("224.0.0.1:9", false),
        ] {
            assert_eq!(can_be_answered(source.parse().unwrap()), expected, "{source}");
        }
    }
}
