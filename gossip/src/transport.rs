//! Implements chitchat's transport on a [`Wire`].

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport};
use chitchat::{ChitchatEnvelope, ChitchatId, ChitchatMessage, Serializable as _};
use tokio::sync::{mpsc, watch};
use tokio::task;

use crate::envelope;
use crate::id::HostId;
use crate::wire::{OwnHeartbeat, Wire};

/// Digest size above which incoming SYNs are dropped. chitchat answers a SYN with its whole digest, and panics if the
/// response exceeds a datagram of 65,507 bytes.
pub(crate) const DIGEST_BYTES_MAX: usize = 56 * 1024;

/// State shared between the transport and the gossip task.
#[derive(Debug)]
pub(crate) struct Gate {
    digest_bytes: AtomicUsize,
    /// Number of completed digest comparisons that this host initiated.
    compared: watch::Sender<u64>,
    repairs: mpsc::Sender<Repair>,
    /// The highest heartbeat that another host reports for this one, in its newest generation.
    claimed: Mutex<Option<OwnHeartbeat>>,
    /// The hosts that have sent an envelope directly to this host since the last
    /// [`take_contacts`](Self::take_contacts).
    contacts: Mutex<BTreeSet<HostId>>,
}

/// Capacity of the repair queue. Dropping a repair is safe: the next comparison finds the missing records again.
const REPAIRS_WAITING_MAX: usize = 64;

/// The records that another host lacks.
#[derive(Debug)]
pub(crate) struct Repair {
    pub(crate) to: SocketAddr,
    /// The owners of the missing records, each with the version that the receiver already has.
    pub(crate) owners: Vec<(ChitchatId, u64)>,
}

impl Gate {
    /// Creates a gate, and the receiver for the repairs that chitchat requests.
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<Repair>) {
        let (repairs, needed) = mpsc::channel(REPAIRS_WAITING_MAX);
        let gate = Self {
            digest_bytes: AtomicUsize::new(0),
            compared: watch::Sender::new(0),
            repairs,
            claimed: Mutex::default(),
            contacts: Mutex::default(),
        };
        (Arc::new(gate), needed)
    }

    /// Records the size of the digest. Returns whether incoming SYNs are passed to chitchat.
    pub(crate) fn admit(&self, digest_bytes: usize) -> bool {
        self.digest_bytes.store(digest_bytes, Ordering::Relaxed);
        self.is_open()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.digest_bytes.load(Ordering::Relaxed) <= DIGEST_BYTES_MAX
    }

    fn claim(&self, heartbeat: OwnHeartbeat) {
        let mut claimed = self.claimed.lock().unwrap_or_else(PoisonError::into_inner);
        *claimed = (*claimed).max(Some(heartbeat));
    }

    fn record_contact(&self, host: HostId) {
        self.contacts.lock().unwrap_or_else(PoisonError::into_inner).insert(host);
    }

    /// The hosts that have sent an envelope directly to this host since the last call.
    pub(crate) fn take_contacts(&self) -> BTreeSet<HostId> {
        std::mem::take(&mut *self.contacts.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Whether another host reports a higher heartbeat for this generation than this host has sent. Such a heartbeat is
    /// forged. Heartbeats only increase, so hosts that accepted the forged value consider this generation dead.
    pub(crate) fn is_outrun(&self, generation: u64, heartbeat: u64) -> bool {
        let claimed = *self.claimed.lock().unwrap_or_else(PoisonError::into_inner);
        claimed.is_some_and(|claimed| claimed.generation == generation && claimed.heartbeat > heartbeat)
    }

    pub(crate) fn compared(&self) -> watch::Receiver<u64> {
        self.compared.subscribe()
    }

    /// Queues a repair for the records that chitchat would send to another host.
    fn repair(&self, to: SocketAddr, delta: &[u8]) {
        match envelope::owners_in(delta) {
            Ok(owners) if owners.is_empty() => {}
            Ok(owners) => _ = self.repairs.try_send(Repair { to, owners }),
            Err(error) => tracing::error!(%error, "chitchat's delta has an unexpected format"),
        }
    }
}

/// Digest size above which no new host may join. This keeps the digest well below [`DIGEST_BYTES_MAX`].
pub(crate) const ADMISSION_BYTES_MAX: usize = 40_000;

/// Upper estimate of the digest's length. An uncompressed entry consists of an id, a generation, an address, a
/// heartbeat and two versions. chitchat's compressed digests were measured at 27 to 53 % of the uncompressed size.
pub(crate) fn digest_bytes<'a>(ids: impl Iterator<Item = &'a ChitchatId>) -> usize {
    let plain = |id: &ChitchatId| {
        2 + id.node_id.len() + 8 + if id.gossip_advertise_addr.is_ipv4() { 7 } else { 19 } + 24
    };
    ids.map(plain).sum::<usize>() * 55 / 100
}

