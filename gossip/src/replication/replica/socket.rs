//! Implements chitchat's transport on a [`Wire`].

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport};
use chitchat::{ChitchatEnvelope, ChitchatMessage, Serializable as _};
use parking_lot::Mutex;
use tokio::task;

use super::codec::Codec;
use super::envelope;
#[cfg(feature = "testing")]
use super::meter::Meter;
use super::rounds::{RoundMessage, Rounds};
use crate::records::owner::Owner;
use crate::transport::wire::{Envelope, ReceivedEnvelope, Wire};

/// chitchat's task, which handles the messages of other hosts.
static CHITCHAT: Mutex<Option<task::Id>> = Mutex::new(None);

/// Whether the current task is chitchat's, which the gossip task restarts after a panic. A panic hook that terminates
/// the process must exempt this task, or other hosts could crash the agent.
pub fn is_panic_contained() -> bool {
    let chitchat = *CHITCHAT.lock();
    chitchat.is_some() && task::try_id() == chitchat
}

/// Marks the current task as chitchat's.
pub(super) fn contain() {
    *CHITCHAT.lock() = task::try_id();
}

/// Connects chitchat to the wire.
#[derive(Clone)]
pub(super) struct WireTransport {
    pub(super) wire: Arc<dyn Wire>,
    pub(super) rounds: Arc<Rounds>,
    pub(super) own: Owner,
}

struct WireSocket {
    transport: WireTransport,
    encoding: Encoding,
    /// The filtered message that is being decoded, and its sender. chitchat may cancel `recv` meanwhile.
    decoding: Option<(SocketAddr, Vec<u8>)>,
    /// Whether `recv` has been called before.
    received: bool,
    /// Whether the last digest arrived in a SYN and needs a reply. One flag is enough, because chitchat handles one
    /// digest at a time.
    is_replying: bool,
}

enum Encoding {
    Bytes(Box<Codec>),
    #[cfg(feature = "testing")]
    Values(Meter),
}

#[async_trait]
impl Transport for WireTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let encoding = match () {
            #[cfg(feature = "testing")]
            () if self.wire.is_simulated() => Encoding::Values(Meter::default()),
            () => {
                let hint = "cannot open a UDP socket on 127.0.0.1; is the loopback interface up?";
                Encoding::Bytes(Box::new(Codec::open().await.context(hint)?))
            }
        };
        let transport = self.clone();
        Ok(Box::new(WireSocket { transport, encoding, decoding: None, received: false, is_replying: false }))
    }
}

#[async_trait]
impl Socket for WireSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.transport.wire.advertise())
    }

    /// Sends only requested digests. chitchat's deltas have no seals, so they are never sent: they only show
    /// which records the other host lacks.
    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        let WireTransport { wire, rounds, .. } = &self.transport;
        match envelope.message {
            ChitchatMessage::Syn { cluster_id, digest } => {
                let message = rounds.take_request(to).map(|requested| match requested {
                    RoundMessage::Syn => ChitchatMessage::Syn { cluster_id, digest },
                    RoundMessage::SynAck => ChitchatMessage::SynAck { digest, delta: Default::default() },
                });
                if let Some(message) = message {
                    self.transmit(to, ChitchatEnvelope { message, ..envelope }).await;
                }
            }
            // chitchat has compared a digest.
            ChitchatMessage::Ack { delta } => {
                if delta != Default::default() && to != wire.advertise() {
                    rounds.repair(to, &delta.serialize_to_vec());
                }
                match self.is_replying {
                    true => rounds.answer(to),
                    false => rounds.count_comparison(),
                }
            }
            // These are replies to a SYN, and chitchat never gets one.
            ChitchatMessage::SynAck { .. } | ChitchatMessage::BadCluster => {}
        }
        // The wire counts bytes. chitchat does not use this number.
        Ok(SendOutcome { num_bytes_sent: 0 })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        if !std::mem::replace(&mut self.received, true) {
            contain();
        }
        loop {
            let (from_addr, ChitchatEnvelope { version, message }) = self.receive().await?;
            self.is_replying = matches!(message, ChitchatMessage::Syn { .. });
            let (ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. }) = message
            else {
                self.transport.wire.counters().dropped("envelope");
                continue;
            };
            let message = ChitchatMessage::SynAck { digest, delta: Default::default() };
            let envelope = ChitchatEnvelope { version, message };
            return Ok(RecvOutcome { from_addr, envelope, num_bytes_received: 0 });
        }
    }
}

impl WireSocket {
    async fn transmit(&mut self, to: SocketAddr, message: ChitchatEnvelope) {
        let wire = &self.transport.wire;
        match &mut self.encoding {
            Encoding::Bytes(codec) => match codec.encode(message).await {
                Ok(bytes) => wire.send(to, Envelope::Bytes(bytes.into())),
                Err(error) => {
                    wire.counters().dropped("envelope");
                    if wire.counters().may_log(&self.transport.own.node_id, "encode") {
                        tracing::error!(%error, "cannot send a gossip digest");
                    }
                }
            },
            #[cfg(feature = "testing")]
            Encoding::Values(meter) => {
                let (message, length) = meter.measure(message);
                wire.send(to, Envelope::Value(Box::new(message), length));
            }
        }
    }

    /// The next valid message, and its sender's address. Cancel-safe.
    async fn receive(&mut self) -> anyhow::Result<(SocketAddr, ChitchatEnvelope)> {
        let WireTransport { wire, rounds, own } = &self.transport;
        loop {
            if let (Some((from, message)), Encoding::Bytes(codec)) = (&self.decoding, &mut self.encoding) {
                let (from, decoded) = (*from, codec.decode(message).await);
                self.decoding = None;
                match decoded {
                    Ok(message) => return Ok((from, message)),
                    Err(error) => tracing::debug!(%from, %error, "cannot decode a gossip envelope"),
                }
                wire.counters().dropped("envelope");
            }
            let ReceivedEnvelope { from, host, envelope } =
                wire.recv().await.context("the wire is closed")?;
            match envelope {
                Envelope::Bytes(bytes) => match envelope::rewrite(&bytes, own, &rounds.verified()) {
                    Ok(rewritten) => {
                        rounds.record_contact(host, own.generation, rewritten.own_heartbeat);
                        self.decoding = Some((from, rewritten.message));
                    }
                    Err(error) => wire.counters().malformed(from, "envelope", &error),
                },
                #[cfg(feature = "testing")]
                Envelope::Value(message, _) => {
                    rounds.record_contact(host, own.generation, None);
                    return Ok((from, *message.downcast().expect("`transmit` sends no other values")));
                }
            }
        }
    }
}
