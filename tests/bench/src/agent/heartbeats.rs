//! The gossip rounds of the stub hosts.
//!
//! One machine cannot run a thousand hosts that gossip with each other, so the stubs gossip only with the agent. A
//! single task runs all their rounds by returning the agent's own digest with newer heartbeats. The agent sends and
//! receives as many digests, over as many QUIC connections, as in a real region.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use bytes::Bytes;
use chitchat::transport::Socket as _;
use chitchat::{ChitchatEnvelope, ChitchatId, ChitchatMessage, Deserializable as _, ProtocolVersion};
use gossip::id::HostId;
use gossip::quic::Quic;
use gossip::wire::{ReceivedEnvelope, ReceivedFrame, Request};
use gossip::{Counters, RequestError, Wire};
use tokio::net::UdpSocket;
use tokio::sync::{Notify, mpsc};

/// chitchat's magic number, and the protocol version that uses uncompressed digests.
const HEADER: [u8; 3] = [0x53, 0xb0, 0];
/// Maximum number of stubs that send their records per round. More would overflow the agent's queue.
const ANNOUNCED_MAX: usize = 16;

/// The agent under test.
#[derive(Clone)]
pub struct Subject {
    pub host: HostId,
    pub region: String,
    pub address: SocketAddr,
}

/// A stub's transport. Delivers requests to the stub but withholds gossip, so that the stub never discovers another
/// host.
pub struct StubWire {
    pub quic: Quic,
    pub subject: Subject,
    /// Makes the stub send its records to the agent.
    pub announce: Notify,
    /// Forwards the agent's gossip messages to the shared gossip task, together with this stub's address.
    pub rounds: mpsc::UnboundedSender<(SocketAddr, ChitchatEnvelope)>,
}

#[async_trait]
impl Wire for StubWire {
    fn advertise(&self) -> SocketAddr {
        self.quic.advertise()
    }

    fn send(&self, _to: SocketAddr, _envelope: ChitchatEnvelope) {}

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        loop {
            tokio::select! {
                received = self.quic.recv() => self.rounds.send((self.advertise(), received?.envelope)).ok()?,
                () = self.announce.notified() => break,
            }
        }
        // The stub answers an empty digest with all its records.
        let Subject { host, region, address } = self.subject.clone();
        let message = ChitchatMessage::Syn { cluster_id: region, digest: Default::default() };
        let envelope = ChitchatEnvelope { version: ProtocolVersion::V0, message };
        Some(ReceivedEnvelope { from: address, host, envelope, heartbeats: Vec::new() })
    }

    fn push(&self, to: SocketAddr, frame: Bytes) {
        self.quic.push(to, frame);
    }

    async fn recv_frame(&self) -> Option<ReceivedFrame> {
        loop {
            self.quic.recv_frame().await?;
        }
    }

    async fn request(&self, _to: SocketAddr, _body: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        Err(RequestError::Timeout)
    }

    async fn recv_request(&self) -> Option<Request> {
        self.quic.recv_request().await
    }

    async fn close(&self) {
        self.quic.close().await;
    }

    fn counters(&self) -> Arc<Counters> {
        self.quic.counters()
    }
}

/// Answers each gossip round that the agent starts. Within `interval`, a random stub then starts a round of its own.
pub async fn gossip(
    stubs: Vec<Arc<StubWire>>,
    mut rounds: mpsc::UnboundedReceiver<(SocketAddr, ChitchatEnvelope)>,
    interval: std::time::Duration,
) -> Result<()> {
    let subject = stubs[0].subject.clone();
    let mut responder = Responder::open(subject.address).await?;
    while let Some((to, envelope)) = rounds.recv().await {
        let Some(StubRound { syn_ack, syn, known }) = responder.respond(envelope).await? else { continue };
        if let Some(stub) = stubs.iter().find(|stub| stub.advertise() == to) {
            stub.quic.send(subject.address, syn_ack);
        }
        let stub = stubs[rand::random_range(..stubs.len())].clone();
        tokio::spawn(async move {
            tokio::time::sleep(interval.mul_f64(rand::random())).await;
            stub.quic.send(stub.subject.address, syn);
        });
        let unknown = stubs.iter().filter(|stub| !known.contains(&stub.advertise()));
        unknown.take(ANNOUNCED_MAX).for_each(|stub| stub.announce.notify_one());
    }
    Ok(())
}

/// Increases the heartbeats of all stubs in an encoded SYN. Returns the addresses in the digest, and the offset at
/// which the digest ends.
fn advance_heartbeats(syn: &mut [u8], subject: SocketAddr) -> Result<(BTreeSet<SocketAddr>, usize)> {
    let (mut known, mut at) = (BTreeSet::new(), 6);
    for _ in 0..u16::from_le_bytes([syn[4], syn[5]]) {
        let mut rest = &syn[at..];
        let address = ChitchatId::deserialize(&mut rest)?.gossip_advertise_addr;
        at = syn.len() - rest.len();
        let heartbeat =
            u64::deserialize(&mut rest)? + rand::random_range(1..4) * u64::from(address != subject);
        syn[at..at + 8].copy_from_slice(&heartbeat.to_le_bytes());
        // Skip the heartbeat and two version numbers, 8 bytes each.
        at += 24;
        known.insert(address);
    }
    Ok((known, at))
}

/// The messages that the stubs send for each gossip round that the agent under test starts.
pub struct StubRound {
    /// The reply.
    pub syn_ack: ChitchatEnvelope,
    /// The start of a stub's own round.
    pub syn: ChitchatEnvelope,
    /// The hosts in the subject's digest.
    known: BTreeSet<SocketAddr>,
}

/// Builds the stubs' messages. It needs two loopback sockets, because chitchat exposes its codec only as a UDP socket.
pub struct Responder {
    subject: SocketAddr,
    theirs: chitchat::transport::UdpSocket,
    ours: UdpSocket,
}

impl Responder {
    pub async fn open(subject: SocketAddr) -> Result<Self> {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let theirs = chitchat::transport::UdpSocket::open(any).await?;
        Ok(Self { subject, theirs, ours: UdpSocket::bind(any).await? })
    }

    /// Returns `None` unless the envelope starts a round.
    pub async fn respond(&mut self, envelope: ChitchatEnvelope) -> Result<Option<StubRound>> {
        if !matches!(envelope.message, ChitchatMessage::Syn { .. }) {
            return Ok(None);
        }
        let mut syn = self.encode(ChitchatEnvelope { version: ProtocolVersion::V0, ..envelope }).await?;
        let (known, digest_end) = advance_heartbeats(&mut syn, self.subject)?;
        let syn_ack = self.decode(&[&HEADER, &[1][..], &syn[4..digest_end], &[0]].concat()).await?;
        advance_heartbeats(&mut syn, self.subject)?;
        Ok(Some(StubRound { syn_ack, syn: self.decode(&syn).await?, known }))
    }

    async fn encode(&mut self, envelope: ChitchatEnvelope) -> Result<Vec<u8>> {
        self.theirs.send(self.ours.local_addr()?, envelope).await?;
        let mut bytes = Vec::with_capacity(1 << 16);
        self.ours.recv_buf(&mut bytes).await?;
        Ok(bytes)
    }

    /// Decodes a message, and sets the protocol version so that it is sent compressed, like an agent's messages.
    async fn decode(&mut self, bytes: &[u8]) -> Result<ChitchatEnvelope> {
        self.ours.send_to(bytes, self.theirs.local_addr()?).await?;
        Ok(ChitchatEnvelope { version: ProtocolVersion::V1, ..self.theirs.recv().await?.envelope })
    }
}
