//! Links: QUIC connections that carry containers' packets and gossip between hosts that cannot dial each other, directly
//! or through a relay.
//!
//! Packets travel as [datagrams](crate::transport::datagram). Gossip has a second endpoint, whose packets travel on one
//! stream of each link, so its TLS stays end to end and its connections outlive a change of path. A direct link is end to
//! end itself, and carries short digests without that endpoint.

mod attempt;
mod dial;
mod inner;
mod receive;
mod relay;
mod serve;
mod silence;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;

pub(super) use dial::keep;
pub(super) use inner::InnerSocket;
pub use serve::LINKS_MAX;
pub(super) use serve::accept;

use self::relay::Egress;
use self::table::{LINK_MESSAGE_BYTES_MAX, LinkTable, MessageKind, message};
use super::Shared;
use super::hello::DONE;
use super::socket::Socket;
use crate::id::HostId;
use crate::records::stand_in::{LinkId, is_stand_in};
use crate::transport::datagram::{Dropped, PacketLabel};
use crate::transport::queue::Queue;

/// Capacity of the queue of gossip packets that have arrived on links.
const INBOX_MAX: usize = 256;
/// How many dials other hosts can cause at once.
const REQUESTED_DIALS_MAX: usize = 64;
/// How long the reason for a failed dial is reported. Without a relay, dials are repeated much sooner.
const FAILURE_KEPT: Duration = Duration::from_secs(30);

/// The links that a host wants, and what it does for others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkPlan {
    /// Whether it passes on the packets of other hosts.
    pub is_relay: bool,
    /// The most that it passes on, in Mbit/s.
    pub mbit_max: Option<u32>,
    /// Relays that are known only by `address:port` or `name:port`.
    pub seeds: Vec<String>,
    /// Their port for networks that block UDP.
    pub seed_tcp_port: Option<u16>,
    /// Like `seeds`, for invited hosts that cannot dial. They answer to the port that the call comes from.
    pub calls: Vec<String>,
    /// The relays that it uses.
    pub relays: BTreeMap<HostId, Contact>,
    /// Where it last had a direct link to a host. It tries these while it reaches no relay.
    pub former: BTreeMap<HostId, SocketAddr>,
    /// The hosts that it wants a direct link to. Without an address, both sides open their NAT and dial.
    pub direct: BTreeMap<HostId, Option<SocketAddr>>,
    /// On a remote host, the live hosts at each real gossip address.
    pub owners: BTreeMap<SocketAddr, Vec<HostId>>,
}

impl LinkPlan {
    fn has_seed(&self, seed: &String) -> bool {
        let mut of_relays = self.relays.values().filter_map(|contact| contact.seed.as_ref());
        self.seeds.contains(seed) || self.calls.contains(seed) || of_relays.any(|known| known == seed)
    }
}

/// Where a host is dialled.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Contact {
    /// Its addresses, the best first.
    pub addresses: Vec<SocketAddr>,
    /// A `name:port` or `address:port` that a user has given. A host that answers there learns that it is a relay.
    pub seed: Option<String>,
    /// Its port for networks that block UDP.
    pub tcp_port: Option<u16>,
}

/// What a link runs on, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkSocket {
    /// The agent's UDP port.
    Main,
    /// A random UDP port, because a provider may drop one flow. Hole punching fails then.
    Spare,
    /// A TLS stream to a relay's TCP port.
    Tcp,
}

/// How links reach a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkRoute {
    /// The relay; `None` for a direct link.
    pub relay: Option<HostId>,
    /// Where the host's packets come from, as seen by this host or by the relay.
    pub address: SocketAddr,
    /// Whether the link is direct, and each side sees the other at its own address.
    pub is_untranslated: bool,
    /// Whether the link is direct, and may stay within one site. It may pass a router that sends it back inside.
    pub is_nearby: bool,
    /// What this host's link runs on.
    pub socket: LinkSocket,
    /// The round-trip time.
    pub rtt: Duration,
}

/// Takes the first of these packets for the network with this VNI, or several at once. Returns how many.
pub type PacketSink = Box<dyn Fn(u32, &[Vec<u8>]) -> Result<usize, Dropped> + Send + Sync>;

