//! A simulated transport between agents in one process, with delays, loss and partitions.
//!
//! Whole digests are passed without being encoded. All timers come from tokio and all randomness from `rand`, so with a
//! paused clock and a seeded `getrandom`, the same seed always gives the same run.

mod delivery;
mod identity;
mod interner;
mod link;

mod shard;
mod tampering;

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{self, Instant};

use crate::id::{HostId, Region};
pub use crate::replication::replica::codec::Codec;
pub use crate::replication::replica::short;
use crate::transport::counters::Counters;
use crate::transport::queue::Queue;
use crate::transport::spread;
use crate::transport::wire::{
    Envelope, FRAME_BYTES_MAX, MESSAGE_BYTES_MAX, RESPONSE_BYTES_MAX, ReceivedEnvelope, ReceivedFrame,
    Rejection, Request, RequestError, STREAMS_MAX, Wire,
};
use crate::trust::identity::Identity;
use crate::trust::statement::Revocation;
pub use identity::{authority, identity, identity_within};
pub(crate) use interner::INTERNER;
pub use interner::share_between_agents;
use link::{Arrivals, Links, Transfer};
pub use link::{Delay, Link};

use shard::{Shard, relay};
pub use tampering::{Tampering, TamperingWire};

/// Capacity of an agent's envelope and request queues. A full queue drops the oldest item.
const WAITING_MAX: usize = 1024;
/// Capacity of an agent's frame queue. A full queue drops the newest frame.
const FRAMES_WAITING_MAX: usize = 256;
/// How long an envelope or frame may wait for its sender's network card before it is dropped, as with QUIC.
const WRITE_BOUND: Duration = Duration::from_secs(5);

/// A simulated network of [`MemoryWire`]s.
#[derive(Debug, Clone)]
pub struct MemoryNetwork {
    network: Arc<Network>,
    /// The shard for new agents.
    shard: usize,
}

#[derive(Debug)]
struct Network {
    shared: Mutex<Topology>,
    /// All shards. Shard 0 is the runtime that created the network.
    shards: Vec<Shard>,
}

#[derive(Debug, Default)]
struct Topology {
    agents: BTreeMap<SocketAddr, Arc<Agent>>,
    /// The shard of the agents at each address.
    homes: BTreeMap<SocketAddr, usize>,
    links: Links,
}

impl Default for MemoryNetwork {
    fn default() -> Self {
        Self::sharded([])
    }
}

impl MemoryNetwork {
    /// An empty network whose links are [`Link::default`].
    pub fn new() -> Self {
        Self::default()
    }

    /// A network whose agents run on several runtimes in parallel, one shard each. All paused clocks advance together,
    /// one millisecond at a time. tokio's timers round shorter delays up to a millisecond, so messages between shards
    /// can wait until all shards have finished the current millisecond: see [`exchange`](Self::exchange).
    ///
    /// All clocks must start at the same moment, and no task may wake a task in another shard. Links must not have a
    /// [`bandwidth`](Link::bandwidth), or the order of messages at a network card would depend on thread timing.
    pub fn sharded(runtimes: impl IntoIterator<Item = Handle>) -> Self {
        let shards = [None].into_iter().chain(runtimes.into_iter().map(Some)).map(Shard::new).collect();
        Self { network: Arc::new(Network { shared: Mutex::default(), shards }), shard: 0 }
    }

    /// A handle to the same network that adds agents to this shard; 0 is the first.
    pub fn shard(&self, shard: usize) -> Self {
        Self { network: self.network.clone(), shard }
    }

    /// Delivers messages between shards. No shard may run meanwhile.
    pub fn exchange(&self) {
        for shard in &self.network.shards {
            shard.deferred().into_iter().for_each(|action| action(&self.network));
        }
    }

