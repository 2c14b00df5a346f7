//! Finds out whether the line to an agent is too narrow for QUIC.
//!
//! An agent answers a packet of an unknown connection with a smaller reset (RFC 9000, section 10.3). So packets of any
//! size can be tested, without a connection and with agents of any release.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use quinn::udp::UdpSocketState;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout};

/// The UDP payload that QUIC needs, and one that any line carries.
const NEEDED_BYTES: usize = 1200;
const SMALL_BYTES: usize = 64;
/// How many sizes are tried at once: enough for a result in three rounds.
const SIZES: usize = 11;
/// How often each is sent, so that loss is not mistaken for a limit.
const COPIES: u32 = 4;
const COPY_PAUSE: Duration = Duration::from_millis(100);
/// An agent sends only one reset per millisecond.
const SIZE_PAUSE: Duration = Duration::from_millis(8);
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);

/// A line that is too narrow. The sizes are those of IP packets, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("the line carries packets of at most {mtu} bytes, but warren needs {needed}")]
pub struct NarrowLine {
    /// The largest packet that has passed.
    pub mtu: usize,
    /// What QUIC needs.
    pub needed: usize,
}

/// Tests the line to an agent. None if it is wide enough, or if nothing answers.
pub async fn narrow_line(from: IpAddr, to: SocketAddr) -> Option<NarrowLine> {
    let started = Instant::now();
    passes(from, to, SMALL_BYTES, FIRST_TIMEOUT).await?;
    let (wait, mut largest, mut fails) = (2 * started.elapsed() + COPY_PAUSE, SMALL_BYTES, NEEDED_BYTES);
    while passes(from, to, NEEDED_BYTES, wait).await.is_none() {
        if largest + 1 == fails {
            // The agent may have stopped meanwhile.
            passes(from, to, largest, wait).await?;
            let headers = if to.is_ipv6() { 48 } else { 28 };
            return Some(NarrowLine { mtu: largest + headers, needed: NEEDED_BYTES + headers });
        }
        let step = (fails - largest).div_ceil(SIZES);
        let tests =
            (largest + step..fails).step_by(step).zip(0..).map(async |(bytes, position): (_, u32)| {
                sleep(position * SIZE_PAUSE).await;
                passes(from, to, bytes, wait).await
            });
        largest = join_all(Vec::from_iter(tests)).await.into_iter().flatten().max().unwrap_or(largest);
        fails = fails.min(largest + step);
    }
    None
}

/// Returns the size if it gets an answer.
async fn passes(from: IpAddr, to: SocketAddr, bytes: usize, wait: Duration) -> Option<usize> {
    let socket = UdpSocket::bind((from, 0)).await.ok()?;
    // This forbids fragments, as QUIC does.
    UdpSocketState::new((&socket).into()).ok()?;
    socket.connect(to).await.ok()?;
    for copy in 1..=COPIES {
        // The first byte is that of a short header.
        socket.send(&vec![0x40; bytes]).await.ok()?;
        if let Ok(answer) =
            timeout(if copy < COPIES { COPY_PAUSE } else { wait }, socket.recv(&mut [0])).await
        {
            return answer.ok().map(|_| bytes);
        }
    }
    None
}