/// The links of one endpoint.
pub(super) struct LinkState {
    own: LinkId,
    /// The address that this host's packets have before any NAT.
    local: SocketAddr,
    socket: Arc<Socket>,
    client: quinn::ClientConfig,
    pub(super) server: Arc<quinn::ServerConfig>,
    plan: watch::Sender<Arc<LinkPlan>>,
    table: Arc<watch::Sender<LinkTable>>,
    inbox: mpsc::Sender<(LinkId, Bytes)>,
    sink: OnceLock<PacketSink>,
    egress: Mutex<Egress>,
    /// What this host tells its linked hosts as a relay.
    roster: watch::Sender<Bytes>,
    requested_dials: Arc<Semaphore>,
    /// Requests from other hosts to dial them.
    knocks: Queue<(LinkId, MessageKind)>,
    reached_at: Queue<(SocketAddr, Option<String>)>,
    /// The last failure of each address or name that was dialled lately.
    failures: Mutex<BTreeMap<String, DialFailure>>,
}

struct DialFailure {
    at: Instant,
    reason: String,
}

impl LinkState {
    fn note_failure(&self, place: String, reason: &dyn Display) {
        tracing::debug!(place, "cannot open a link: {reason}");
        let mut failures = self.failures.lock();
        failures.retain(|_, failure| failure.at.elapsed() < FAILURE_KEPT);
        failures.insert(place, DialFailure { at: Instant::now(), reason: reason.to_string() });
    }

    /// Also returns the socket for gossip's second endpoint.
    pub(super) fn new(
        host: &HostId,
        local: SocketAddr,
        socket: Arc<Socket>,
        (client, server): (quinn::ClientConfig, quinn::ServerConfig),
    ) -> (LinkState, InnerSocket) {
        let (own, table) = (LinkId::of(host), Arc::<watch::Sender<_>>::default());
        let (inbox, received) = mpsc::channel(INBOX_MAX);
        let inner = InnerSocket { own, table: table.clone(), inbox: Mutex::new(received) };
        let state = LinkState {
            own,
            local,
            socket,
            client,
            server: Arc::new(server),
            plan: watch::Sender::default(),
            table,
            inbox,
            sink: OnceLock::new(),
            egress: Mutex::default(),
            roster: watch::Sender::default(),
            requested_dials: Arc::new(Semaphore::new(REQUESTED_DIALS_MAX)),
            knocks: Queue::new(REQUESTED_DIALS_MAX),
            reached_at: Queue::new(4),
            failures: Mutex::default(),
        };
        (state, inner)
    }

    /// The host that gossip to an address is meant for, if links reach it.
    pub(super) fn host_at(&self, address: SocketAddr) -> Option<LinkId> {
        let table = self.table.borrow();
        let id = LinkId::in_address(address).or_else(|| match self.plan.borrow().owners.get(&address) {
            // A host must not get the messages of another one by claiming its address.
            Some(hosts) => (hosts.len() == 1).then(|| LinkId::of(&hosts[0])),
            None => table.claimant(address),
        });
        id.filter(|id| table.route(*id).is_some())
    }

    /// Sends a short digest on the direct link to that host. Returns false if no such link takes it.
    pub(super) fn send_short_digest(&self, address: SocketAddr, digest: &[u8]) -> bool {
        let Some(host) = self.host_at(address) else { return false };
        let table = self.table.borrow();
        let Some(link) = table.direct(host) else { return false };
        digest.len() <= LINK_MESSAGE_BYTES_MAX
            && link.outbox.try_send(message(MessageKind::ShortDigest as u8, host, digest)).is_ok()
    }

    /// The round-trip time of the links to that host.
    pub(super) fn rtt_to(&self, address: SocketAddr) -> Option<Duration> {
        let host = self.host_at(address)?;
        Some(self.table.borrow().describe(host, self.local)?.rtt)
    }

    /// Waits until [`host_at`](Self::host_at) finds a host.
    pub(super) async fn wait_for_host_at(&self, address: SocketAddr) -> LinkId {
        let mut table = self.table.subscribe();
        loop {
            if let Some(id) = self.host_at(address) {
                return id;
            }
            // Cannot fail: `self` owns the channel's sender.
            _ = table.changed().await;
        }
    }

    pub(super) fn any(&self) -> bool {
        self.table.borrow().links().next().is_some()
    }

    /// Closes all links. Some have an endpoint of their own.
    pub(super) fn close(&self, reason: &[u8]) {
        self.table.borrow().links().for_each(|link| link.established.connection.close(DONE, reason));
    }

