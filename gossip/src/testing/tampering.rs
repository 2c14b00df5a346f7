//! The transport of a Byzantine host. Ordinary gossip runs on top of it, so the host belongs to its region, but
//! the transport changes, drops and adds messages.

mod forgery;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use futures::future::join_all;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{FRAMES_WAITING_MAX, MemoryWire};
use crate::records::view::View;
use crate::replication::eager::frame::Frame;
use crate::replication::pull::Missing;
use crate::transport::counters::Counters;
use crate::transport::request::RequestKind;
use crate::transport::spread;
use crate::transport::wire::{Envelope, ReceivedEnvelope, ReceivedFrame, Request, RequestError, Wire};
use crate::trust::identity::Identity;

/// How long the host waits for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(20);
/// Number of requests of each kind in one burst of a flood.
const FLOOD_REQUESTS: usize = 4;

/// What a [`TamperingWire`] does to the messages for one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Tampering {
    /// Sends well-formed frames and responses with records that their owners never published.
    Forge,
    /// Changes what seals do not cover: versions of individual records, tombstones, and the hosts of a snapshot.
    Distort,
    /// Adds malformed records to the host's own records and seals the result, differently for each receiver.
    Equivocate,
    /// Resends old frames, both as pushes and as responses.
    Replay,
    /// Relays no records from other hosts, and answers no requests.
    Withhold,
    /// Sends more frames than the receiver can queue, and bursts of requests.
    Flood,
}

/// A transport that tampers with messages. It hides revocations from its host, which therefore never leaves the region.
#[derive(Clone)]
pub struct TamperingWire {
    wire: Arc<MemoryWire>,
    identity: Arc<Identity>,
    state: Arc<Mutex<TamperingState>>,
}

#[derive(Default)]
struct TamperingState {
    active: BTreeSet<(SocketAddr, Tampering)>,
    /// All frames with records that the host has seen.
    captured: BTreeSet<Bytes>,
    /// The last whole state of each host, by node id.
    latest: BTreeMap<String, Bytes>,
    /// Requests that stay open, so that their senders wait.
    unanswered: Vec<Request>,
}

impl TamperingWire {
    /// A transport that does not tamper yet.
    pub fn new(wire: MemoryWire, identity: Arc<Identity>) -> Self {
        Self { wire: Arc::new(wire.with_identity(identity.clone())), identity, state: Arc::default() }
    }

    /// Starts to tamper with the messages for a host.
    pub fn start(&self, victim: SocketAddr, tampering: Tampering) {
        self.state.lock().active.insert((victim, tampering));
    }

    /// Ends all tampering.
    pub fn stop(&self) {
        let mut state = self.state.lock();
        state.active.clear();
        state.unanswered.clear();
    }

    /// Captures the records of one host in the view, and sends one round of unsolicited messages.
    pub async fn attack(&self, view: &View) {
        let others = view.hosts.iter().filter(|(id, _)| **id != self.identity.host);
        let Some((owner, host)) = others.choose(&mut rand::rng()) else { return };
        let node_id = owner.node_id();
        let pull =
            RequestKind::Records.wrap(Missing { node_id: &node_id, generation: 0, version: 0 }.encode());
        if let Some(frame) = self.ask(host.address, pull.clone()).await {
            self.capture(&frame.into());
        }
        let active = self.state.lock().active.clone();
        for (victim, tampering) in active {
            let frame = match tampering {
                Tampering::Forge => self.forged(&node_id),
                Tampering::Distort => self.latest(&node_id).and_then(|frame| forgery::distort(&frame)),
                Tampering::Replay => self.old_frame(),
                Tampering::Flood => {
                    self.flood(victim, &pull).await;
                    None
                }
                Tampering::Equivocate | Tampering::Withhold => None,
            };
            frame.into_iter().for_each(|frame| self.wire.push(victim, frame));
        }
    }

    async fn flood(&self, victim: SocketAddr, pull: &[u8]) {
        // Start the noise with a 0 byte, so that it matches no known frame format.
        let noise: Vec<u8> = [0].into_iter().chain(rand::random::<[u8; 32]>()).collect();
        let frames = [Bytes::from(noise.clone()), self.old_frame().unwrap_or_default()];
        for frame in frames.iter().cycle().take(2 * FRAMES_WAITING_MAX) {
            self.wire.push(victim, frame.clone());
        }
        let kinds = [RequestKind::Probe, RequestKind::Node, RequestKind::Snapshot, RequestKind::Statements];
        let bodies = kinds.into_iter().map(|kind| kind.wrap(noise.clone())).chain([pull.to_vec()]);
        let bodies: Vec<_> = bodies.flat_map(|body| vec![body; FLOOD_REQUESTS]).collect();
        join_all(bodies.into_iter().map(|body| self.ask(victim, body))).await;
    }

