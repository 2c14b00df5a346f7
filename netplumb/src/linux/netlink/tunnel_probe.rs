//! Probes many tunnels at once, between binding namespaces.
//!
//! A probe is a datagram to a closed port, which the other kernel answers with an ICMP error. It limits the rate of such
//! errors, but not that of echo replies, so each repetition comes with a ping.

use std::io::{self, Read as _};
use std::net::SocketAddrV4;
use std::os::fd::AsFd as _;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::time::Instant;

use super::echo::{self, DISCARD_PORT};
use super::{Host, binding_name};
use crate::kernel::{ProbePair, TunnelProbe, TunnelReply};
use crate::linux::netns;

/// How often a probe is sent within its timeout.
const ATTEMPTS: u32 = 5;
/// The size of each IP packet, and the payload that gives a datagram this size.
const PACKET_BYTES: usize = 84;
const PAYLOAD: [u8; 56] = [0; 56];

struct RunningProbe<'a> {
    probe: &'a TunnelProbe,
    attempts: u32,
    /// When to try again or give up. None once the probe has ended.
    due: Option<Instant>,
    /// The sockets of all attempts, so that a late answer counts.
    datagrams: Vec<Socket>,
    pings: Vec<Socket>,
    ping_id: u16,
    /// It sends first, so its refusal arrives before any other answer.
    to_wireguard: Option<Socket>,
    reply: TunnelReply,
}

/// Blocks until each probe is answered or has timed out.
pub(super) fn run(host: &Host, probes: &[TunnelProbe]) -> Vec<TunnelReply> {
    let mut running = Vec::from_iter(probes.iter().map(RunningProbe::new));
    loop {
        for probe in &mut running {
            probe.advance(host);
        }
        let Some(due) = running.iter().filter_map(|probe| probe.due).min() else { break };

        let waiting = running.iter().filter(|probe| probe.due.is_some());
        let sockets = waiting.flat_map(|probe| probe.datagrams.iter().chain(&probe.pings));
        let mut watched = Vec::from_iter(sockets.map(|socket| PollFd::new(socket, PollFlags::IN)));
        let time = Timespec::try_from(due - Instant::now()).unwrap_or_default();
        // An interrupted wait is repeated.
        let _ = poll(&mut watched, Some(&time));
    }
    running.into_iter().map(|probe| probe.reply).collect()
}

impl RunningProbe<'_> {
    fn new(probe: &TunnelProbe) -> RunningProbe<'_> {
        RunningProbe {
            probe,
            attempts: 0,
            due: (!probe.pairs.is_empty()).then(Instant::now),
            datagrams: Vec::new(),
            pings: Vec::new(),
            ping_id: rand::random(),
            to_wireguard: None,
            reply: TunnelReply::NotSent,
        }
    }

    /// Attempts are counted, and answers are read before giving up, so a stall of this thread loses none.
    fn advance(&mut self, host: &Host) {
        let Some(due) = self.due else { return };
        let is_due = Instant::now() >= due;
        self.receive();

        let is_answered = !matches!(self.reply, TunnelReply::NotSent | TunnelReply::Lost);
        if is_answered || (is_due && self.attempts == ATTEMPTS) {
            self.due = None;
        } else if is_due {
            let pair = &self.probe.pairs[self.attempts as usize % self.probe.pairs.len()];
            match self.send(host, pair) {
                Ok(()) => self.reply = TunnelReply::Lost,
                Err(error) => tracing::debug!(?pair, %error, "cannot send a tunnel probe"),
            }
            self.attempts += 1;
            self.due = Some(Instant::now() + self.probe.timeout / ATTEMPTS);
        }
    }

    fn send(&mut self, host: &Host, pair: &ProbePair) -> io::Result<()> {
        let binding = host.open_namespace(&binding_name(&pair.from)).map_err(io::Error::other)?;
        let to = SocketAddrV4::new(pair.to, DISCARD_PORT);

        netns::enter(binding.as_fd(), || {
            if let Some(port) = self.probe.wireguard_port.filter(|_| self.attempts == 0) {
                let wireguard = SocketAddrV4::new(pair.to, port);
                self.to_wireguard = Some(send_once(Type::DGRAM, Protocol::UDP, wireguard, &PAYLOAD)?);
            }
            self.datagrams.push(send_once(Type::DGRAM, Protocol::UDP, to, &PAYLOAD)?);
            if self.attempts > 0 {
                let ping = echo::request(self.ping_id, PACKET_BYTES);
                self.pings.push(send_once(Type::RAW, Protocol::ICMPV4, to, &ping)?);
            }
            Ok(())
        })?
    }

    fn receive(&mut self) {
        let mut packet = [0; PACKET_BYTES];
        for socket in &mut self.pings {
            if socket.read(&mut packet).is_ok_and(|length| echo::answers(&packet[..length], self.ping_id)) {
                self.reply = TunnelReply::PingOnly;
            }
        }
        if self.datagrams.iter().any(is_refused) {
            self.reply = TunnelReply::Udp;
        }
        if self.to_wireguard.as_ref().is_some_and(is_refused) {
            self.reply = TunnelReply::Closed(self.probe.pairs[0].clone());
        }
    }
}

fn is_refused(mut socket: &Socket) -> bool {
    socket.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns the socket that gets the answer.
fn send_once(kind: Type, protocol: Protocol, to: SocketAddrV4, payload: &[u8]) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind.nonblocking(), Some(protocol))?;
    // A packet that this host refuses is lost like any other.
    let _ = socket.connect(&to.into()).and_then(|()| socket.send(payload));
    Ok(socket)
}