    /// Adds an agent. It replaces an older one at the same address.
    pub fn wire(&self, region: &Region, host: &HostId, address: SocketAddr) -> MemoryWire {
        let agent = Arc::new(Agent {
            region: region.clone(),
            host: host.clone(),
            address,
            shard: self.shard,
            envelopes: Queue::new(WAITING_MAX),
            frames: Queue::patient(FRAMES_WAITING_MAX),
            questions: Queue::new(WAITING_MAX),
            streams: Mutex::default(),

            counters: Arc::default(),
            identity: OnceLock::new(),
        });
        let mut shared = self.network.shared.lock();
        shared.agents.insert(address, agent.clone());
        shared.homes.insert(address, self.shard);
        drop(shared);
        MemoryWire { network: self.network.clone(), agent }
    }

    /// Sets the conditions of all links without their own [`set_link`](Self::set_link).
    pub fn set_links(&self, link: Link) {
        self.assert_fair(&link);
        self.links(|links| links.default = link);
    }

    /// Sets the conditions from one address to another.
    pub fn set_link(&self, from: SocketAddr, to: SocketAddr, link: Link) {
        self.assert_fair(&link);
        self.links(|links| links.special.insert((from, to), link));
    }

    /// Removes all per-link conditions.
    pub fn reset_links(&self) {
        self.links(|links| links.special.clear());
    }

    /// Drops everything sent from one address to another.
    pub fn cut(&self, from: SocketAddr, to: SocketAddr) {
        self.links(|links| links.cuts.insert((from, to)));
    }

    /// Ends a [`cut`](Self::cut).
    pub fn mend(&self, from: SocketAddr, to: SocketAddr) {
        self.links(|links| links.cuts.remove(&(from, to)));
    }

    /// Ends all cuts.
    pub fn heal(&self) {
        self.links(|links| links.cuts.clear());
    }

    /// Delays all messages from and to a host, as if it had too little CPU. Its timers are not delayed, because all
    /// hosts share one clock.
    pub fn set_slow(&self, host: SocketAddr, late: Option<Duration>) {
        self.links(|links| match late {
            Some(late) => links.slow.insert(host, late),
            None => links.slow.remove(&host),
        });
    }

    fn assert_fair(&self, link: &Link) {
        assert!(
            self.network.shards.len() == 1 || link.bandwidth.is_none(),
            "shards cannot share network cards"
        );
    }

    fn links<T>(&self, change: impl FnOnce(&mut Links) -> T) {
        change(&mut self.network.shared.lock().links);
    }
}

impl Network {
    fn agent(&self, at: SocketAddr) -> Option<Arc<Agent>> {
        self.shared.lock().agents.get(&at).cloned()
    }

    fn travel(&self, journey: Transfer) -> Arrivals {
        self.shared.lock().links.travel(Instant::now(), journey, &mut rand::rng())
    }

    /// Sends a message to its receiver.
    fn send_at(self: &Arc<Self>, at: Instant, from: &Arc<Agent>, to: SocketAddr, mut message: Payload) {
        let (here, there) = (from.shard, self.home(to).unwrap_or(from.shard));
        let from = from.clone();
        self.in_shard(here, there, move |network| {
            if let (true, Payload::Question { delivery, .. }) = (here != there, &mut message) {
                relay(network, there, here, delivery);
            }
            network.send(there, at, from, to, message);
        });
    }

    fn home(&self, of: SocketAddr) -> Option<usize> {
        if self.shards.len() == 1 { Some(0) } else { self.shared.lock().homes.get(&of).copied() }
    }
}

/// A message between agents.
#[derive(Debug)]
enum Payload {
    Envelope { envelope: Envelope, bytes: usize },
    Frame(Bytes),
    Question { body: Vec<u8>, delivery: oneshot::Sender<Delivered> },
}

/// The result of delivering a request: a receiver for the response, or a rejection.
type Delivered = Result<oneshot::Receiver<Vec<u8>>, Rejection>;

#[derive(Debug)]
struct Agent {
    region: Region,
    host: HostId,
    address: SocketAddr,
    shard: usize,
    envelopes: Queue<ReceivedEnvelope>,
    frames: Queue<ReceivedFrame>,
    questions: Queue<Request>,
    /// The free streams to each host.
    streams: Mutex<BTreeMap<SocketAddr, Arc<Semaphore>>>,

    counters: Arc<Counters>,
    /// If unset, the agent does not reject revoked hosts.
    identity: OnceLock<Arc<Identity>>,
}

