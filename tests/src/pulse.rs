//! Measures packet loss and outages by sending a numbered datagram to an echo server every 10 ms.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::netns::Netns;
use crate::traffic::enlarge_receive_buffer;
use crate::wait::{clock, paced, seconds};

/// The default interval between datagrams.
pub const PERIOD: Duration = Duration::from_millis(10);
/// How long to wait for the last echoes.
const TIMEOUT: Duration = seconds(5);
/// Datagram size. The echo server overwrites the start with its name, so the sequence number goes at the end.
const BYTES: usize = 64;

/// Sends datagrams to an [`crate::Echo`] until stopped.
pub struct Pulse {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<(PulseStats, Vec<Range<Instant>>)>>,
}

/// Loss and gap statistics of a [`Pulse`].
#[derive(Debug, Clone, Copy)]
pub struct PulseStats {
    /// Datagrams sent.
    pub sent: usize,
    /// Datagrams without an echo.
    pub lost: usize,
    /// The longest time between two echoes.
    pub gap: Duration,
}

impl Pulse {
    /// Sends from `netns` to the echo server at `to`.
    pub fn start(netns: &Netns, to: SocketAddr) -> Pulse {
        Pulse::every(PERIOD, netns, to)
    }

    /// Like [`Pulse::start`], with the given interval.
    pub fn every(period: Duration, netns: &Netns, to: SocketAddr) -> Pulse {
        let (netns, stop) = (netns.clone(), Arc::new(AtomicBool::new(false)));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            netns.enter_permanently()?;
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            enlarge_receive_buffer(&socket);
            socket.connect(to)?;
            run(period, &socket, &stopped)
        });
        Pulse { stop, thread }
    }

    /// Stops, and waits for datagrams in flight.
    #[track_caller]
    pub fn stop(self) -> PulseStats {
        self.pauses().0
    }

    /// Like [`Pulse::stop`], but also returns all gaps of at least a second.
    #[track_caller]
    pub fn pauses(self) -> (PulseStats, Vec<Range<Instant>>) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the thread does not panic").expect("the socket works")
    }
}

fn run(
    period: Duration,
    socket: &UdpSocket,
    stopped: &AtomicBool,
) -> io::Result<(PulseStats, Vec<Range<Instant>>)> {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let listener = scope.spawn(|| listen(socket, &done));
        let mut sent = 0_u64;
        paced(period, || {
            let mut datagram = [0; BYTES];
            datagram[BYTES - 8..].copy_from_slice(&sent.to_be_bytes());
            // If sending fails because the interface is missing, the datagram counts as lost.
            let _ = socket.send(&datagram);
            sent += 1;
            !stopped.load(Ordering::Relaxed)
        });
        done.store(true, Ordering::Relaxed);
        let (received, gap, pauses) = listener.join().expect("the thread does not panic")?;
        let sent = sent as usize;
        Ok((PulseStats { sent, lost: sent - received, gap }, pauses))
    })
}

/// Receives echoes until the sender is done and the last echoes have had time to arrive. Returns the number of distinct
/// echoes, the longest gap, and all gaps of at least a second.
fn listen(socket: &UdpSocket, done: &AtomicBool) -> io::Result<(usize, Duration, Vec<Range<Instant>>)> {
    socket.set_read_timeout(Some(PERIOD))?;
    let (mut numbers, mut gap, mut pauses) = (BTreeSet::new(), Duration::ZERO, Vec::new());
    let (mut last, mut ended) = (clock(), None);
    loop {
        let mut datagram = [0; BYTES];
        match socket.recv(&mut datagram) {
            Ok(BYTES)
                if numbers.insert(u64::from_be_bytes(
                    *datagram.last_chunk().expect("the datagram is long enough"),
                )) =>
            {
                let now = clock();
                gap = gap.max(now - last);
                if now - last >= seconds(1) {
                    pauses.push(last..now);
                }
                last = now;
            }
            // An ICMP error, a duplicate or a timeout.
            _ => {}
        }
        let all = |ended: &Instant| ended.elapsed() >= TIMEOUT || last.elapsed() > seconds(1);
        if ended.as_ref().is_some_and(all) {
            return Ok((numbers.len(), gap, pauses));
        }
        if done.load(Ordering::Relaxed) {
            ended.get_or_insert_with(clock);
        }
    }
}
