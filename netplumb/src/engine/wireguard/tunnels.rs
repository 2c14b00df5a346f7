//! The state machine of one interface: packets and messages in, messages and packets out. Does no I/O.
//!
//! A message belongs to the peer given by the receiver index it carries, or by the static key in an
//! initiation. A packet belongs to the peer with its exact destination address.
//!
//! Endpoints do not roam: there is no NAT between members, and each member's record contains its endpoint. A valid
//! message is accepted from any address, but replies go to the configured endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::{HandshakeInit, Packet, Tunn, TunnResult};
use tokio::time::Instant;

use super::keys::{InterfaceKeys, KeyPair};
use super::peer::{Decapsulated, OwnSide, PeerTunnel};
use super::session::NUMBER_BITS;
use crate::engine::output::Context;
use crate::engine::packets::packet;
use crate::engine::packets::segments::Segments;
use crate::engine::{Counters, Interface, InterfaceState, PeerConfig, PeerState};
use crate::model::state::{InterfaceConfig, PrivateKey, PublicKey};

/// The WireGuard whitepaper's Reject-After-Messages limit, 2^64 - 2^13 - 1. We enforce it because boringtun does not,
/// and a higher counter could cause an overflow there.
const REJECT_AFTER_MESSAGES: u64 = u64::MAX - (1 << 13);

/// Maximum ICMP errors per second.
const ERRORS_PER_SECOND: u32 = 100;

/// Number of bits in a session index that boringtun lets the caller choose.
pub(crate) const INDEX_BITS: u32 = 24;
/// Number of index bits that hold the peer's slot. The remaining bits hold the session number.
const SLOT_BITS: u32 = INDEX_BITS - NUMBER_BITS;

/// The peers of one interface and their sessions.
pub(crate) struct Tunnels {
    keys: InterfaceKeys,
    mtu: usize,
    address: Ipv4Addr,
    address6: Option<Ipv6Addr>,
    /// Peers by slot. A session's index on the wire is its number and the slot, XORed with `index_mask`, so that
    /// indexes from before a restart match no peer.
    peers: Vec<Option<PeerTunnel>>,
    free: Vec<u32>,
    index_mask: u32,
    /// Slots sorted by their peers' public keys.
    by_key: Vec<u32>,
    by_address: BTreeMap<IpAddr, u32>,
    by_endpoint: BTreeMap<SocketAddrV4, u32>,
    /// Slots of peers with a session. Only these have timers.
    live: BTreeSet<u32>,
    retries: BTreeSet<(Instant, u32)>,
    errors: ErrorBudget,
    counters: Counters,
}

impl Tunnels {
    pub(crate) fn new(config: &InterfaceConfig, now: Instant) -> Tunnels {
        Tunnels {
            keys: InterfaceKeys::new(&config.private_key),
            mtu: config.mtu as usize,
            address: config.address,
            address6: config.address6,
            peers: Vec::new(),
            free: Vec::new(),
            index_mask: rand::random::<u32>() >> (32 - INDEX_BITS),
            by_key: Vec::new(),
            by_address: BTreeMap::new(),
            by_endpoint: BTreeMap::new(),
            live: BTreeSet::new(),
            retries: BTreeSet::new(),
            errors: ErrorBudget { left: ERRORS_PER_SECOND, since: now },
            counters: Counters::default(),
        }
    }

    /// Replaces the interface's private key. Existing sessions remain in use until the peers learn the new key and
    /// start new sessions.
    pub(crate) fn set_key(&mut self, key: &PrivateKey, now: Instant) {
        self.keys.replace(key, now);
    }

    pub(crate) fn set_address(&mut self, address: Ipv4Addr, address6: Option<Ipv6Addr>) {
        (self.address, self.address6) = (address, address6);
    }

    pub(crate) fn set_mtu(&mut self, mtu: u32) {
        self.mtu = mtu as usize;
    }

    /// The interface's current settings, with these descriptors.
    pub(crate) fn interface(&self, tun: Arc<OwnedFd>, udp: Arc<OwnedFd>) -> Interface {
        let config = InterfaceConfig {
            private_key: PrivateKey(self.keys.current.private.to_bytes()),
            mtu: self.mtu as u32,
            address: self.address,
            address6: self.address6,
        };
        Interface { tun, udp, config }
    }

