//! Measures packet loss and outages by sending a numbered datagram to an echo server every 10 ms.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::clients::traffic::enlarge_receive_buffer;
use crate::netns::Netns;
use crate::wait::{clock, paced, patience, seconds};

/// The default interval between datagrams.
pub const PERIOD: Duration = Duration::from_millis(10);
/// How long to wait for the last echoes.
const TIMEOUT: Duration = seconds(5);
/// Datagram size. The echo server overwrites the start with its name, so the sequence number goes at the end.
const BYTES: usize = 64;

/// Sends datagrams to an [`crate::clients::traffic::Echo`] until stopped.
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
    let end = OnceLock::new();
    std::thread::scope(|scope| {
        let listener = scope.spawn(|| listen(socket, &end));
        let mut sent = 0_u64;
        paced(period, || {
            let mut datagram = [0; BYTES];
            datagram[BYTES - 8..].copy_from_slice(&sent.to_be_bytes());
            // If sending fails because the interface is missing, the datagram counts as lost.
            let _ = socket.send(&datagram);
            sent += 1;
            !stopped.load(Ordering::Relaxed)
        });
        end.get_or_init(|| (sent - 1, clock()));
        let (received, gap, pauses) = listener.join().expect("the thread does not panic")?;
        let sent = sent as usize;
        Ok((PulseStats { sent, lost: sent - received, gap }, pauses))
    })
}

/// Receives echoes until the last ones have had time to arrive. The sender sets `end` to its last number and the time.
/// Returns the number of distinct echoes, the longest gap, and all gaps of at least a second.
fn listen(
    socket: &UdpSocket,
    end: &OnceLock<(u64, Instant)>,
) -> io::Result<(usize, Duration, Vec<Range<Instant>>)> {
    socket.set_read_timeout(Some(PERIOD))?;
    let (mut numbers, mut gap, mut pauses) = (BTreeSet::new(), Duration::ZERO, Vec::new());
    let mut last = clock();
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
        // Silence alone is not the end: the server or an engine may be waiting for a core.
        let is_over = |(number, ended): &(u64, Instant)| {
            (numbers.contains(number) && last.elapsed() > seconds(1)) || ended.elapsed() >= patience(TIMEOUT)
        };
        if end.get().is_some_and(is_over) {
            return Ok((numbers.len(), gap, pauses));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::pause;

    #[test]
    fn late_echoes_are_not_lost() {
        let [client, server] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        client.connect(server.local_addr().unwrap()).unwrap();
        server.connect(client.local_addr().unwrap()).unwrap();
        server.set_read_timeout(Some(patience(TIMEOUT))).unwrap();
        let stopped = AtomicBool::new(false);
        let stats = std::thread::scope(|scope| {
            let pulse = scope.spawn(|| run(PERIOD, &client, &stopped).unwrap().0);
            // The server drops the first datagram, and stalls with the second.
            let mut datagram = [0; BYTES];
            server.recv(&mut datagram).and_then(|_| server.peek(&mut datagram)).unwrap();
            stopped.store(true, Ordering::Relaxed);
            pause(seconds(2));
            server.set_nonblocking(true).unwrap();
            while server.recv(&mut datagram).is_ok() {
                server.send(&datagram).unwrap();
            }
            pulse.join().unwrap()
        });
        assert_eq!(stats.lost, 1, "{stats:?}");
    }
}
