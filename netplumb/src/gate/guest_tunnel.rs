//! The WireGuard session with one device. No I/O.

use std::net::Ipv4Addr;
use std::time::Duration;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::{Tunn, TunnResult};
use tokio::time::Instant;

use super::TunnelActivity;
use crate::engine::output::{Context, UdpPath};
use crate::engine::packets::segments::Segments;
use crate::engine::wireguard::keys::KeyPair;
use crate::model::state::{GUEST_MTU, PublicKey};

/// How long after its last message a device is probably still there.
const PRESENCE: Duration = Duration::from_secs(60);

/// The least time between two attempts to replace a lost session.
const RESUME_INTERVAL: Duration = Duration::from_millis(500);

/// Why a message or a packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DropCause {
    /// It is not WireGuard, or not for this gate's key.
    Malformed,
    UnknownKey,
    NoSession,
    Replayed,
    ForgedSource,
    RateLimited,
    /// The kernel did not take it.
    Overflow,
}

impl DropCause {
    pub(super) fn name(self) -> &'static str {
        match self {
            DropCause::Malformed => "malformed",
            DropCause::UnknownKey => "unknown-key",
            DropCause::NoSession => "no-session",
            DropCause::Replayed => "replayed",
            DropCause::ForgedSource => "forged-source",
            DropCause::RateLimited => "rate-limited",
            DropCause::Overflow => "overflow",
        }
    }

    fn of(result: &TunnResult<'_>) -> DropCause {
        use WireGuardError::{DuplicateCounter, InvalidCounter, InvalidPacket, WrongTai64nTimestamp};
        match result {
            TunnResult::Err(DuplicateCounter | InvalidCounter | WrongTai64nTimestamp) => DropCause::Replayed,
            TunnResult::Err(InvalidPacket) => DropCause::Malformed,
            TunnResult::WriteToTunnelV4(..) | TunnResult::WriteToTunnelV6(..) => DropCause::ForgedSource,
            _ => DropCause::NoSession,
        }
    }
}

pub(super) struct GuestTunnel {
    pub(super) key: PublicKey,
    /// Where the device is.
    pub(super) path: Option<UdpPath>,
    address: Ipv4Addr,
    tunn: Tunn,
    heard_at: Option<Instant>,
    /// When the gate last initiated a handshake, or answered one.
    handshake_at: Option<Instant>,
    received: u64,
    sent: u64,
}

impl GuestTunnel {
    pub(super) fn new(own: &KeyPair, index: u32, key: PublicKey, address: Ipv4Addr) -> GuestTunnel {
        let limiter = Some(own.uncounted_limiter.clone());
        let tunn = Tunn::new(own.private.clone(), key.0.into(), None, None, index, limiter);
        GuestTunnel {
            key,
            path: None,
            address,
            tunn,
            heard_at: None,
            handshake_at: None,
            received: 0,
            sent: 0,
        }
    }

    pub(super) fn activity(&self, now: Instant) -> TunnelActivity {
        let silence = self.heard_at.map(|at| now.duration_since(at));
        TunnelActivity { path: self.path, silence, received: self.received, sent: self.sent }
    }

    fn has_session(&self) -> bool {
        self.heard_at.is_some() && self.tunn.time_since_last_handshake().is_some()
    }

    /// Initiates a handshake with a device that may not know that its session is gone.
    pub(super) fn resume(&mut self, cx: &mut Context<'_>) {
        let is_too_soon = self.handshake_at.is_some_and(|at| cx.now.duration_since(at) < RESUME_INTERVAL);
        if self.path.is_none() || is_too_soon || self.has_session() {
            return;
        }

        self.handshake_at = Some(cx.now);
        let length = message_length(&self.tunn.format_handshake_initiation(cx.output.message_buffer(), true));
        self.send(length, cx);
    }

    /// Answers an initiation. That does not move the tunnel: after a restart, a recorded initiation is valid once more.
    pub(super) fn handle_initiation(
        &mut self,
        from: UdpPath,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), DropCause> {
        let result = self.tunn.decapsulate(None, message, cx.output.message_buffer());
        let length = message_length(&result).ok_or(DropCause::of(&result))?;

        self.handshake_at = Some(cx.now);
        cx.output.send_message(from, length);
        Ok(())
    }

    /// Handles the response to the gate's initiation, or a cookie for the next one.
    pub(super) fn handle_reply(
        &mut self,
        from: UdpPath,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), DropCause> {
        let keepalive_length = match self.tunn.decapsulate(None, message, cx.output.message_buffer()) {
            TunnResult::WriteToNetwork(keepalive) => keepalive.len(),
            TunnResult::Done => return Ok(()),
            other => return Err(DropCause::of(&other)),
        };

        self.note_heard(from, message, cx.now);
        self.send(Some(keepalive_length), cx);
        Ok(())
    }

    pub(super) fn handle_data(
        &mut self,
        from: UdpPath,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), DropCause> {
        match self.tunn.decapsulate(None, message, cx.output.packet_buffer()) {
            TunnResult::WriteToTunnelV4(packet, source) if source == self.address => {
                let length = packet.len();
                cx.output.deliver_packet(length);
            }
            TunnResult::Done => {}
            other => return Err(DropCause::of(&other)),
        }

        self.note_heard(from, message, cx.now);
        Ok(())
    }

    fn note_heard(&mut self, from: UdpPath, message: &[u8], now: Instant) {
        if self.path != Some(from) {
            tracing::debug!(key = %self.key, ?from, "a guest is at a new address");
        }
        self.path = Some(from);
        self.heard_at = Some(now);
        self.received += message.len() as u64;
    }

    /// Sends packets to the device.
    pub(super) fn handle_packets(
        &mut self,
        packets: &mut Segments<'_>,
        cx: &mut Context<'_>,
    ) -> Result<(), DropCause> {
        // boringtun would initiate a handshake. If this host's clock was set back, the device ignores that, and after 90 s
        // boringtun gives up and discards the sessions that work.
        if !self.has_session() {
            // Neither side renews an idle session that the gate has initiated.
            if self.heard_at.is_some_and(|at| cx.now.duration_since(at) < PRESENCE) {
                self.resume(cx);
            }
            return Err(DropCause::NoSession);
        }

        while let Some(packet) = packets.next_padded(GUEST_MTU as usize) {
            let length = message_length(&self.tunn.encapsulate(packet, cx.output.message_buffer()));
            self.send(length, cx);
        }
        Ok(())
    }

    /// Runs boringtun's timers, which are also its clock.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        let length = message_length(&self.tunn.update_timers(cx.output.message_buffer()));
        self.send(length, cx);
    }

    fn send(&mut self, length: Option<usize>, cx: &mut Context<'_>) {
        if let Some(path) = self.path
            && let Some(length) = length
        {
            cx.output.send_message(path, length);
            self.sent += length as u64;
        }
    }
}

fn message_length(result: &TunnResult<'_>) -> Option<usize> {
    match result {
        TunnResult::WriteToNetwork(message) => Some(message.len()),
        _ => None,
    }
}