    /// Changes the links, and chooses the relays again.
    fn change(&self, change: impl FnOnce(&mut LinkTable)) {
        let plan = self.plan.borrow().clone();
        self.table.send_modify(|table| {
            change(table);
            table.choose_relays(&plan);
        });
        self.socket.set_bulk(self.any());
    }
}

/// The links of a [`Quic`](super::Quic) transport.
#[derive(Debug, Clone)]
pub struct Links(pub(super) Arc<Shared>);

impl Links {
    /// Sets which links to open and keep.
    pub fn set_plan(&self, plan: LinkPlan) {
        let state = &self.0.links;
        if **state.plan.borrow() != plan {
            let plan = Arc::new(plan);
            state.plan.send_replace(plan.clone());
            state.change(|table| table.seeds.retain(|seed, _| plan.has_seed(seed)));
        }
    }

    /// Sets where received packets go. Only the first call has an effect.
    pub fn set_sink(&self, sink: PacketSink) {
        _ = self.0.links.sink.set(sink);
    }

    /// Sends packets to a host's network, or counts why it cannot.
    pub fn send(&self, host: LinkId, vni: u32, packets: &[Vec<u8>]) {
        let (counters, link) = (&self.0.counters, self.0.links.table.borrow().route(host).cloned());
        match link
            .ok_or(Dropped::NoPath)
            .and_then(|link| link.send(PacketLabel { host, is_relayed: false, vni }, packets))
        {
            Ok(bytes) => counters.link_bytes.sent.add(bytes),
            Err(why) => packets.iter().for_each(|_| counters.link_dropped(why)),
        }
    }

    /// Counts a packet that was not fit to be sent.
    pub fn count_dropped(&self, why: Dropped) {
        self.0.counters.link_dropped(why);
    }

    /// How links reach a host; `None` if they do not.
    pub fn route_to(&self, host: &HostId) -> Option<LinkRoute> {
        self.0.links.table.borrow().describe(LinkId::of(host), self.0.links.local)
    }

    /// Why the latest dials have failed, such as `TCP 192.0.2.1:443: Connection refused`.
    pub fn failures(&self) -> Vec<String> {
        let failures = self.0.links.failures.lock();
        let recent = failures.iter().filter(|(_, failure)| failure.at.elapsed() < FAILURE_KEPT);
        recent.map(|(place, failure)| format!("{place}: {}", failure.reason)).collect()
    }

    /// The seeds and the calls of the plan.
    pub fn seeds(&self) -> Vec<String> {
        let plan = self.0.links.plan.borrow();
        [&plan.seeds[..], &plan.calls].concat()
    }

    /// The host that has answered at a seed of the plan, if it is still linked.
    pub fn host_at_seed(&self, seed: &str) -> Option<HostId> {
        let table = self.0.links.table.borrow();
        Some(table.direct(table.seeds.get(seed)?.1)?.established.hello.host.clone())
    }

    /// How many packets the direct link to a host has lost, if there is one over UDP.
    pub fn lost_packets(&self, host: &HostId) -> Option<u64> {
        let link = self.0.links.table.borrow().direct(LinkId::of(host))?.clone();
        (link.socket != LinkSocket::Tcp).then(|| link.established.connection.stats().path.lost_packets)
    }

    /// The addresses at which the hosts with a link over UDP see this one.
    pub fn seen_at(&self) -> Vec<IpAddr> {
        let table = self.0.links.table.borrow();
        table.links().filter(|link| link.socket != LinkSocket::Tcp).map(|link| link.hello.sees.ip()).collect()
    }

    /// The bytes that this host has passed on for others.
    pub fn relayed_bytes(&self) -> u64 {
        self.0.counters.link_bytes.relayed.get()
    }

    /// The round-trip time of the gossip connection to a real address, if there is one.
    pub fn gossip_rtt(&self, address: SocketAddr) -> Option<Duration> {
        let peer = self.0.peers.lock().get(&address).filter(|_| !is_stand_in(address))?.clone();
        Some(peer.established()?.connection.rtt())
    }

    /// Notifies of each change of the links.
    pub fn changes(&self) -> watch::Receiver<impl Send + Sync + use<>> {
        self.0.links.table.subscribe()
    }

    /// Notes that a host from outside has reached this one at an address.
    pub fn note_reached_at(&self, address: SocketAddr) {
        self.0.links.reached_at.push((address, None));
    }

    /// The next such address, and the name that has led there. Another host has said so.
    pub async fn reached_at(&self) -> Option<(SocketAddr, Option<String>)> {
        self.0.links.reached_at.pop().await
    }
}