/// chitchat's task, which handles the messages of other hosts.
static CHITCHAT: Mutex<Option<task::Id>> = Mutex::new(None);

/// Whether the current task is chitchat's, which the gossip task restarts after a panic. A panic hook that terminates
/// the process must exempt this task, or other hosts could crash the agent.
pub fn is_panic_contained() -> bool {
    let chitchat = *CHITCHAT.lock().unwrap_or_else(PoisonError::into_inner);
    chitchat.is_some() && task::try_id() == chitchat
}

/// Marks the current task as chitchat's.
fn contain() {
    *CHITCHAT.lock().unwrap_or_else(PoisonError::into_inner) = task::try_id();
}

/// Connects chitchat to the wire.
pub(crate) struct WireTransport {
    pub(crate) wire: Arc<dyn Wire>,
    pub(crate) gate: Arc<Gate>,
    /// chitchat's generation.
    pub(crate) generation: u64,
}

struct WireSocket {
    wire: Arc<dyn Wire>,
    gate: Arc<Gate>,
    generation: u64,
    /// Whether `recv` has been called before.
    received: bool,
}

#[async_trait]
impl Transport for WireTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (wire, gate) = (self.wire.clone(), self.gate.clone());
        Ok(Box::new(WireSocket { wire, gate, generation: self.generation, received: false }))
    }
}

#[async_trait]
impl Socket for WireSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.wire.advertise())
    }

    /// Sends only the digest. chitchat's deltas are not sealed, so they are used only to select the records to send in
    /// frames.
    async fn send(&mut self, to: SocketAddr, mut envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        // Skip messages addressed to this host. chitchat sends them because it treats this host's older generations as
        // other hosts.
        if to != self.wire.advertise() {
            if let ChitchatMessage::SynAck { delta, .. } | ChitchatMessage::Ack { delta } =
                &mut envelope.message
                && *delta != Default::default()
            {
                self.gate.repair(to, &std::mem::take(delta).serialize_to_vec());
            }
            match envelope.message {
                ChitchatMessage::Ack { .. } => self.gate.compared.send_modify(|compared| *compared += 1),
                _ => self.wire.send(to, envelope),
            }
        }
        // The wire counts bytes after encoding. chitchat does not use this number.
        Ok(SendOutcome { num_bytes_sent: 0 })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        if !std::mem::replace(&mut self.received, true) {
            contain();
        }
        loop {
            let Some(mut received) = self.wire.recv().await else { anyhow::bail!("the wire is closed") };
            self.gate.record_contact(received.host);
            let refused = match &mut received.envelope.message {
                ChitchatMessage::Syn { .. } => !self.gate.is_open(),
                ChitchatMessage::SynAck { delta, .. } => {
                    *delta = Default::default();
                    false
                }
                ChitchatMessage::Ack { .. } | ChitchatMessage::BadCluster => true,
            };
            if refused {
                self.wire.counters().dropped("envelope");
                continue;
            }
            let own = received.heartbeats.iter().filter(|own| own.generation == self.generation);
            own.for_each(|own| self.gate.claim(*own));
            return Ok(RecvOutcome {
                from_addr: received.from,
                envelope: received.envelope,
                num_bytes_received: 0,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_panics_of_chitchats_task_are_contained() {
        let own = tokio::spawn(async {
            contain();
            is_panic_contained()
        });
        assert!(own.await.unwrap());
        assert!(!tokio::spawn(async { is_panic_contained() }).await.unwrap());
        assert!(!std::thread::spawn(is_panic_contained).join().unwrap());
    }

    #[test]
    fn the_gate_closes_before_chitchat_panics() {
        let ids = |count: u64, node_id: &str, address: &str| -> Vec<ChitchatId> {
            let address: SocketAddr = address.parse().unwrap();
            (0..count).map(|generation| ChitchatId::new(node_id, generation, address)).collect()
        };
        // At the sizes where chitchat's V1 protocol was seen to panic, the estimate must exceed the limit.
        for (count, node_id, address) in [
            (3603, "n123", "10.0.0.1:7946"),
            (2592, "0123456789ab", "10.0.0.1:7946"),
            (2114, "0123456789ab", "[fd00::1]:7946"),
        ] {
            let bytes = digest_bytes(ids(count, node_id, address).iter());
            assert!(bytes > DIGEST_BYTES_MAX, "{count} x {node_id}: {bytes}");
        }
        let (gate, _repairs) = Gate::new();
        assert!(gate.admit(digest_bytes(ids(1000, "0123456789ab", "[fd00::1]:7946").iter())));
        assert!(!gate.admit(DIGEST_BYTES_MAX + 1));
    }
}
