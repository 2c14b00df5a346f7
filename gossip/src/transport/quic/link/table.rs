//! The open links, and the choice of a link for each host.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::silence::{LinkAction, LinkSample, SilenceWatch};
use super::{LinkPlan, LinkRoute, LinkSocket};
use crate::id::HostId;
use crate::records::stand_in::{LinkId, is_private};
use crate::transport::datagram::{Cutter, Dropped, PACKET_BYTES_MAX, PacketLabel};
use crate::transport::prefixes::Prefixes;
use crate::transport::quic::hello::{DONE, LinkHello};
use crate::transport::quic::peer::Established;
use crate::transport::quic::stream::Backlog;
use crate::transport::quic::tls::LINK_QUEUE_BYTES;

/// One open link.
#[derive(Debug)]
pub(super) struct OpenLink {
    pub(super) id: LinkId,
    pub(super) established: Established,
    pub(super) hello: LinkHello,
    pub(super) socket: LinkSocket,
    /// Set over TCP.
    pub(super) backlog: Option<Arc<Backlog>>,
    pub(super) cutter: Mutex<Cutter>,
    /// What the other host has offered.
    pub(super) prefixes: Mutex<Prefixes>,
    /// Messages for the link's stream.
    pub(super) outbox: mpsc::Sender<Bytes>,
    pub(super) silence: Mutex<SilenceWatch>,
}

/// What a message on a link's stream is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageKind {
    /// A packet of gossip's second endpoint.
    Gossip = 1,
    /// The sender has opened its NAT. The receiver dials it, and answers with `Dial`.
    Knock = 2,
    /// The sender has dialled, which has opened its NAT too.
    Dial = 3,
    /// The hosts that are linked to a relay.
    Roster = 4,
    /// A number for the prefix of packets on this link.
    Prefix = 5,
    /// A short digest for the other end of the link. No relay passes it on: it would be able to forge it.
    ShortDigest = 6,
    /// Asks only for QUIC's acknowledgement, so an agent need not know this kind.
    Ping = 7,
}

/// Longest message other than a roster, in bytes.
pub(super) const LINK_MESSAGE_BYTES_MAX: usize = 1500;
/// Set in the kind of a message that a relay has passed on. `host` is then the sender instead of the receiver.
pub(super) const RELAYED: u8 = 0x80;

impl MessageKind {
    pub(super) fn of(byte: u8) -> Option<MessageKind> {
        use MessageKind::*;
        [Gossip, Knock, Dial, Roster, Prefix, ShortDigest, Ping]
            .into_iter()
            .find(|kind| *kind as u8 == byte & !RELAYED)
    }
}

/// Encodes a message: kind, host, length and body.
pub(super) fn message(kind: u8, host: LinkId, body: &[u8]) -> Bytes {
    let mut message = BytesMut::with_capacity(11 + body.len());
    message.put_u8(kind);
    message.put_u64(host.0);
    message.put_u16(body.len() as u16);
    message.put_slice(body);
    message.freeze()
}

/// A host that is linked to a relay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RosterEntry {
    pub(super) host: HostId,
    pub(super) advertise: SocketAddr,
    /// Where the relay sees its packets come from.
    pub(super) observed: SocketAddr,
    /// The address of its packets before any NAT.
    pub(super) local: SocketAddr,
    /// Its distance from the relay.
    pub(super) rtt_us: u32,
}

#[derive(Debug, Default)]
pub(crate) struct LinkTable {
    /// The links of each host, the newest last. There are two for a moment if both sides have dialled.
    links: BTreeMap<LinkId, Vec<Arc<OpenLink>>>,
    rosters: BTreeMap<LinkId, BTreeMap<LinkId, RosterEntry>>,
    /// The nearest relay for each host in a roster.
    relays: BTreeMap<LinkId, LinkId>,
    /// The host that has answered at each seed, with its address.
    pub(super) seeds: BTreeMap<String, (SocketAddr, LinkId)>,
}

impl LinkTable {
    /// The link that is used for each linked host.
    pub(super) fn links(&self) -> impl Iterator<Item = &Arc<OpenLink>> {
        self.links.values().filter_map(|links| links.last())
    }

    /// Pings the links that are too quiet, and closes those that no longer answer.
    pub(super) fn check_silence(&self, now: Instant) {
        for link in self.links.values().flatten() {
            link.check_silence(now);
        }
    }

    /// All links to one host, the newest last.
    pub(super) fn all_to(&self, host: LinkId) -> &[Arc<OpenLink>] {
        self.links.get(&host).map_or(&[], Vec::as_slice)
    }

    pub(super) fn direct(&self, host: LinkId) -> Option<&Arc<OpenLink>> {
        self.all_to(host).last()
    }

    /// The link that packets for a host take: its own, or else a relay's.
    pub(super) fn route(&self, host: LinkId) -> Option<&Arc<OpenLink>> {
        self.direct(host).or_else(|| self.direct(*self.relays.get(&host)?))
    }

    /// Whether any relay of the plan has sent its roster.
    pub(super) fn has_relay(&self) -> bool {
        !self.relays.is_empty()
    }

    /// What the nearest relay says about a host.
    pub(super) fn relayed_entry(&self, host: LinkId) -> Option<&RosterEntry> {
        self.rosters.get(self.relays.get(&host)?)?.get(&host)
    }

    /// Queues a message for a host. Drops it if there is no path or no room, as a network would.
    pub(super) fn send(&self, kind: MessageKind, to: LinkId, body: &[u8]) {
        if let Some(link) = self.route(to) {
            _ = link.outbox.try_send(message(kind as u8, to, body));
        }
    }

