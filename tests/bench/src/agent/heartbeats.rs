//! The gossip rounds of the stub hosts.
//!
//! One machine cannot run a thousand hosts that gossip with each other, so the stubs gossip only with the agent. A
//! single task runs all their rounds by returning the agent's own digest with newer heartbeats. The agent sends and
//! receives as many digests, over as many QUIC connections, as in a real region.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use bytes::Bytes;

use chitchat::{
    ChitchatEnvelope, ChitchatId, ChitchatMessage, Deserializable as _, ProtocolVersion, Serializable as _,
};
use gossip::id::HostId;
use gossip::quic::Quic;
use gossip::testing::Codec;
use gossip::wire::{Envelope, ReceivedEnvelope, ReceivedFrame, Request};
use gossip::{Counters, RequestError, Wire};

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
    pub rounds: mpsc::UnboundedSender<(SocketAddr, Envelope)>,
}

#[async_trait]
impl Wire for StubWire {
    fn advertise(&self) -> SocketAddr {
        self.quic.advertise()
    }

    fn send(&self, _to: SocketAddr, _envelope: Envelope) {}

    async fn recv(&self) -> Option<ReceivedEnvelope> {
        loop {
            tokio::select! {
                received = self.quic.recv() => self.rounds.send((self.advertise(), received?.envelope)).ok()?,
                () = self.announce.notified() => break,
            }
        }
        // The stub answers an empty digest with all its records.
        let Subject { host, region, address } = self.subject.clone();
        let envelope = Envelope::Bytes([&HEADER[..], &[0, 0, 0], &region.serialize_to_vec()].concat().into());
        Some(ReceivedEnvelope { from: address, host, envelope })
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
    mut rounds: mpsc::UnboundedReceiver<(SocketAddr, Envelope)>,
    interval: std::time::Duration,
) -> Result<()> {
    let subject = stubs[0].subject.clone();
    let mut responder = Responder::open(subject.address).await?;
    let mut codec = Codec::open().await?;
    while let Some((to, Envelope::Bytes(bytes))) = rounds.recv().await {
        let envelope = codec.decode(&bytes).await?;
        let Some(StubRound { syn_ack, syn, known }) = responder.respond(envelope).await? else { continue };
        let syn_ack = Envelope::Bytes(codec.encode(syn_ack).await?.into());
        let syn = Envelope::Bytes(codec.encode(syn).await?.into());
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

/// Builds the stubs' messages.
pub struct Responder {
    subject: SocketAddr,
    codec: Codec,
}

impl Responder {
    pub async fn open(subject: SocketAddr) -> Result<Self> {
        Ok(Self { subject, codec: Codec::open().await? })
    }

    /// Returns `None` unless the envelope starts a round.
    pub async fn respond(&mut self, envelope: ChitchatEnvelope) -> Result<Option<StubRound>> {
        if !matches!(envelope.message, ChitchatMessage::Syn { .. }) {
            return Ok(None);
        }
        let mut syn =
            self.codec.encode(ChitchatEnvelope { version: ProtocolVersion::V0, ..envelope }).await?;
        let (known, digest_end) = advance_heartbeats(&mut syn, self.subject)?;
        let syn_ack = self.decode(&[&HEADER, &[1][..], &syn[4..digest_end], &[0]].concat()).await?;
        advance_heartbeats(&mut syn, self.subject)?;
        Ok(Some(StubRound { syn_ack, syn: self.decode(&syn).await?, known }))
    }

    /// Decodes a message, and sets the protocol version so that it is sent compressed, like an agent's messages.
    async fn decode(&mut self, bytes: &[u8]) -> Result<ChitchatEnvelope> {
        Ok(ChitchatEnvelope { version: ProtocolVersion::V1, ..self.codec.decode(bytes).await? })
    }
}