impl Agent {
    fn streams_to(&self, address: SocketAddr) -> Arc<Semaphore> {
        self.streams
            .lock()
            .entry(address)
            .or_insert_with(|| Arc::new(Semaphore::new(STREAMS_MAX as usize)))
            .clone()
    }

    fn close(&self) {
        self.envelopes.close();
        self.frames.close();
        self.questions.close();
    }

    /// Queues an incoming message unless its sender is rejected. If the sender was revoked, returns a frame that proves
    /// the revocation.
    fn receive(&self, sender: &Agent, message: Payload) -> Option<Bytes> {
        let refusal = self.refusal(sender);
        let proof = refusal.as_ref().and_then(|refusal| self.proof(refusal));
        let from = sender.address;
        match message {
            Payload::Question { body, delivery } => {
                // Fails if the sender has stopped waiting.
                _ = delivery.send(refusal.map_or_else(|| Ok(self.queue_request(sender, body)), Err));
            }
            _ if refusal.is_some() => {}
            Payload::Envelope { envelope, bytes } => {
                self.counters.message("in", "envelope", bytes);
                let host = sender.host.clone();
                let envelope = ReceivedEnvelope { from, host, envelope };
                if self.envelopes.push(envelope).is_some() {
                    self.counters.dropped("envelope");
                }
            }
            Payload::Frame(frame) => {
                self.counters.message("in", "frame", frame.len());
                if self.frames.push(ReceivedFrame { from, host: sender.host.clone(), frame }).is_some() {
                    self.counters.dropped("frame");
                }
            }
        }
        proof
    }

    fn proof(&self, refusal: &Rejection) -> Option<Bytes> {
        let Rejection::Revoked(revocation) = refusal else { return None };
        Some(spread::frame(&self.identity.get()?.trust.current().proof(revocation)))
    }

    fn revocation(&self, peer: &Agent) -> Option<Revocation> {
        let (own, peer) = (self.identity.get()?, peer.identity.get()?);
        own.trust.current().revoked().get(&peer.key.verifying_key()).cloned()
    }

    /// Queues a request and returns the receiver of its response.
    fn queue_request(&self, sender: &Agent, body: Vec<u8>) -> oneshot::Receiver<Vec<u8>> {
        self.counters.message("in", "request", body.len());
        let (reply, answer) = oneshot::channel();
        let limit = sender.identity.get().map(|identity| identity.limit.clone()).unwrap_or_default();
        self.questions.push(Request {
            from: sender.host.clone(),
            limit,
            address: sender.address,
            body,
            reply,
        });
        answer
    }

    /// Runs the same checks as the QUIC transport's hello. A rejection is counted on both sides.
    fn refusal(&self, peer: &Agent) -> Option<Rejection> {
        let refusal = if peer.region != self.region {
            Rejection::Region(format!("{} is in {}, not in {}", peer.host, peer.region, self.region))
        } else if peer.host == self.host {
            Rejection::DuplicateHost { host: self.host.clone(), address: self.address }
        } else {
            Rejection::Revoked(self.revocation(peer)?)
        };
        self.counters.rejected(refusal.reason());
        peer.counters.rejected(refusal.reason());
        Some(refusal)
    }
}

/// One agent's transport on a [`MemoryNetwork`]. Dropping it simulates a crash: no connection is closed.
#[derive(Debug)]
pub struct MemoryWire {
    network: Arc<Network>,
    agent: Arc<Agent>,
}

impl Drop for MemoryWire {
    fn drop(&mut self) {
        self.agent.close();
        let agent = self.agent.clone();
        // All shards share the map of agents, so change it only while they are idle.
        self.network.in_all_shards(agent.shard, move |network| {
            let agents = &mut network.shared.lock().agents;
            if agents.get(&agent.address).is_some_and(|there| Arc::ptr_eq(there, &agent)) {
                agents.remove(&agent.address);
            }
        });
    }
}

#[async_trait]
impl Wire for MemoryWire {
    fn advertise(&self) -> SocketAddr {
        self.agent.address
    }

