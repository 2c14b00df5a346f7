//! One peer with its WireGuard sessions.

use std::net::{IpAddr, SocketAddrV4};
use std::time::Duration;

use boringtun::noise::TunnResult;
use boringtun::noise::errors::WireGuardError;
use tokio::time::Instant;

use super::keys::{InterfaceKeys, KeyPair};
use super::session::{Sessions, TimerOutput};
use crate::engine::output::{Context, Output};
use crate::model::state::{AllowedIps, PublicKey};

/// Delays before repeating a first initiation that got no response: it may have arrived just before the peer learned
/// our key. After these retries, [`INITIATION_INTERVAL`] applies while there are packets to send, and otherwise
/// boringtun's REKEY_TIMEOUT of 5 s.
const RETRY_AFTER: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(200), Duration::from_millis(700)];

/// Minimum time between initiations that are triggered by an outgoing packet without a session, or by received data
/// that cannot be decrypted.
const INITIATION_INTERVAL: Duration = Duration::from_secs(1);

const DATA: u8 = 4;

/// A peer. Its sessions are created lazily, for the first packet or valid initiation, because each costs 11 kB and two
/// X25519 operations.
pub(crate) struct PeerTunnel {
    pub(crate) key: PublicKey,
    pub(crate) endpoint: SocketAddrV4,
    pub(crate) allowed_ips: AllowedIps,
    pub(crate) received: u64,
    pub(crate) sent: u64,
    pub(crate) last_handshake: Option<Instant>,
    live: Option<Box<LivePeer>>,
}

/// The state that exists only while a peer has a session, established or not.
#[derive(Default)]
struct LivePeer {
    sessions: Sessions,
    retry: Option<Retry>,
    /// Time of the last initiation that we sent.
    initiated_at: Option<Instant>,
    /// Number of initiations since the last completed handshake.
    attempts: u32,
}

#[derive(Clone, Copy)]
struct Retry {
    step: usize,
    due: Instant,
}

/// Content of an authenticated message.
pub(crate) enum Decapsulated {
    Control,
    /// A packet, delivered to this host.
    Delivered,
    /// A packet with a source address that is not the peer's.
    ForgedSource,
}

/// The interface that a peer belongs to.
pub(crate) struct OwnSide<'a> {
    pub(crate) keys: &'a InterfaceKeys,
    /// Maps the number of one of the peer's sessions to its index on the wire.
    pub(crate) index: &'a dyn Fn(u32) -> u32,
}

impl PeerTunnel {
    pub(crate) fn new(key: PublicKey, endpoint: SocketAddrV4) -> PeerTunnel {
        PeerTunnel {
            key,
            endpoint,
            allowed_ips: AllowedIps::default(),
            received: 0,
            sent: 0,
            last_handshake: None,
            live: None,
        }
    }

    pub(crate) fn has_endpoint(&self) -> bool {
        is_set(self.endpoint)
    }

    pub(crate) fn is_live(&self) -> bool {
        self.live.is_some()
    }

    /// When to repeat the initiation.
    pub(crate) fn retry_due(&self) -> Option<Instant> {
        self.live.as_ref()?.retry.map(|retry| retry.due)
    }

    /// Whether there is an established session for the current keys.
    fn has_session(&self, own: &OwnSide<'_>) -> bool {
        let sessions = self.live.as_ref().map(|live| &live.sessions);
        sessions.is_some_and(|sessions| sessions.has_established(&own.keys.current, &self.key))
    }

    /// Sends a packet, or queues it until the handshake is complete.
    pub(crate) fn encapsulate(&mut self, packet: &[u8], own: &OwnSide<'_>, cx: &mut Context<'_>) {
        let live = self.live.get_or_insert_default();
        if let Some(length) = live.sessions.encapsulate(packet, cx.output.message_buffer()) {
            self.send(length, cx.output);
            return;
        }
        live.sessions.queue(packet);
        let (number, _) = live.sessions.number_of(&own.keys.current, &self.key, own.index);
        if let Some(length) = live.sessions.initiate(number, false, cx.output.message_buffer()) {
            live.initiated(cx.now);
            self.schedule_retry(own, cx.now);
            self.send(length, cx.output);
        } else if live.retry.is_none() && !live.initiated_recently(cx.now) {
            self.send_initiation(own, cx);
        }
    }