    /// Adds or changes a peer. As in the kernel, assigning an address to one peer removes it from any other. Returns
    /// false if there are 2^21 peers already.
    pub(crate) fn set_peer(&mut self, config: &PeerConfig, cx: &mut Context<'_>) -> bool {
        let PeerConfig { key, endpoint, ref allowed_ips, initiate_handshake } = *config;
        let Some(slot) = self.slot_for(key, endpoint) else { return false };
        self.remove_lookups(slot);
        self.by_endpoint.insert(endpoint, slot);
        for address in allowed_ips {
            if let Some(previous) = self.by_address.insert(*address, slot)
                && let Some(peer) = self.peers[previous as usize].as_mut()
            {
                peer.allowed_ips.remove(address);
            }
        }
        self.with_peer(slot, cx, |peer, own, cx| {
            peer.endpoint = endpoint;
            peer.allowed_ips = allowed_ips.clone();
            if initiate_handshake {
                peer.start_handshake(own, cx);
            }
        });
        true
    }

    /// Gives a peer a new key. If the peer has a session, starts a handshake and keeps using that session until the
    /// handshake completes. Behaves like [`Tunnels::set_peer`] if no peer has the former key.
    pub(crate) fn replace_peer(
        &mut self,
        former: &PublicKey,
        config: &PeerConfig,
        cx: &mut Context<'_>,
    ) -> bool {
        let mut is_live = false;
        if let (Ok(old), Err(_)) = (self.key_position(former), self.key_position(&config.key)) {
            let slot = self.by_key.remove(old);
            let position = self.key_position(&config.key).unwrap_or_else(|position| position);
            self.by_key.insert(position, slot);
            if let Some(peer) = &mut self.peers[slot as usize] {
                // As in the kernel, counters belong to a key. Otherwise the agent would count these bytes again.
                (peer.key, peer.received, peer.sent) = (config.key, 0, 0);
                is_live = peer.is_live();
            }
        } else {
            self.remove_peer(former);
        }
        self.set_peer(&PeerConfig { initiate_handshake: is_live, ..config.clone() }, cx)
    }

    pub(crate) fn remove_peer(&mut self, key: &PublicKey) {
        if let Ok(position) = self.key_position(key) {
            let slot = self.by_key.remove(position);
            self.remove_lookups(slot);
            self.live.remove(&slot);
            if let Some(due) = self.peers[slot as usize].take().and_then(|peer| peer.retry_due()) {
                self.retries.remove(&(due, slot));
            }
            self.free.push(slot);
        }
    }

    pub(crate) fn state(&self, now: Instant) -> InterfaceState {
        let peers = self.peers.iter().flatten().map(|peer| {
            let state = PeerState {
                endpoint: peer.endpoint,
                allowed_ips: peer.allowed_ips.clone(),
                last_handshake: peer.last_handshake.map(|at| now.duration_since(at)),
                received: peer.received,
                sent: peer.sent,
            };
            (peer.key, state)
        });
        InterfaceState {
            public_key: PublicKey(self.keys.current.public.to_bytes()),
            peers: peers.collect(),
            counters: self.counters,
        }
    }

    /// Sends packets from this host to their peer. All must have the same destination.
    pub(crate) fn handle_packets(&mut self, packets: &mut Segments<'_>, cx: &mut Context<'_>) {
        let Some((_, to)) = packet::addresses(packets.unsplit()) else {
            self.count_malformed();
            return;
        };
        let peer = self.by_address.get(&to).copied();
        let Some(slot) = peer.filter(|slot| self.peer(*slot).is_some_and(PeerTunnel::has_endpoint)) else {
            while let Some(packet) = packets.next_packet() {
                self.reject_packet(packet, cx);
            }
            return;
        };
        let mtu = self.mtu;
        self.with_peer(slot, cx, |peer, own, cx| {
            while let Some(packet) = packets.next_padded(mtu) {
                peer.encapsulate(packet, own, cx);
            }
        });
    }

    /// Counts data from this host that is not a valid packet.
    pub(crate) fn count_malformed(&mut self) {
        self.counters.malformed += 1;
    }

    /// Handles a message from the network.
    pub(crate) fn handle_message(&mut self, from: SocketAddrV4, message: &[u8], cx: &mut Context<'_>) {
        match Tunn::parse_incoming_packet(message) {
            Err(_) => self.counters.malformed += 1,
            Ok(Packet::HandshakeInit(initiation)) => {
                if let Some(to) = self.admit_handshake(from, message, cx) {
                    self.handle_initiation(&initiation, &to, message, cx);
                }
            }
            Ok(Packet::HandshakeResponse(response)) => {
                if self.admit_handshake(from, message, cx).is_some() {
                    self.handle_reply(response.receiver_idx, cx, |peer, number, cx| {
                        peer.handle_response(number, message, cx)
                    });
                }
            }
            Ok(Packet::PacketCookieReply(cookie)) => {
                self.handle_reply(cookie.receiver_idx, cx, |peer, number, cx| {
                    peer.handle_cookie(number, message, cx)
                });
            }
            Ok(Packet::PacketData(data)) => self.handle_data(data.receiver_idx, from, message, cx),
        }
    }