    fn send(&self, to: SocketAddr, envelope: Envelope) {
        let bytes = match &envelope {
            Envelope::Bytes(bytes) | Envelope::Short(bytes) => bytes.len(),
            Envelope::Value(_, length) => *length,
        };
        if let Some((at, _)) = self.depart(to, "envelope", bytes) {
            self.send_at(at, to, Payload::Envelope { envelope, bytes });
        }
    }

    fn is_simulated(&self) -> bool {
        true
    }

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        self.agent.envelopes.pop().await
    }

    fn push(&self, to: SocketAddr, frame: Bytes) {
        if frame.len() > FRAME_BYTES_MAX {
            return self.agent.counters.dropped("frame");
        }
        let Some((at, again)) = self.depart(to, "frame", frame.len()) else { return };
        for at in again.into_iter().chain([at]) {
            self.send_at(at, to, Payload::Frame(frame.clone()));
        }
    }

    async fn recv_frame(&self) -> Option<ReceivedFrame> {
        self.agent.frames.pop().await
    }

    async fn request(&self, to: SocketAddr, body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        if body.len() > MESSAGE_BYTES_MAX {
            return Err(RequestError::TooLong(body.len()));
        }

        let _stream = self.agent.streams_to(to).acquire_owned().await;
        let from = self.agent.address;
        self.agent.counters.message("out", "request", body.len());
        let bytes = body.len();
        let arrivals = self.network.travel(Transfer { from, to, bytes, patience: Duration::MAX });
        let Some(at) = arrivals.first else { return pending().await };
        let (delivery, delivery_rx) = oneshot::channel();
        self.send_at(at, to, Payload::Question { body, delivery });
        // If the destination does not exist or crashes meanwhile, no response ever arrives.
        let Ok(delivery) = delivery_rx.await else { return pending().await };
        let answer = delivery?.await;
        self.receive_answer(to, answer.ok()).await
    }

    async fn recv_request(&self) -> Option<Request> {
        self.agent.questions.pop().await
    }

    async fn close(&self) {
        self.agent.close();
    }

    fn counters(&self) -> Arc<Counters> {
        self.agent.counters.clone()
    }
}

impl MemoryWire {
    /// Sets the agent's identity, which enables revocation checks in both directions.
    pub fn with_identity(self, identity: Arc<Identity>) -> Self {
        // The identity is set only once per wire.
        _ = self.agent.identity.set(identity);
        self
    }

    /// Counts a message that is sent now. Returns its arrival time and, if it is duplicated, that of the duplicate.
    fn depart(&self, to: SocketAddr, kind: &'static str, bytes: usize) -> Option<(Instant, Option<Instant>)> {
        self.agent.counters.message("out", kind, bytes);
        let from = self.agent.address;
        let arrivals = self.network.travel(Transfer { from, to, bytes, patience: WRITE_BOUND });
        arrivals.first.map(|at| (at, arrivals.second))
    }

    fn send_at(&self, at: Instant, to: SocketAddr, message: Payload) {
        self.network.send_at(at, &self.agent, to, message);
    }

    /// Simulates the return trip of a response, or of the error for a dropped request. Waits forever if that message is
    /// lost.
    async fn receive_answer(
        &self,
        from: SocketAddr,
        answer: Option<Vec<u8>>,
    ) -> Result<Vec<u8>, RequestError> {
        let (to, bytes) = (self.agent.address, answer.as_ref().map_or(0, Vec::len));
        let arrivals = self.network.travel(Transfer { from, to, bytes, patience: Duration::MAX });
        // A crashed agent sends nothing, not even an error.
        let Some((at, answering)) = arrivals.first.zip(self.network.agent(from)) else {
            return pending().await;
        };
        let Some(answer) = answer else {
            time::sleep_until(at).await;
            return Err(RequestError::NoResponse("the other host dropped the request".into()));
        };
        answering.counters.message("out", "response", bytes);
        time::sleep_until(at).await;
        if bytes > RESPONSE_BYTES_MAX {
            return Err(RequestError::NoResponse(format!("the response is too large: {bytes} bytes")));
        }
        self.agent.counters.message("in", "response", bytes);
        Ok(answer)
    }
}
