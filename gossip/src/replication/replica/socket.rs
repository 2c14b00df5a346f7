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
use super::rounds::{DigestForm, DigestRequest, Rounds};
use super::short::{self, DigestEntry, ExpandError, RoundMessage};
use super::states::States;
use crate::id::HostId;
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
    /// The envelope that waits for the stored states. chitchat may cancel `recv` meanwhile.
    unread: Option<ReceivedEnvelope>,
    /// The filtered message that is being decoded, for the same reason.
    decoding: Option<IncomingDigest<Vec<u8>>>,
    /// Whether `recv` has been called before.
    received: bool,
    /// Set if the last digest arrived in a SYN and needs a reply. One is enough, because chitchat handles one digest at a time.
    reply_form: Option<DigestForm>,
}

/// A message for chitchat, and how it has arrived.
struct IncomingDigest<T> {
    from: SocketAddr,
    form: DigestForm,
    message: T,
}

/// What a simulated wire carries. chitchat reads `message` in place of decoded bytes, but only if `short` matches.
#[cfg(feature = "testing")]
pub(super) struct SimulatedDigest {
    pub(super) message: ChitchatEnvelope,
    pub(super) short: Option<Vec<u8>>,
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
        Ok(Box::new(WireSocket {
            transport: self.clone(),
            encoding,
            unread: None,
            decoding: None,
            received: false,
            reply_form: None,
        }))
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
                if let Some(request) = rounds.take_request(to) {
                    let message = match request.message {
                        RoundMessage::Syn => ChitchatMessage::Syn { cluster_id, digest },
                        RoundMessage::SynAck => ChitchatMessage::SynAck { digest, delta: Default::default() },
                    };
                    self.transmit(to, request, ChitchatEnvelope { message, ..envelope }).await;
                }
            }
            // chitchat has compared a digest.
            ChitchatMessage::Ack { delta } => {
                if delta != Default::default() && to != wire.advertise() {
                    rounds.repair(to, &delta.serialize_to_vec());
                }
                match self.reply_form {
                    Some(form) => rounds.answer(to, form),
                    None => rounds.count_comparison(),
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
            let IncomingDigest { from, form, message } = self.receive().await?;
            let version = message.version;
            let (kind, digest) = match message.message {
                ChitchatMessage::Syn { digest, .. } => (RoundMessage::Syn, digest),
                ChitchatMessage::SynAck { digest, .. } => (RoundMessage::SynAck, digest),
                ChitchatMessage::Ack { .. } | ChitchatMessage::BadCluster => {
                    self.transport.wire.counters().dropped("envelope");
                    continue;
                }
            };
            self.transport.rounds.record_digest(from, kind, form);
            self.reply_form = (kind == RoundMessage::Syn).then_some(form);

            let message = ChitchatMessage::SynAck { digest, delta: Default::default() };
            let envelope = ChitchatEnvelope { version, message };
            return Ok(RecvOutcome { from_addr: from, envelope, num_bytes_received: 0 });
        }
    }
}

impl WireSocket {
    async fn transmit(&mut self, to: SocketAddr, request: DigestRequest, message: ChitchatEnvelope) {
        let WireTransport { wire, rounds, own } = &self.transport;
        let states = match request.form {
            DigestForm::Short => rounds.lock_states().await,
            DigestForm::Whole => None,
        };
        let short = states.map(|states| short::encode(request.message, &states.digest_entries()));

        match (&mut self.encoding, short) {
            (Encoding::Bytes(_), Some(short)) => wire.send(to, Envelope::Short(short.into())),
            (Encoding::Bytes(codec), None) => match codec.encode(message).await {
                Ok(bytes) => wire.send(to, Envelope::Bytes(bytes.into())),
                Err(error) => {
                    wire.counters().dropped("envelope");
                    if wire.counters().may_log(&own.node_id, "encode") {
                        tracing::error!(%error, "cannot send a gossip digest");
                    }
                }
            },
            #[cfg(feature = "testing")]
            (Encoding::Values(meter), short) => {
                let (message, length) = match &short {
                    Some(short) => (message, short.len()),
                    None => meter.measure(message),
                };
                wire.send(to, Envelope::Value(Box::new(SimulatedDigest { message, short }), length));
            }
        }
    }

