//! DNS over TCP (RFC 7766). Clients may pipeline queries; replies are sent as they become ready.

use super::limits::Limits;
use super::query_handler::{Action, ForwardedReply, QueryHandler};
use super::socket::{BACKOFF, TrackedSocket};
use crate::message::Transport;
use crate::slots::HeldSlot;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Maximum connections per container. At the limit, a new connection replaces the one that has been idle longest.
const CONNECTIONS_MAX: usize = 16;
/// A connection is closed if the client sends no query, or reads no reply, for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for receiving the rest of a query after its first byte.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Replies are batched into one write until they reach this size.
const WRITE_BYTES: usize = 16 * 1024;
/// Initial size of the receive buffer: room for a few queries.
const READ_BYTES: usize = 512;

/// Serves the connections that arrive before `stop` changes.
pub(super) async fn serve(
    listener: TrackedSocket<TcpListener>,
    handler: QueryHandler,
    limits: Limits,
    mut stop: watch::Receiver<()>,
) {
    let mut tasks = JoinSet::new();
    tokio::select! {
        biased;
        _ = stop.changed() => {}
        () = accept(listener, handler, limits, &mut tasks) => {}
    }
    while tasks.join_next().await.is_some() {}
}

/// Accepts connections. Never returns.
async fn accept(
    listener: TrackedSocket<TcpListener>,
    handler: QueryHandler,
    limits: Limits,
    tasks: &mut JoinSet<()>,
) {
    let started = Instant::now();
    let mut connections: Vec<Connection> = Vec::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => listener.track(stream),
            Err(error) => {
                tracing::warn!(%error, "failed to accept a DNS connection");
                sleep(BACKOFF).await;
                continue;
            }
        };
        while tasks.try_join_next().is_some() {}
        connections.retain(|connection| !connection.task.is_finished());
        if connections.len() >= CONNECTIONS_MAX {
            evict(&mut connections);
        }
        // If the network has its share of the host's connections, close the new connection. The client will retry.
        let Some(permit) = limits.connections.take(&handler.current_tenant()) else { continue };
        let activity = Activity { started, last_ms: Arc::default() };
        activity.mark();
        let task = tasks.spawn(serve_connection(stream, handler.clone(), activity.clone(), permit));
        connections.push(Connection { task, activity });
    }
}

/// An accepted connection.
struct Connection {
    task: AbortHandle,
    activity: Activity,
}

/// The time of a connection's last read or write.
#[derive(Clone)]
struct Activity {
    started: Instant,
    /// Milliseconds after `started`.
    last_ms: Arc<AtomicU64>,
}

impl Activity {
    fn mark(&self) {
        self.last_ms.store(self.started.elapsed().as_millis() as u64, Relaxed);
    }
}

/// Closes the connection that has been idle longest. A client that opens many idle connections affects only itself.
fn evict(connections: &mut Vec<Connection>) {
    let last_ms = |connection: &Connection| connection.activity.last_ms.load(Relaxed);
    let idlest = connections.iter().enumerate().min_by_key(|(_, connection)| last_ms(connection));
    if let Some((index, _)) = idlest {
        connections.remove(index).task.abort();
    }
}

/// Answers the queries of one connection until it is closed, fails or is idle for too long.
async fn serve_connection(
    stream: TrackedSocket<TcpStream>,
    handler: QueryHandler,
    activity: Activity,
    _permit: HeldSlot,
) {
    let received = Vec::with_capacity(READ_BYTES);
    let mut session = Session { stream, handler, activity, received, forwarded: JoinSet::new() };
    if let Err(error) = session.run().await {
        tracing::trace!(%error, "DNS connection ended");
    }
}

/// The state of one connection.
struct Session {
    stream: TrackedSocket<TcpStream>,
    handler: QueryHandler,
    activity: Activity,
    /// The beginning of a query that is not complete.
    received: Vec<u8>,
    forwarded: JoinSet<ForwardedReply>,
}

impl Session {
    async fn run(&mut self) -> io::Result<()> {
        let mut finished = false;
        let mut deadline = Instant::now() + IDLE_TIMEOUT;
        while !finished || !self.forwarded.is_empty() {
            let has_pending = finished || (self.received.is_empty() && !self.forwarded.is_empty());
            tokio::select! {
                read = self.stream.socket.read_buf(&mut self.received), if !finished => {
                    let read = read?;
                    finished = read == 0;
                    deadline = self.answer_received(read, deadline).await?;
                }
                Some(reply) = self.forwarded.join_next() => {
                    if let Ok(forwarded) = reply {
                        self.write(&framed(&forwarded.reply)).await?;
                    }
                    if self.received.is_empty() {
                        deadline = Instant::now() + IDLE_TIMEOUT;
                    }
                }
                () = sleep_until(deadline), if !has_pending => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
        Ok(())
    }

    /// Handles the complete queries in `received`, whose last `read` bytes are new. Returns the deadline for the next
    /// query. Further bytes of an incomplete query do not extend its deadline.
    async fn answer_received(&mut self, read: usize, deadline: Instant) -> io::Result<Instant> {
        self.activity.mark();
        let had_begun = self.received.len() > read;
        let received = std::mem::take(&mut self.received);
        let (mut rest, mut ready) = (&received[..], Vec::new());
        while split_frame(rest).is_some() {
            self.handler.wait_for_rate_limit().await;
            rest = self.answer_batch(rest, &mut ready);
            self.write(&ready).await?;
            ready.clear();
        }
        let answered_any = rest.len() < received.len();
        self.received.reserve(READ_BYTES.max(rest.len()));
        self.received.extend_from_slice(rest);
        Ok(match (self.received.is_empty(), had_begun && !answered_any) {
            (true, _) => Instant::now() + IDLE_TIMEOUT,
            (false, true) => deadline,
            (false, false) => Instant::now() + QUERY_TIMEOUT,
        })
    }

    /// Handles the first queries in `received`, until there are enough replies for one write. Returns the rest.
    fn answer_batch<'r>(&mut self, received: &'r [u8], ready: &mut Vec<u8>) -> &'r [u8] {
        let batch = self.handler.begin_batch();
        let (mut rest, mut reply, mut queries, mut replies) = (received, Vec::new(), 0, 0);
        while let Some((query, after)) = split_frame(rest).filter(|_| ready.len() < WRITE_BYTES) {
            match self.handler.handle(&batch, query, Transport::Tcp, &mut reply) {
                Action::Send => {
                    ready.extend(framed(&reply));
                    replies += 1;
                }
                Action::Forward(query) => drop(self.forwarded.spawn(query.run())),
                Action::Ignore => {}
            }
            queries += 1;
            rest = after;
        }
        self.handler.end_batch(batch, queries, replies);
        rest
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        timeout(IDLE_TIMEOUT, self.stream.socket.write_all(bytes)).await??;
        self.activity.mark();
        Ok(())
    }
}

/// Splits off the first complete message.
fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
}

/// Prefixes a message with its length.
pub(super) fn framed(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}