    /// Initiates a handshake, unless there is a session.
    pub(crate) fn start_handshake(&mut self, own: &OwnSide<'_>, cx: &mut Context<'_>) {
        if self.has_endpoint() && !self.has_session(own) {
            self.schedule_retry(own, cx.now);
            self.send_initiation(own, cx);
        }
    }

    /// Initiates a handshake because the peer is using a session that we no longer have.
    pub(crate) fn replace_lost_session(&mut self, own: &OwnSide<'_>, cx: &mut Context<'_>) {
        let recently = self.live.as_ref().is_some_and(|live| live.initiated_recently(cx.now));
        if self.has_endpoint() && !recently {
            self.schedule_retry(own, cx.now);
            self.send_initiation(own, cx);
        }
    }

    /// Repeats an unanswered initiation.
    pub(crate) fn retry(&mut self, own: &OwnSide<'_>, cx: &mut Context<'_>) {
        let has_session = self.has_session(own);
        let Some(live) = &mut self.live else { return };
        let Some(Retry { step, .. }) = live.retry.take() else { return };
        if has_session || !is_set(self.endpoint) {
            return;
        }
        live.retry = RETRY_AFTER.get(step + 1).map(|after| Retry { step: step + 1, due: cx.now + *after });
        self.send_initiation(own, cx);
    }

    fn schedule_retry(&mut self, own: &OwnSide<'_>, now: Instant) {
        let has_session = self.has_session(own);
        let live = self.live.get_or_insert_default();
        if live.retry.is_none() && !has_session {
            live.retry = Some(Retry { step: 0, due: now + RETRY_AFTER[0] });
        }
    }

    fn send_initiation(&mut self, own: &OwnSide<'_>, cx: &mut Context<'_>) {
        let live = self.live.get_or_insert_default();
        let keys = own.keys.for_attempt(live.attempts, cx.now);
        live.initiated(cx.now);
        let (number, _) = live.sessions.number_of(keys, &self.key, own.index);
        if let Some(length) = live.sessions.initiate(number, true, cx.output.message_buffer()) {
            self.send(length, cx.output);
        }
    }

    /// Sends the first `length` bytes of the message buffer.
    fn send(&mut self, length: usize, output: &mut dyn Output) {
        if self.has_endpoint() {
            output.send_message(self.endpoint.into(), length);
            self.sent += length as u64;
        }
    }

    /// Handles an initiation to one of our keys. Keeps a newly created session only if the message is valid: an
    /// attacker needs only public keys to forge an initiation that gets this far.
    ///
    /// A peer without a session does not remember the last initiation's timestamp, so an old message can be
    /// replayed. The response goes to the real endpoint, and the resulting session is useless to the
    /// attacker.
    pub(crate) fn handle_initiation(
        &mut self,
        message: &[u8],
        to: &KeyPair,
        own: &OwnSide<'_>,
        cx: &mut Context<'_>,
    ) -> Result<(), WireGuardError> {
        let live = self.live.get_or_insert_default();
        let (number, is_new) = live.sessions.number_of(to, &self.key, own.index);
        let handled = self.decapsulate(number, message, cx);
        if let Some(live) = &mut self.live {
            match &handled {
                Ok(_) => live.sessions.await_confirmation(number),
                Err(_) if is_new => live.sessions.remove(number),
                Err(_) => {}
            }
        }
        self.live.take_if(|live| live.sessions.is_empty());
        handled.map(drop)
    }

    /// Handles the response to our initiation.
    pub(crate) fn handle_response(
        &mut self,
        number: u32,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), WireGuardError> {
        self.decapsulate(number, message, cx)?;
        self.complete_handshake(number, cx);
        Ok(())
    }

