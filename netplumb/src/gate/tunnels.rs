//! Finds the guest of each message, and keeps strangers from causing work. No I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::{Packet, Tunn, TunnResult};
use ipnet::Ipv6Net;
use tokio::time::Instant;

use super::GateActivity;
use super::guest_tunnel::{DropCause, GuestTunnel};
use crate::engine::output::{Context, UdpPath};
use crate::engine::packets::segments::Segments;
use crate::engine::wireguard::keys::KeyPair;
use crate::engine::wireguard::tunnels::{INDEX_BITS, has_invalid_counter};
use crate::model::state::{PrivateKey, PublicKey};

/// Under load, how many handshake messages one sender may send in a tick. The kernel allows as many.
const HANDSHAKES_PER_TICK: u32 = 5;

/// The tunnels of all guests.
pub(super) struct GuestTunnels {
    own: KeyPair,
    /// By the index that messages carry. It is random, so that messages for an earlier gate match no guest.
    tunnels: BTreeMap<u32, GuestTunnel>,
    /// The handshake messages with a cookie in this tick, by sender. Each new entry costs a handshake, which bounds them.
    handshakes: BTreeMap<IpAddr, u32>,
    drops: BTreeMap<&'static str, u64>,
}

/// The index of the tunnel that a message claims to belong to. None for an initiation.
pub(super) fn index_of(message: &[u8]) -> Option<u32> {
    let receiver = match Tunn::parse_incoming_packet(message).ok()? {
        Packet::HandshakeInit(_) => return None,
        Packet::HandshakeResponse(response) => response.receiver_idx,
        Packet::PacketCookieReply(cookie) => cookie.receiver_idx,
        Packet::PacketData(data) => data.receiver_idx,
    };
    Some(receiver >> (32 - INDEX_BITS))
}

impl GuestTunnels {
    pub(super) fn new(key: &PrivateKey) -> GuestTunnels {
        GuestTunnels {
            own: KeyPair::new(key),
            tunnels: BTreeMap::new(),
            handshakes: BTreeMap::new(),
            drops: BTreeMap::new(),
        }
    }

    /// Returns the new tunnel's index.
    pub(super) fn add(
        &mut self,
        key: PublicKey,
        address: Ipv4Addr,
        former_path: Option<UdpPath>,
        cx: &mut Context<'_>,
    ) -> u32 {
        let mut index = rand::random_range(0..1 << INDEX_BITS);
        while self.tunnels.contains_key(&index) {
            index = (index + 1) % (1 << INDEX_BITS);
        }

        let mut tunnel = GuestTunnel::new(&self.own, index, key, address);
        tunnel.path = former_path;
        tunnel.resume(cx);
        self.tunnels.insert(index, tunnel);
        index
    }

    pub(super) fn remove(&mut self, index: u32) {
        self.tunnels.remove(&index);
    }

    pub(super) fn indexes(&self) -> BTreeMap<PublicKey, u32> {
        self.tunnels.iter().map(|(index, tunnel)| (tunnel.key, *index)).collect()
    }

    pub(super) fn activity(&self, now: Instant) -> GateActivity {
        let tunnels = self.tunnels.values().map(|tunnel| (tunnel.key, tunnel.activity(now))).collect();
        GateActivity { tunnels, drops: self.drops.clone() }
    }

    pub(super) fn count_drops(&mut self, cause: DropCause, count: u64) {
        *self.drops.entry(cause.name()).or_default() += count;
    }

    /// Must be called four times a second.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        self.handshakes.clear();
        for tunnel in self.tunnels.values_mut() {
            tunnel.tick(cx);
        }
    }

    /// Sends packets from a guest's TUN device to that guest.
    pub(super) fn handle_packets(&mut self, index: u32, packets: &mut Segments<'_>, cx: &mut Context<'_>) {
        if let Some(tunnel) = self.tunnels.get_mut(&index)
            && let Err(cause) = tunnel.handle_packets(packets, cx)
        {
            self.count_drops(cause, packets.count() as u64);
        }
    }

    /// Handles any bytes from anybody. A delivered packet belongs to the tunnel that [`index_of`] names.
    pub(super) fn handle_message(&mut self, from: UdpPath, message: &[u8], cx: &mut Context<'_>) {
        if let Err(cause) = self.dispatch(from, message, cx) {
            self.count_drops(cause, 1);
        }
    }

    fn dispatch(&mut self, from: UdpPath, message: &[u8], cx: &mut Context<'_>) -> Result<(), DropCause> {
        match Tunn::parse_incoming_packet(message).map_err(|_| DropCause::Malformed)? {
            Packet::HandshakeInit(initiation) => {
                self.admit_handshake(from, message, cx)?;
                let sender = parse_handshake_anon(&self.own.private, &self.own.public, &initiation)
                    .map_err(|_| DropCause::Malformed)?;
                let tunnel =
                    self.tunnels.values_mut().find(|tunnel| tunnel.key.0 == sender.peer_static_public);
                tunnel.ok_or(DropCause::UnknownKey)?.handle_initiation(from, message, cx)
            }
            Packet::HandshakeResponse(_) => {
                self.admit_handshake(from, message, cx)?;
                self.tunnel_of(message)?.handle_reply(from, message, cx)
            }
            Packet::PacketCookieReply(_) => self.tunnel_of(message)?.handle_reply(from, message, cx),
            Packet::PacketData(_) if has_invalid_counter(message) => Err(DropCause::Malformed),
            Packet::PacketData(_) => {
                let result = self.tunnel_of(message).and_then(|tunnel| tunnel.handle_data(from, message, cx));
                if result == Err(DropCause::NoSession)
                    && let Some(tunnel) = self.tunnels.values_mut().find(|tunnel| tunnel.path == Some(from))
                {
                    tunnel.resume(cx);
                }
                result
            }
        }
    }

    fn tunnel_of(&mut self, message: &[u8]) -> Result<&mut GuestTunnel, DropCause> {
        index_of(message).and_then(|index| self.tunnels.get_mut(&index)).ok_or(DropCause::NoSession)
    }

    /// Checks a handshake message before any X25519 operation. Its sender has to know the gate's public key, and under load
    /// has to prove its address with a cookie (whitepaper, 5.3).
    fn admit_handshake(
        &mut self,
        from: UdpPath,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Result<(), DropCause> {
        self.own.limiter.reset_count();
        match self.own.limiter.verify_packet(Some(from.remote.ip()), message, cx.output.message_buffer()) {
            Ok(_) => {}
            Err(TunnResult::WriteToNetwork(cookie)) => {
                let length = cookie.len();
                cx.output.send_message(from, length);
                return Err(DropCause::RateLimited);
            }
            Err(_) => return Err(DropCause::Malformed),
        }

        let has_cookie = !message.ends_with(&[0; 16]);
        if has_cookie {
            let count = self.handshakes.entry(sender(from)).or_default();
            *count += 1;
            if *count > HANDSHAKES_PER_TICK {
                return Err(DropCause::RateLimited);
            }
        }
        Ok(())
    }
}

/// One machine usually has a whole /64.
fn sender(path: UdpPath) -> IpAddr {
    match path.remote.ip() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Net::new_assert(address, 64).network().into(),
    }
}
