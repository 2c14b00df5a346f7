//! Probes many tunnels at once, between binding namespaces.
//!
//! A probe is a datagram to a closed port, which the other kernel answers with an ICMP error. A host of a release before
//! 0.10.0 limits the rate of such errors, but not that of echo replies, so each repetition comes with a ping.

use std::io::{self, Read as _};
use std::net::SocketAddrV4;
use std::os::fd::AsFd as _;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::time::Instant;

use super::echo::{self, DISCARD_PORT};
use super::{Host, binding_name};
use crate::kernel::{ProbePair, TunnelAnswer, TunnelProbe, TunnelReply};
use crate::linux::netns;

/// How often a probe is sent within its timeout.
const ATTEMPTS: u32 = 5;
/// More packets than a socket's default buffer holds. The bound keeps a flood from holding the thread.
const READS_MAX: usize = 512;
/// The size of each IP packet, and the payload that gives a datagram this size.
pub(super) const PACKET_BYTES: usize = 84;
const PAYLOAD: [u8; 56] = [0; 56];

struct RunningProbe<'a> {
    probe: &'a TunnelProbe,
    /// Also counts the attempts that could not be sent.
    tries: u32,
    /// When to try again or give up. None once the probe has ended.
    due: Option<Instant>,
    /// All attempts stay open, so that a late answer counts.
    attempts: Vec<ProbeAttempt<'a>>,
    /// It sends first, so its refusal arrives before any other answer.
    to_wireguard: Option<Socket>,
    is_closed: bool,
}

/// A datagram and perhaps a ping. Each socket is closed once it has its answer.
struct ProbeAttempt<'a> {
    pair: &'a ProbePair,
    sent_at: Instant,
    datagram: Option<Socket>,
    ping: Option<Socket>,
    /// The sockets of earlier attempts get this one's reply too.
    ping_id: u16,
    round_trip: Option<Duration>,
}

/// Blocks until each probe is answered or has timed out.
pub(super) fn run(host: &Host, probes: &[TunnelProbe]) -> Vec<TunnelReply> {
    let mut running = Vec::from_iter(probes.iter().map(RunningProbe::new));
    loop {
        for probe in &mut running {
            probe.advance(host);
        }
        let Some(due) = running.iter().filter_map(|probe| probe.due).min() else { break };

        let attempts = running.iter().filter(|probe| probe.due.is_some()).flat_map(|probe| &probe.attempts);
        let sockets = attempts.flat_map(|attempt| attempt.datagram.iter().chain(&attempt.ping));
        let mut watched = Vec::from_iter(sockets.map(|socket| PollFd::new(socket, PollFlags::IN)));
        let time = Timespec::try_from(due - Instant::now()).unwrap_or_default();
        // An interrupted wait is repeated.
        let _ = poll(&mut watched, Some(&time));
    }
    running.iter().map(RunningProbe::reply).collect()
}

impl<'a> RunningProbe<'a> {
    fn new(probe: &'a TunnelProbe) -> RunningProbe<'a> {
        RunningProbe {
            probe,
            tries: 0,
            due: (!probe.pairs.is_empty()).then(Instant::now),
            attempts: Vec::new(),
            to_wireguard: None,
            is_closed: false,
        }
    }

    /// Attempts are counted, and answers are read before giving up, so a stall of this thread loses none.
    fn advance(&mut self, host: &Host) {
        let Some(due) = self.due else { return };
        let is_due = Instant::now() >= due;
        for attempt in &mut self.attempts {
            attempt.receive();
        }
        self.is_closed = self.to_wireguard.as_ref().is_some_and(is_refused);

        // An attempt with one answer waits for the other, until the next attempt would be due.
        let is_answered = self.attempts.iter().any(|attempt| attempt.round_trip.is_some());
        let is_complete = self.is_closed || self.attempts.iter().any(ProbeAttempt::is_complete);
        if is_complete || (is_due && (is_answered || self.tries == ATTEMPTS)) {
            self.due = None;
        } else if is_due {
            let pair = &self.probe.pairs[self.tries as usize % self.probe.pairs.len()];
            if let Err(error) = self.send(host, pair) {
                tracing::debug!(?pair, %error, "cannot send a tunnel probe");
            }
            self.tries += 1;
            self.due = Some(Instant::now() + self.probe.timeout / ATTEMPTS);
        }
    }

    fn send(&mut self, host: &Host, pair: &'a ProbePair) -> io::Result<()> {
        let binding = host.open_namespace(&binding_name(&pair.from)).map_err(io::Error::other)?;
        let to = SocketAddrV4::new(pair.to, DISCARD_PORT);

        netns::enter(binding.as_fd(), || {
            if let Some(port) = self.probe.wireguard_port.filter(|_| self.tries == 0) {
                let wireguard = SocketAddrV4::new(pair.to, port);
                self.to_wireguard = Some(send_once(Type::DGRAM, Protocol::UDP, wireguard, &PAYLOAD)?);
            }

            let sent_at = Instant::now();
            let datagram = Some(send_once(Type::DGRAM, Protocol::UDP, to, &PAYLOAD)?);
            let ping_id = rand::random();
            let mut ping = None;
            if self.tries > 0 || self.probe.has_first_ping {
                let request = echo::request(ping_id, PACKET_BYTES);
                // A security policy may forbid raw sockets. The datagram still tells whether the tunnel works.
                ping = send_once(Type::RAW, Protocol::ICMPV4, to, &request).ok();
            }
            self.attempts.push(ProbeAttempt { pair, sent_at, datagram, ping, ping_id, round_trip: None });
            Ok(())
        })?
    }

    fn reply(&self) -> TunnelReply {
        if self.is_closed {
            return TunnelReply::Closed(self.probe.pairs[0].clone());
        }

        for (lost_attempts, attempt) in (0..).zip(&self.attempts) {
            let Some(round_trip) = attempt.round_trip else { continue };
            return TunnelReply::Answered(TunnelAnswer {
                pair: attempt.pair.clone(),
                lost_attempts,
                has_udp: attempt.datagram.is_none(),
                is_lossless: lost_attempts == 0 && attempt.is_complete(),
                round_trip,
            });
        }
        if self.attempts.is_empty() { TunnelReply::NotSent } else { TunnelReply::Lost }
    }
}

impl ProbeAttempt<'_> {
    fn receive(&mut self) {
        let datagram = self.datagram.take_if(|socket| is_refused(socket));
        let ping = self.ping.take_if(|socket| has_echo_reply(socket, self.ping_id));
        if datagram.is_some() || ping.is_some() {
            self.round_trip.get_or_insert(self.sent_at.elapsed());
        }
    }

    fn is_complete(&self) -> bool {
        self.datagram.is_none() && self.ping.is_none()
    }
}

/// A raw socket gets every ICMP message from its peer, so the reply may wait behind others.
fn has_echo_reply(mut socket: &Socket, ping_id: u16) -> bool {
    let mut packet = [0; PACKET_BYTES];
    for _ in 0..READS_MAX {
        let Ok(length) = socket.read(&mut packet) else { break };
        if echo::answers(&packet[..length], ping_id) {
            return true;
        }
    }
    false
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