    /// Handles a cookie, which the next initiation will carry.
    pub(crate) fn handle_cookie(
        &mut self,
        number: u32,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), WireGuardError> {
        self.decapsulate(number, message, cx).map(drop)
    }

    /// Handles a data message.
    pub(crate) fn handle_data(
        &mut self,
        number: u32,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<Decapsulated, WireGuardError> {
        let received = self.decapsulate(number, message, cx)?;
        if self.live.as_mut().is_some_and(|live| live.sessions.confirm(number)) {
            self.complete_handshake(number, cx);
        }
        Ok(received)
    }

    /// Switches to the new session and sends the packets that were queued during the handshake.
    fn complete_handshake(&mut self, number: u32, cx: &mut Context<'_>) {
        self.last_handshake = Some(cx.now);
        let Some(live) = &mut self.live else { return };
        live.sessions.establish(number, cx.now);
        (live.retry, live.attempts) = (None, 0);
        while let Some(live) = &mut self.live
            && let Some(length) = live.sessions.encapsulate_queued(cx.output.message_buffer())
        {
            self.send(length, cx.output);
        }
    }

    fn decapsulate(
        &mut self,
        number: u32,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<Decapsulated, WireGuardError> {
        let Some(live) = &mut self.live else { return Err(WireGuardError::NoCurrentSession) };
        let is_data = message.first() == Some(&DATA);
        let room = if is_data { cx.output.packet_buffer() } else { cx.output.message_buffer() };
        let received = match live.sessions.decapsulate(number, message, room) {
            TunnResult::Err(error) => return Err(error),
            TunnResult::WriteToNetwork(answer) => {
                let length = answer.len();
                self.send(length, cx.output);
                Decapsulated::Control
            }
            TunnResult::WriteToTunnelV4(packet, source) => {
                let length = packet.len();
                self.deliver(length, source.into(), cx.output)
            }
            TunnResult::WriteToTunnelV6(packet, source) => {
                let length = packet.len();
                self.deliver(length, source.into(), cx.output)
            }
            TunnResult::Done => Decapsulated::Control,
        };
        self.received += message.len() as u64;
        Ok(received)
    }

    /// Delivers the decrypted packet to this host if its source address is the peer's (whitepaper, 2).
    fn deliver(&self, length: usize, source: IpAddr, output: &mut dyn Output) -> Decapsulated {
        if !self.allowed_ips.contains(&source) {
            return Decapsulated::ForgedSource;
        }
        output.deliver_packet(length);
        Decapsulated::Delivered
    }

    /// Runs boringtun's timers. Drops sessions whose keys have expired.
    pub(crate) fn tick(&mut self, own: &OwnSide<'_>, cx: &mut Context<'_>) {
        for position in 0..self.live.as_ref().map_or(0, |live| live.sessions.len()) {
            let Some(live) = &mut self.live else { return };
            let output = live.sessions.update_timers(position, cx.output.message_buffer());
            if let TimerOutput::Message { length, is_initiation } = output {
                if is_initiation {
                    live.initiated_at = Some(cx.now);
                }
                self.send(length, cx.output);
            }
        }
        let is_own = |key: &_| own.keys.all(cx.now).any(|own| own.public == *key);
        self.live.take_if(|live| {
            live.sessions.remove_expired(cx.now, is_own);
            live.sessions.is_empty()
        });
    }
}

impl LivePeer {
    fn initiated(&mut self, now: Instant) {
        self.initiated_at = Some(now);
        self.attempts = self.attempts.wrapping_add(1);
    }

    fn initiated_recently(&self, now: Instant) -> bool {
        self.initiated_at.is_some_and(|at| now.duration_since(at) < INITIATION_INTERVAL)
    }
}

/// Whether the endpoint is set: neither address nor port is zero.
fn is_set(endpoint: SocketAddrV4) -> bool {
    !endpoint.ip().is_unspecified() && endpoint.port() != 0
}