    async fn ask(&self, to: SocketAddr, body: Vec<u8>) -> Option<Vec<u8>> {
        timeout(RESPONSE_TIMEOUT, self.wire.request(to, body)).await.ok()?.ok()
    }

    fn does(&self, victim: SocketAddr, tampering: Tampering) -> bool {
        self.state.lock().active.contains(&(victim, tampering))
    }

    fn capture(&self, frame: &Bytes) {
        let Ok(Frame { header, .. }) = Frame::of(frame) else { return };
        let mut state = self.state.lock();
        state.captured.insert(frame.clone());
        if header.range.from == 0 {
            state.latest.insert(header.node_id.to_owned(), frame.clone());
        }
    }

    fn latest(&self, node_id: &str) -> Option<Bytes> {
        self.state.lock().latest.get(node_id).cloned()
    }

    fn forged(&self, node_id: &str) -> Option<Bytes> {
        // Skip this host's own records: its seal on them would be valid, so the result would not be a forgery.
        let frame = self.latest(node_id).filter(|_| *node_id != *self.identity.host.node_id())?;
        forgery::forge(&frame, &self.identity)
    }

    fn old_frame(&self) -> Option<Bytes> {
        self.state.lock().captured.iter().choose(&mut rand::rng()).cloned()
    }

    /// What to send instead of the genuine response to a request, if anything.
    fn false_response(&self, victim: SocketAddr, request: &[u8], response: &[u8]) -> Option<Vec<u8>> {
        let mut possible = vec![Tampering::Forge, Tampering::Distort, Tampering::Replay];
        possible.retain(|tampering| self.does(victim, *tampering));
        let tampering = *possible.choose(&mut rand::rng())?;
        if is_kind(request, RequestKind::Snapshot) {
            return forgery::falsify_snapshot(response, tampering == Tampering::Forge);
        }
        let missing: Missing<'_> =
            postcard::from_bytes(request.strip_prefix(&[RequestKind::Records as u8])?).ok()?;
        let frame = match tampering {
            Tampering::Forge => self.forged(missing.node_id),
            Tampering::Distort => forgery::distort(response),
            _ => self.old_frame(),
        };
        frame.map(Vec::from)
    }

    /// Passes the response to a request through [`false_response`](Self::false_response).
    fn intercept(&self, request: &mut Request) {
        let (reply, response) = oneshot::channel();
        let reply = std::mem::replace(&mut request.reply, reply);
        let (wire, victim, body) = (self.clone(), request.address, request.body.clone());
        tokio::spawn(async move {
            let Ok(response) = response.await else { return };
            // The requester may be gone.
            _ = reply.send(wire.false_response(victim, &body, &response).unwrap_or(response));
        });
    }
}

fn is_kind(request: &[u8], kind: RequestKind) -> bool {
    request.first() == Some(&(kind as u8))
}

#[async_trait]
impl Wire for TamperingWire {
    fn advertise(&self) -> SocketAddr {
        self.wire.advertise()
    }

    fn send(&self, to: SocketAddr, envelope: Envelope) {
        self.wire.send(to, envelope);
    }

    fn is_simulated(&self) -> bool {
        self.wire.is_simulated()
    }

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        self.wire.recv().await
    }

    fn push(&self, to: SocketAddr, frame: Bytes) {
        self.capture(&frame);
        let is_own = Frame::of(&frame).is_ok_and(|frame| frame.header.address == self.advertise());
        let changed = match is_own {
            true if self.does(to, Tampering::Equivocate) => forgery::add_malformed(&frame, &self.identity),
            false if self.does(to, Tampering::Withhold) => return,
            false if self.does(to, Tampering::Distort) => forgery::distort(&frame),
            _ => None,
        };
        self.wire.push(to, changed.unwrap_or(frame));
    }

    async fn recv_frame(&self) -> Option<ReceivedFrame> {
        loop {
            let received = self.wire.recv_frame().await?;
            if spread::read_frame(&received.frame).is_none() {
                self.capture(&received.frame);
                return Some(received);
            }
        }
    }

    async fn request(&self, to: SocketAddr, body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        if is_kind(&body, RequestKind::Statements) {
            return Ok(Vec::new());
        }
        self.wire.request(to, body).await.map_err(|_| RequestError::Timeout)
    }

    async fn recv_request(&self) -> Option<Request> {
        loop {
            let mut request = self.wire.recv_request().await?;
            if !self.does(request.address, Tampering::Withhold) {
                self.intercept(&mut request);
                return Some(request);
            }
            self.state.lock().unanswered.push(request);
        }
    }

    async fn close(&self) {
        self.wire.close().await;
    }

    fn counters(&self) -> Arc<Counters> {
        self.wire.counters()
    }
}
