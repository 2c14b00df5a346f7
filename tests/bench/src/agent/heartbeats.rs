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

use chitchat::{ChitchatEnvelope, ChitchatMessage, ProtocolVersion, Serializable as _};
use gossip::id::HostId;
use gossip::quic::Quic;
use gossip::testing::Codec;
use gossip::testing::short::RoundMessage;
use gossip::wire::{Envelope, ReceivedEnvelope, ReceivedFrame, Request};
use gossip::{Counters, RequestError, Wire};

use tokio::sync::{Notify, mpsc};

use super::shared_digest::{HEADER, SharedDigest};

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
    while let Some((to, envelope)) = rounds.recv().await {
        let StubMessages { reply, syn } = responder.respond_to_agent(envelope, &subject.region).await?;
        if let Some(reply) = reply
            && let Some(stub) = stubs.iter().find(|stub| stub.advertise() == to)
        {
            stub.quic.send(subject.address, reply);
        }
        if let Some(syn) = syn {
            let stub = stubs[rand::random_range(..stubs.len())].clone();
            tokio::spawn(async move {
                tokio::time::sleep(interval.mul_f64(rand::random())).await;
                stub.quic.send(stub.subject.address, syn);
            });
        }

        let known = BTreeSet::from_iter(responder.digest.ids().map(|id| id.gossip_advertise_addr));
        let unknown = stubs.iter().filter(|stub| !known.contains(&stub.advertise()));
        unknown.take(ANNOUNCED_MAX).for_each(|stub| stub.announce.notify_one());
    }
    Ok(())
}

/// The messages that the stubs send for each gossip round that chitchat starts.
pub struct StubRound {
    /// The reply.
    pub syn_ack: ChitchatEnvelope,
    /// The start of a stub's own round.
    pub syn: ChitchatEnvelope,
}

/// The same for a message of the agent, encoded.
#[derive(Default)]
struct StubMessages {
    reply: Option<Envelope>,
    syn: Option<Envelope>,
}

/// Builds the stubs' messages.
pub struct Responder {
    subject: SocketAddr,
    codec: Codec,
    digest: SharedDigest,
}

impl Responder {
    pub async fn open(subject: SocketAddr) -> Result<Self> {
        Ok(Self { subject, codec: Codec::open().await?, digest: SharedDigest::default() })
    }

    /// Returns `None` unless the envelope starts a round.
    pub async fn respond(&mut self, envelope: ChitchatEnvelope) -> Result<Option<StubRound>> {
        let ChitchatMessage::Syn { cluster_id, .. } = &envelope.message else { return Ok(None) };
        let region = cluster_id.clone();
        self.read(envelope).await?;

        let syn_ack = self.next_whole(RoundMessage::SynAck, &region).await?;
        let syn = self.next_whole(RoundMessage::Syn, &region).await?;
        Ok(Some(StubRound { syn_ack, syn }))
    }

    /// Answers as an agent would: in the same form, and with a whole digest after a mismatch.
    async fn respond_to_agent(&mut self, envelope: Envelope, region: &str) -> Result<StubMessages> {
        let bytes = match envelope {
            Envelope::Short(bytes) => return self.respond_to_short(&bytes, region).await,
            Envelope::Bytes(bytes) => bytes,
            Envelope::Value(..) => anyhow::bail!("QUIC carries no values"),
        };
        let envelope = self.codec.decode(&bytes).await?;
        if matches!(envelope.message, ChitchatMessage::SynAck { .. }) {
            self.read(envelope).await?;
            return Ok(StubMessages::default());
        }

        let Some(round) = self.respond(envelope).await? else { return Ok(StubMessages::default()) };
        Ok(StubMessages {
            reply: Some(self.encode(round.syn_ack).await?),
            syn: Some(self.encode(round.syn).await?),
        })
    }

    async fn respond_to_short(&mut self, bytes: &[u8], region: &str) -> Result<StubMessages> {
        match self.digest.expand(bytes) {
            Some(RoundMessage::Syn) => {
                let reply = self.next_short(RoundMessage::SynAck);
                Ok(StubMessages { reply: Some(reply), syn: Some(self.next_short(RoundMessage::Syn)) })
            }
            Some(RoundMessage::SynAck) => Ok(StubMessages::default()),
            None => {
                let syn = self.next_whole(RoundMessage::Syn, region).await?;
                Ok(StubMessages { reply: Some(self.encode(syn).await?), syn: None })
            }
        }
    }

    async fn read(&mut self, envelope: ChitchatEnvelope) -> Result<()> {
        let plain = self.codec.encode(ChitchatEnvelope { version: ProtocolVersion::V0, ..envelope }).await?;
        self.digest = SharedDigest::read(&plain)?;
        Ok(())
    }

    fn next_short(&mut self, message: RoundMessage) -> Envelope {
        self.digest.advance(self.subject);
        self.digest.short(message)
    }

    /// Its protocol version makes it travel compressed, like an agent's messages.
    async fn next_whole(&mut self, message: RoundMessage, region: &str) -> Result<ChitchatEnvelope> {
        self.digest.advance(self.subject);
        let envelope = self.codec.decode(&self.digest.whole(message, region)).await?;
        Ok(ChitchatEnvelope { version: ProtocolVersion::V1, ..envelope })
    }

    async fn encode(&mut self, envelope: ChitchatEnvelope) -> Result<Envelope> {
        Ok(Envelope::Bytes(self.codec.encode(envelope).await?.into()))
    }
}