    /// The next valid message. Cancel-safe.
    async fn receive(&mut self) -> anyhow::Result<IncomingDigest<ChitchatEnvelope>> {
        loop {
            if let Some(decoded) = self.decode().await {
                return Ok(decoded);
            }
            if self.unread.is_none() {
                self.unread = Some(self.transport.wire.recv().await.context("the wire is closed")?);
            }
            let states = self.transport.rounds.lock_states().await;

            let Some(ReceivedEnvelope { from, host, envelope }) = self.unread.take() else { continue };
            let Some(states) = states else { continue };
            match envelope {
                Envelope::Bytes(bytes) => self.decoding = self.transport.read_whole(from, host, &bytes),
                Envelope::Short(bytes) => {
                    self.decoding = self.transport.read_short(from, host, &bytes, &states)
                }
                #[cfg(feature = "testing")]
                Envelope::Value(value, _) => {
                    let digest = *value.downcast().expect("`transmit` sends no other values");
                    if let Some(digest) = self.transport.read_simulated(from, host, digest, &states) {
                        return Ok(digest);
                    }
                }
            }
        }
    }

    /// Decodes the message that is waiting for it, if any. Cancel-safe.
    async fn decode(&mut self) -> Option<IncomingDigest<ChitchatEnvelope>> {
        let decoded = match &mut self.encoding {
            Encoding::Bytes(codec) => codec.decode(&self.decoding.as_ref()?.message).await,
            #[cfg(feature = "testing")]
            Encoding::Values(_) => return None,
        };

        let IncomingDigest { from, form, .. } = self.decoding.take()?;
        match decoded {
            Ok(message) => Some(IncomingDigest { from, form, message }),
            Err(error) => {
                tracing::debug!(%from, %error, "cannot decode a gossip envelope");
                self.transport.wire.counters().dropped("envelope");
                None
            }
        }
    }
}

impl WireTransport {
    fn read_whole(&self, from: SocketAddr, host: HostId, bytes: &[u8]) -> Option<IncomingDigest<Vec<u8>>> {
        match envelope::rewrite(bytes, &self.own, &self.rounds.verified()) {
            Ok(rewritten) => {
                self.rounds.record_contact(host, self.own.generation, rewritten.own_heartbeat);
                Some(IncomingDigest { from, form: DigestForm::Whole, message: rewritten.message })
            }
            Err(error) => {
                self.wire.counters().malformed(from, "envelope", &error);
                None
            }
        }
    }

    fn read_short(
        &self,
        from: SocketAddr,
        host: HostId,
        bytes: &[u8],
        states: &States,
    ) -> Option<IncomingDigest<Vec<u8>>> {
        let mut entries = states.digest_entries();
        let kind = self.expand(from, host, bytes, &mut entries)?;
        match envelope::expanded(kind, &entries) {
            Ok(message) => Some(IncomingDigest { from, form: DigestForm::Short, message }),
            Err(error) => {
                self.wire.counters().malformed(from, "envelope", &error);
                None
            }
        }
    }

    #[cfg(feature = "testing")]
    fn read_simulated(
        &self,
        from: SocketAddr,
        host: HostId,
        digest: SimulatedDigest,
        states: &States,
    ) -> Option<IncomingDigest<ChitchatEnvelope>> {
        let SimulatedDigest { message, short } = digest;
        let Some(short) = short else {
            self.rounds.record_contact(host, self.own.generation, None);
            return Some(IncomingDigest { from, form: DigestForm::Whole, message });
        };
        self.expand(from, host, &short, &mut states.digest_entries())?;
        Some(IncomingDigest { from, form: DigestForm::Short, message })
    }

    /// Puts the heartbeats of a short digest into this host's entries. On a mismatch, starts a round with whole digests.
    fn expand(
        &self,
        from: SocketAddr,
        host: HostId,
        bytes: &[u8],
        entries: &mut [DigestEntry<'_>],
    ) -> Option<RoundMessage> {
        let Self { wire, rounds, own } = self;
        match short::expand(bytes, entries) {
            Ok(kind) => {
                let own_entries = entries.iter().filter(|entry| {
                    entry.id.generation_id == own.generation && entry.id.node_id == own.node_id
                });
                rounds.record_contact(host, own.generation, own_entries.map(|entry| entry.heartbeat).max());
                wire.counters().short_digest("matched");
                Some(kind)
            }
            Err(ExpandError::Mismatch(kind)) => {
                tracing::trace!(%host, "a short digest does not match; comparing whole ones");
                rounds.record_contact(host, own.generation, None);
                rounds.record_digest(from, kind, DigestForm::Short);
                rounds.start(from, DigestForm::Whole);
                wire.counters().short_digest("mismatched");
                None
            }
            Err(error @ ExpandError::Malformed) => {
                wire.counters().malformed(from, "envelope", &error);
                None
            }
        }
    }
}
