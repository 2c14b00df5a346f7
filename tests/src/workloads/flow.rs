//! A long-lived TCP connection that sends blocks and verifies their echoes.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::netns::Netns;
use crate::wait::{clock, paced, patience, seconds};

/// The prefix of every block. Finding it on the underlay means that traffic was not encrypted.
pub const MARK: &[u8] = b"a-block-of-a-flow-in-clear";
/// Timeout for one block. It allows for TCP's exponential backoff during an outage.
const TIMEOUT: Duration = seconds(900);
/// The longest expected stall of a flow: TCP's maximum retransmission timeout (TCP_RTO_MAX), plus a margin.
pub const PAUSE: Duration = seconds(130);

/// Sends blocks to an [`crate::clients::traffic::Echo`] over one connection until it is stopped.
pub struct Flow {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicUsize>,
    thread: JoinHandle<io::Result<Duration>>,
}

impl Flow {
    /// Connects from `netns` and sends a block of `bytes` every `period`, with at most one block in flight.
    #[track_caller]
    pub fn start(netns: &Netns, to: SocketAddr, bytes: usize, period: Duration) -> Flow {
        let connected =
            netns.enter(|| TcpStream::connect_timeout(&to, patience(seconds(10))).and_then(skip_greeting));
        let stream = connected.unwrap_or_else(|e| panic!("{} to {to}: {e}", netns.path().display()));
        let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (stopped, counted) = (stop.clone(), rounds.clone());
        let thread = std::thread::spawn(move || flow(stream, bytes, period, &stopped, &counted));
        Flow { stop, rounds, thread }
    }

    /// The number of blocks echoed so far.
    pub fn rounds(&self) -> usize {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Whether the connection failed.
    pub fn has_failed(&self) -> bool {
        self.thread.is_finished()
    }

    /// Stops the flow and returns the longest round-trip time of a block.
    ///
    /// # Errors
    /// The connection broke at any point, or returned different data.
    pub fn stop(self) -> io::Result<Duration> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the thread does not panic")
    }
}

/// Skips the server's greeting line.
fn skip_greeting(mut stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut byte = [0];
    while byte != *b"\n" {
        stream.read_exact(&mut byte)?;
    }
    Ok(stream)
}

fn flow(
    mut stream: TcpStream,
    bytes: usize,
    period: Duration,
    stop: &AtomicBool,
    rounds: &AtomicUsize,
) -> io::Result<Duration> {
    let (mut block, mut back) = (MARK.repeat(bytes / MARK.len() + 1), vec![0; bytes]);
    block.truncate(bytes);
    let (mut longest, mut result) = (Duration::ZERO, Ok(()));
    paced(period, || {
        let started = clock();
        let number = rounds.load(Ordering::Relaxed).to_be_bytes();
        block[bytes - number.len()..].copy_from_slice(&number);
        result = stream.write_all(&block).and_then(|()| stream.read_exact(&mut back));
        if result.is_ok() && back != block {
            result = Err(io::ErrorKind::InvalidData.into());
        }
        longest = longest.max(started.elapsed());
        rounds.fetch_add(1, Ordering::Relaxed);
        result.is_ok() && !stop.load(Ordering::Relaxed)
    });
    result.map(|()| longest)
}