    /// When to call [`Tunnels::retry`].
    pub(crate) fn retry_due(&self) -> Option<Instant> {
        self.retries.first().map(|(due, _)| *due)
    }

    /// Repeats initiations that are due.
    pub(crate) fn retry(&mut self, cx: &mut Context<'_>) {
        while let Some(&(due, slot)) = self.retries.first()
            && due <= cx.now
        {
            self.with_peer(slot, cx, |peer, own, cx| peer.retry(own, cx));
        }
    }

    /// Whether [`Tunnels::tick`] has to be called.
    pub(crate) fn has_live_peers(&self) -> bool {
        !self.live.is_empty()
    }

    /// Runs the timers of all sessions. Must be called four times a second.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        for slot in self.live.clone() {
            self.with_peer(slot, cx, |peer, own, cx| peer.tick(own, cx));
        }
    }

    /// Checks a handshake message before any X25519 operation, and returns the local key that it is addressed to. Its
    /// `mac1` must be valid. Above the rate limit it must also carry a cookie that proves its source address
    /// (whitepaper, 5.4.7). Only configured endpoints are offered a cookie.
    fn admit_handshake(
        &mut self,
        from: SocketAddrV4,
        message: &[u8],
        cx: &mut Context<'_>,
    ) -> Option<Arc<KeyPair>> {
        let source = Some(IpAddr::V4(*from.ip()));
        for key in self.keys.all(cx.now) {
            key.limiter.reset_count();
            match key.limiter.verify_packet(source, message, cx.output.message_buffer()) {
                Ok(_) => return Some(key.clone()),
                Err(TunnResult::WriteToNetwork(cookie)) => {
                    self.counters.rate_limited += 1;
                    if self.by_endpoint.contains_key(&from) {
                        let length = cookie.len();
                        cx.output.send_message(from.into(), length);
                    }
                    return None;
                }
                Err(_) => {}
            }
        }
        self.counters.malformed += 1;
        None
    }

    fn handle_initiation(
        &mut self,
        initiation: &HandshakeInit<'_>,
        to: &KeyPair,
        message: &[u8],
        cx: &mut Context<'_>,
    ) {
        let sender = parse_handshake_anon(&to.private, &to.public, initiation)
            .ok()
            .and_then(|half| self.key_position(&PublicKey(half.peer_static_public)).ok())
            .map(|position| self.by_key[position]);
        let Some(slot) = sender else {
            self.counters.unknown_peers += 1;
            return;
        };
        let result = self.with_peer(slot, cx, |peer, own, cx| {
            let result = peer.handle_initiation(message, to, own, cx);
            if matches!(result, Err(WireGuardError::WrongTai64nTimestamp)) {
                // Either a replay, or the peer's clock was set back. Such a peer can respond but not initiate
                // until its clock has caught up, so we initiate. An attacker gains nothing from that.
                peer.replace_lost_session(own, cx);
            }
            result
        });
        self.count_result(result);
    }

    /// Handles a reply to one of our messages, for the session with this index.
    fn handle_reply(
        &mut self,
        index: u32,
        cx: &mut Context<'_>,
        handle: impl FnOnce(&mut PeerTunnel, u32, &mut Context<'_>) -> Result<(), WireGuardError>,
    ) {
        let (slot, number) = self.session_by_index(index);
        let result = self.with_peer(slot, cx, |peer, _, cx| handle(peer, number, cx));
        self.count_result(result);
    }

    fn handle_data(&mut self, index: u32, from: SocketAddrV4, message: &[u8], cx: &mut Context<'_>) {
        if has_invalid_counter(message) {
            self.counters.malformed += 1;
            return;
        }
        let (slot, number) = self.session_by_index(index);
        let received = self.with_peer(slot, cx, |peer, _, cx| peer.handle_data(number, message, cx));
        match received {
            Some(Ok(Decapsulated::Control | Decapsulated::Delivered)) => {}
            Some(Ok(Decapsulated::ForgedSource)) => self.counters.forged_sources += 1,
            Some(Err(WireGuardError::DuplicateCounter | WireGuardError::InvalidCounter)) => {
                self.counters.replayed += 1;
            }
            Some(Err(WireGuardError::InvalidPacket)) => self.counters.malformed += 1,
            _ => self.handle_unknown_session(from, cx),
        }
    }

    /// Handles a data message for an unknown session by starting a handshake with its sender. Otherwise, after this
    /// engine restarts, the peer would keep using the old session for another 15 s.
    fn handle_unknown_session(&mut self, from: SocketAddrV4, cx: &mut Context<'_>) {
        self.counters.no_session += 1;
        if let Some(slot) = self.by_endpoint.get(&from).copied() {
            self.with_peer(slot, cx, |peer, own, cx| peer.replace_lost_session(own, cx));
        }
    }

    fn reject_packet(&mut self, packet: &[u8], cx: &mut Context<'_>) {
        self.counters.unreachable += 1;
        if let Some(error) = packet::unreachable(packet, self.address, self.address6)
            && self.errors.spend(cx.now)
        {
            cx.output.packet_buffer()[..error.len()].copy_from_slice(&error);
            cx.output.deliver_packet(error.len());
        }
    }

    fn count_result(&mut self, result: Option<Result<(), WireGuardError>>) {
        match result {
            Some(Ok(())) => (),
            Some(Err(WireGuardError::WrongTai64nTimestamp)) => self.counters.replayed += 1,
            _ => self.counters.no_session += 1,
        }
    }

    /// Runs `act` on a peer, then updates the timers.
    fn with_peer<R>(
        &mut self,
        slot: u32,
        cx: &mut Context<'_>,
        act: impl FnOnce(&mut PeerTunnel, &OwnSide<'_>, &mut Context<'_>) -> R,
    ) -> Option<R> {
        let peer = self.peers.get_mut(slot as usize)?.as_mut()?;
        let (was_live, was_due) = (peer.is_live(), peer.retry_due());
        let index = |number: u32| (number << SLOT_BITS | slot) ^ self.index_mask;
        let result = act(peer, &OwnSide { keys: &self.keys, index: &index }, cx);
        let (live, due) = (peer.is_live(), peer.retry_due());
        if was_due != due {
            was_due.map(|due| self.retries.remove(&(due, slot)));
            due.map(|due| self.retries.insert((due, slot)));
        }
        if was_live != live {
            if live {
                self.live.insert(slot)
            } else {
                self.live.remove(&slot)
            };
        }
        Some(result)
    }

    fn peer(&self, slot: u32) -> Option<&PeerTunnel> {
        self.peers.get(slot as usize)?.as_ref()
    }

    /// Splits an index from the wire into the peer's slot and the session number.
    fn session_by_index(&self, index: u32) -> (u32, u32) {
        let index = (index >> (32 - INDEX_BITS)) ^ self.index_mask;
        (index & ((1 << SLOT_BITS) - 1), index >> SLOT_BITS)
    }

    fn slot_for(&mut self, key: PublicKey, endpoint: SocketAddrV4) -> Option<u32> {
        let position = match self.key_position(&key) {
            Ok(position) => return Some(self.by_key[position]),
            Err(position) => position,
        };
        let slot = self.free.pop().unwrap_or(self.peers.len() as u32);
        if slot >> SLOT_BITS != 0 {
            return None;
        }
        if slot as usize == self.peers.len() {
            self.peers.push(None);
        }
        self.peers[slot as usize] = Some(PeerTunnel::new(key, endpoint));
        self.by_key.insert(position, slot);
        Some(slot)
    }

    /// Position of the key's slot in `by_key`, or where to insert it.
    fn key_position(&self, key: &PublicKey) -> Result<usize, usize> {
        self.by_key.binary_search_by(|slot| self.peer(*slot).map(|peer| &peer.key).cmp(&Some(key)))
    }

    /// Removes the peer's addresses and endpoint from the lookup tables.
    fn remove_lookups(&mut self, slot: u32) {
        let Some(peer) = self.peers[slot as usize].as_ref() else { return };
        for address in &peer.allowed_ips {
            self.by_address.remove(address);
        }
        if self.by_endpoint.get(&peer.endpoint) == Some(&slot) {
            self.by_endpoint.remove(&peer.endpoint);
        }
    }
}

/// Whether a data message is past the limit. Its length has already been checked (whitepaper, 5.4.6).
pub(crate) fn has_invalid_counter(message: &[u8]) -> bool {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&message[8..16]);
    u64::from_le_bytes(bytes) >= REJECT_AFTER_MESSAGES
}

struct ErrorBudget {
    left: u32,
    since: Instant,
}

impl ErrorBudget {
    fn spend(&mut self, now: Instant) -> bool {
        if now.duration_since(self.since) >= Duration::from_secs(1) {
            *self = ErrorBudget { left: ERRORS_PER_SECOND, since: now };
        }
        let allowed = self.left > 0;
        self.left = self.left.saturating_sub(1);
        allowed
    }
}
