//! Copies between the two ends of a connection, each a TCP or a Unix socket.

use std::cell::RefCell;
use std::io::{self, Read as _};
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use socket2::{Socket, TcpKeepalive};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::coop::consume_budget;

const BUFFER_BYTES: usize = 64 * 1024;
/// The keepalives of either end stop here, so this process has to notice a dead peer, and keep the mappings of NAT.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_secs(60));

thread_local! {
    /// All connections share it, so that an idle one has no buffer.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

pub(super) fn register(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    // SAFETY: the socket owns its descriptor, and nothing replaces the socket while it is registered.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

pub(super) struct StreamEnd {
    socket: AsyncFd<Socket>,
    /// The kernel reports a reset only once. After a write has got it, a read sees an ordinary end.
    was_reset: AtomicBool,
}

impl StreamEnd {
    /// Unix sockets lack the options of TCP, so errors are ignored.
    pub(super) fn new(socket: AsyncFd<Socket>) -> StreamEnd {
        _ = socket.get_ref().set_tcp_nodelay(true);
        _ = socket.get_ref().set_tcp_keepalive(&KEEPALIVE);
        // Whatever ends the stream early, even the death of this process, sends a reset.
        _ = socket.get_ref().set_linger(Some(Duration::ZERO));
        StreamEnd { socket, was_reset: AtomicBool::new(false) }
    }

    /// Tells the peer that it has got everything.
    pub(super) fn finish(&self) {
        _ = self.socket.get_ref().set_linger(None);
        _ = self.socket.get_ref().shutdown(Shutdown::Write);
    }

    /// Copies one direction, and then passes its end on. Fails only if this end does: a peer that takes nothing more may still
    /// have sent an answer, which the other direction has to deliver.
    pub(super) async fn copy_to(&self, other: &StreamEnd) -> io::Result<()> {
        loop {
            consume_budget().await;
            let passed = self.socket.async_io(Interest::READABLE, |_| {
                BUFFER.with_borrow_mut(|buffer| self.pass_on(other, buffer))
            });
            let Some(rest) = passed.await? else { break };
            if other.send_all(&rest).await.is_err() {
                return Ok(());
            }
        }

        if self.was_reset.load(Relaxed) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        other.finish();
        Ok(())
    }

    /// Reads once, and sends as much as fits at once. Returns the rest, or None at the end of the stream.
    fn pass_on(&self, other: &StreamEnd, buffer: &mut [u8]) -> io::Result<Option<Vec<u8>>> {
        let length = self.socket.get_ref().read(buffer)?;
        if length == 0 {
            return Ok(None);
        }
        let sent = other.send(&buffer[..length]).unwrap_or(0);
        Ok(Some(buffer[sent..length].to_vec()))
    }

    async fn send_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = self.socket.async_io(Interest::WRITABLE, |_| self.send(bytes)).await?;
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    fn send(&self, bytes: &[u8]) -> io::Result<usize> {
        let result = self.socket.get_ref().send_with_flags(bytes, libc::MSG_NOSIGNAL);
        // A broken pipe means that the peer had ended its stream properly.
        if result.as_ref().is_err_and(|error| {
            !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::BrokenPipe)
        }) {
            self.was_reset.store(true, Relaxed);
        }
        result
    }
}
