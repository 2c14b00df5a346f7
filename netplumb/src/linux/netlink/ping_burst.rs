//! Sends a burst of pings from a binding namespace, and notes which are answered.

use std::io::{self, Read as _};
use std::net::SocketAddrV4;
use std::os::fd::AsFd as _;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::time::Instant;

use super::tunnel_probe::PACKET_BYTES;
use super::{Host, binding_name, echo};
use crate::Error;
use crate::kernel::{BurstReplies, PingBurst};
use crate::linux::netns;

struct RunningBurst {
    socket: Socket,
    ping_id: u16,
    sent_at: Vec<Instant>,
    replies: BurstReplies,
}

/// Blocks until each ping is answered or the last one has timed out.
pub(super) fn run(host: &Host, burst: &PingBurst) -> Result<BurstReplies, Error> {
    let binding = host.open_namespace(&binding_name(&burst.pair.from))?;
    let socket = netns::enter(binding.as_fd(), || connect(burst))
        .and_then(|socket| socket)
        .map_err(|error| Error::kernel("open a socket for pings", error))?;
    let mut running = RunningBurst {
        socket,
        ping_id: rand::random(),
        sent_at: Vec::new(),
        replies: vec![None; usize::from(burst.count)],
    };

    // Each wait begins after its ping, and replies are read before it ends, so a stall of this thread loses none.
    for number in 0..burst.count {
        running.send(number);
        let wait = if number + 1 < burst.count { burst.pause } else { burst.timeout };
        running.receive_until(Instant::now() + wait);
    }
    Ok(running.replies)
}

fn connect(burst: &PingBurst) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::ICMPV4))?;
    socket.connect(&SocketAddrV4::new(burst.pair.to, 0).into())?;
    Ok(socket)
}

impl RunningBurst {
    fn send(&mut self, number: u16) {
        self.sent_at.push(Instant::now());
        // A packet that this host refuses is lost like any other.
        let _ = self.socket.send(&echo::numbered_request(self.ping_id, number, PACKET_BYTES));
    }

    /// Returns early once the whole burst is answered.
    fn receive_until(&mut self, end: Instant) {
        loop {
            let left = end - Instant::now();
            self.receive();
            if left.is_zero() || self.replies.iter().all(Option::is_some) {
                return;
            }

            let time = Timespec::try_from(left).unwrap_or_default();
            // An interrupted wait is repeated.
            let _ = poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], Some(&time));
        }
    }

    fn receive(&mut self) {
        let mut packet = [0; PACKET_BYTES];
        // The socket also gets the other member's own pings. The bound keeps a flood from holding this thread.
        for _ in 0..4 * self.replies.len() {
            let Ok(length) = self.socket.read(&mut packet) else { return };
            let Some(number) = echo::answered_number(&packet[..length], self.ping_id) else { continue };
            if let Some(sent_at) = self.sent_at.get(usize::from(number)) {
                self.replies[usize::from(number)].get_or_insert(sent_at.elapsed());
            }
        }
    }
}