    /// The host that has answered at an address, or else the only one that advertises it.
    pub(super) fn claimant(&self, address: SocketAddr) -> Option<LinkId> {
        let seed = self.seeds.values().find(|(at, _)| *at == address).map(|(_, id)| *id);
        let linked =
            self.links().filter(|link| link.established.hello.advertise == address).map(|link| link.id);
        let listed = self.relays.keys().copied();
        let listed =
            listed.filter(|id| self.relayed_entry(*id).is_some_and(|entry| entry.advertise == address));
        let mut claimants = linked.chain(listed);
        seed.or_else(|| claimants.next().filter(|first| claimants.all(|other| other == *first)))
    }

    pub(super) fn describe(&self, host: LinkId, local: SocketAddr) -> Option<LinkRoute> {
        let link = self.route(host)?;
        let (address, socket, rtt) = (link.address(), link.socket, link.established.connection.rtt());
        if link.id == host {
            let is_untranslated = (link.hello.local, link.hello.sees) == (address, local);
            let (there, here) = (address.ip(), link.hello.sees.ip());
            let is_nearby = is_untranslated || there == here || is_private(there) || is_private(here);
            return Some(LinkRoute { relay: None, address, is_untranslated, is_nearby, socket, rtt });
        }
        let (entry, relay) = (self.relayed_entry(host)?, Some(link.established.hello.host.clone()));
        let rtt = rtt + Duration::from_micros(entry.rtt_us.into());
        Some(LinkRoute {
            relay,
            address: entry.observed,
            is_untranslated: false,
            is_nearby: false,
            socket,
            rtt,
        })
    }

    pub(super) fn add(&mut self, link: Arc<OpenLink>) {
        self.links.entry(link.id).or_default().push(link);
    }

    pub(super) fn remove(&mut self, link: &Arc<OpenLink>) {
        let links = self.links.entry(link.id).or_default();
        links.retain(|other| !Arc::ptr_eq(other, link));
        if links.is_empty() {
            self.links.remove(&link.id);
            self.rosters.remove(&link.id);
        }
    }

    pub(super) fn set_roster(&mut self, relay: LinkId, roster: Vec<RosterEntry>) {
        self.rosters
            .insert(relay, roster.into_iter().map(|entry| (LinkId::of(&entry.host), entry)).collect());
    }

    /// Finds the nearest relay for each host. Ignores the rosters of hosts that this one has not chosen as relays.
    pub(super) fn choose_relays(&mut self, plan: &LinkPlan) {
        let seeds = plan.seeds.iter().chain(&plan.calls).filter_map(|seed| Some(self.seeds.get(seed)?.1));
        let mut ways = Vec::new();
        for relay in plan.relays.keys().map(LinkId::of).chain(seeds) {
            let Some((link, roster)) = self.direct(relay).zip(self.rosters.get(&relay)) else { continue };
            let rtt = link.established.connection.rtt();
            ways.extend(
                roster
                    .iter()
                    .map(|(id, entry)| (rtt + Duration::from_micros(entry.rtt_us.into()), *id, relay)),
            );
        }
        ways.sort_unstable();
        self.relays.clear();
        for (_, host, relay) in ways {
            self.relays.entry(host).or_insert(relay);
        }
    }
}

impl OpenLink {
    /// Sends packets, and returns their bytes.
    pub(super) fn send(&self, label: PacketLabel, packets: &[Vec<u8>]) -> Result<usize, Dropped> {
        let (connection, bytes) = (&self.established.connection, packets.iter().map(Vec::len).sum());
        if packets.iter().any(|packet| !(1..=PACKET_BYTES_MAX).contains(&packet.len())) {
            return Err(Dropped::Malformed);
        }
        // quinn would make room by dropping single pieces of older packets.
        let (mut cutter, space) = (self.cutter.lock(), connection.datagram_send_buffer_space());
        if space < bytes + PACKET_BYTES_MAX
            || self.backlog.as_ref().is_some_and(|backlog| backlog.is_congested())
        {
            return Err(Dropped::Queue);
        }
        // quinn reserves the room for one datagram's handle.
        if space + size_of::<Bytes>() >= LINK_QUEUE_BYTES {
            cutter.flushed();
        }
        let send = |datagram| connection.send_datagram(datagram).map_err(|_| Dropped::NoPath);
        let (prefixes, bytes_max) = (self.prefixes.lock(), connection.max_datagram_size().unwrap_or(0));
        for packet in packets {
            match prefixes.compress(label, packet, bytes_max) {
                Some(datagram) => send(datagram)?,
                None => cutter.cut(label, packet).try_for_each(send)?,
            }
        }
        Ok(bytes)
    }

    /// Makes the link close unless the other host answers. A full outbox does that too.
    pub(super) fn ping(&self) {
        _ = self.outbox.try_send(message(MessageKind::Ping as u8, self.id, &[]));
    }

    fn check_silence(&self, now: Instant) {
        let connection = &self.established.connection;
        let quinn::ConnectionStats { frame_rx, frame_tx, path, .. } = connection.stats();
        let sample = LinkSample {
            received: frame_rx.acks + frame_rx.datagram + frame_rx.stream + frame_rx.ping,
            received_packets: frame_rx.datagram,
            sent: frame_tx.datagram + frame_tx.stream + frame_tx.ping + frame_tx.immediate_ack,
            rtt: path.rtt,
        };

        let action = self.silence.lock().update(sample, now);
        match action {
            Some(LinkAction::Ping) => self.ping(),
            Some(LinkAction::Close) => {
                tracing::debug!(host = %self.established.hello.host, rtt = ?path.rtt, "a link does not answer");
                connection.close(DONE, b"silent");
            }
            None => {}
        }
    }

    /// Where the other host's packets come from now.
    pub(super) fn address(&self) -> SocketAddr {
        let address = self.established.connection.remote_address();
        SocketAddr::new(address.ip().to_canonical(), address.port())
    }
}
