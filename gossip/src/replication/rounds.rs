//! Implements chitchat's transport on a [`Wire`].
//!
//! In a gossip round, one host sends its digest in a SYN, and the other replies with its own in a SYN-ACK. chitchat
//! builds and compares the digests, but [`Rounds`] decides when to send one. This avoids two costs:
//!
//! - Before each round that chitchat starts by itself, it scans every record of the region for old tombstones. So the
//!   gossip task gives chitchat a slow timer, and the transport discards the SYNs of those rounds.
//! - To answer a SYN, chitchat compresses its digest an extra time, and panics if the result exceeds a datagram. So
//!   the transport passes every digest to chitchat as a SYN-ACK, and then asks chitchat for a digest to reply with.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport};
use chitchat::{ChitchatEnvelope, ChitchatHandle, ChitchatId, ChitchatMessage, Serializable as _};
use tokio::sync::{mpsc, watch};
use tokio::task;

use crate::id::HostId;
use crate::transport::envelope;
use crate::transport::wire::{OwnHeartbeat, Wire};

/// Starts and answers gossip rounds, and collects their results. Shared by the transport and the gossip task.
#[derive(Debug)]
pub(crate) struct Rounds {
    requests: Mutex<DigestRequests>,
    /// Number of completed digest comparisons that this host initiated.
    compared: watch::Sender<u64>,
    repairs: mpsc::Sender<Repair>,
    /// The highest heartbeat that another host reports for this one, in its newest generation.
    claimed: Mutex<Option<OwnHeartbeat>>,
    /// The hosts that have sent an envelope directly to this host since the last
    /// [`take_contacts`](Self::take_contacts).
    contacts: Mutex<BTreeSet<HostId>>,
}

/// The digests that chitchat has been asked for, and has not passed to the transport yet.
#[derive(Debug, Default)]
struct DigestRequests {
    chitchat: Weak<ChitchatHandle>,
    pending: BTreeSet<(SocketAddr, RoundMessage)>,
}

/// The messages of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RoundMessage {
    Syn,
    SynAck,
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

impl Rounds {
    /// Creates the shared state, and the receiver of the repair queue.
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<Repair>) {
        let (repairs, needed) = mpsc::channel(REPAIRS_WAITING_MAX);
        let rounds = Self {
            requests: Mutex::default(),
            compared: watch::Sender::new(0),
            repairs,
            claimed: Mutex::default(),
            contacts: Mutex::default(),
        };
        (Arc::new(rounds), needed)
    }

    /// Sets the chitchat instance that provides digests, and drops pending requests.
    pub(crate) fn connect(&self, chitchat: &Arc<ChitchatHandle>) {
        let requests = DigestRequests { chitchat: Arc::downgrade(chitchat), pending: BTreeSet::new() };
        *self.requests.lock().unwrap_or_else(PoisonError::into_inner) = requests;
    }

    /// Starts a round with the host at this address.
    pub(crate) fn start(&self, to: SocketAddr) {
        self.request(to, RoundMessage::Syn);
    }

    /// Asks chitchat for its digest, unless the same message is already pending.
    fn request(&self, to: SocketAddr, message: RoundMessage) {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        // Never gossip with this host's own address, which its older generations may share.
        let chitchat =
            requests.chitchat.upgrade().filter(|own| own.chitchat_id().gossip_advertise_addr != to);
        if let Some(chitchat) = chitchat
            && requests.pending.insert((to, message))
            && chitchat.gossip(to).is_err()
        {
            tracing::debug!(%to, "chitchat has stopped; the next check will restart it");
        }
    }

    /// Removes and returns one message that is pending for this address.
    fn take_request(&self, to: SocketAddr) -> Option<RoundMessage> {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        [RoundMessage::Syn, RoundMessage::SynAck]
            .into_iter()
            .find(|kind| requests.pending.remove(&(to, *kind)))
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
    pub(crate) rounds: Arc<Rounds>,
    /// chitchat's generation.
    pub(crate) generation: u64,
}

struct WireSocket {
    wire: Arc<dyn Wire>,
    rounds: Arc<Rounds>,
    generation: u64,
    /// Whether `recv` has been called before.
    received: bool,
    /// Whether the last digest arrived in a SYN and needs a reply. One flag is enough, because chitchat handles one
    /// digest at a time.
    is_replying: bool,
}

#[async_trait]
impl Transport for WireTransport {
    async fn open(&self, _listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let (wire, rounds) = (self.wire.clone(), self.rounds.clone());
        Ok(Box::new(WireSocket {
            wire,
            rounds,
            generation: self.generation,
            received: false,
            is_replying: false,
        }))
    }
}

#[async_trait]
impl Socket for WireSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.wire.advertise())
    }

    /// Sends only requested digests. chitchat's deltas have no seals, so they are never sent: they only show
    /// which records the other host lacks.
    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        match envelope.message {
            ChitchatMessage::Syn { cluster_id, digest } => {
                let message = self.rounds.take_request(to).map(|requested| match requested {
                    RoundMessage::Syn => ChitchatMessage::Syn { cluster_id, digest },
                    RoundMessage::SynAck => ChitchatMessage::SynAck { digest, delta: Default::default() },
                });
                if let Some(message) = message {
                    self.wire.send(to, ChitchatEnvelope { message, ..envelope });
                }
            }
            // chitchat has compared a digest.
            ChitchatMessage::Ack { delta } => {
                if delta != Default::default() && to != self.wire.advertise() {
                    self.rounds.repair(to, &delta.serialize_to_vec());
                }
                if self.is_replying {
                    self.rounds.request(to, RoundMessage::SynAck);
                } else {
                    self.rounds.compared.send_modify(|compared| *compared += 1);
                }
            }
            // These are replies to a SYN, and chitchat never gets one.
            ChitchatMessage::SynAck { .. } | ChitchatMessage::BadCluster => {}
        }
        // The wire counts bytes after encoding. chitchat does not use this number.
        Ok(SendOutcome { num_bytes_sent: 0 })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        if !std::mem::replace(&mut self.received, true) {
            contain();
        }
        loop {
            let Some(received) = self.wire.recv().await else { anyhow::bail!("the wire is closed") };
            self.rounds.record_contact(received.host);
            let ChitchatEnvelope { version, message } = received.envelope;
            self.is_replying = matches!(message, ChitchatMessage::Syn { .. });
            let (ChitchatMessage::Syn { digest, .. } | ChitchatMessage::SynAck { digest, .. }) = message
            else {
                self.wire.counters().dropped("envelope");
                continue;
            };
            let message = ChitchatMessage::SynAck { digest, delta: Default::default() };
            let own = received.heartbeats.iter().filter(|own| own.generation == self.generation);
            own.for_each(|own| self.rounds.claim(*own));
            return Ok(RecvOutcome {
                from_addr: received.from,
                envelope: ChitchatEnvelope { version, message },
                num_bytes_received: 0,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ADMISSION_BYTES_MAX;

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
    fn new_hosts_are_refused_long_before_the_digest_exceeds_a_datagram() {
        let ids = |count: u64, node_id: &str, address: &str| -> Vec<ChitchatId> {
            let address: SocketAddr = address.parse().unwrap();
            (0..count).map(|generation| ChitchatId::new(node_id, generation, address)).collect()
        };
        // The sizes at which a compressed digest was seen to exceed a datagram.
        for (count, node_id, address) in [
            (3603, "n123", "10.0.0.1:7946"),
            (2592, "0123456789ab", "10.0.0.1:7946"),
            (2114, "0123456789ab", "[fd00::1]:7946"),
        ] {
            let bytes = digest_bytes(ids(count, node_id, address).iter());
            assert!(bytes > ADMISSION_BYTES_MAX * 7 / 5, "{count} x {node_id}: {bytes}");
        }
        assert!(digest_bytes(ids(1000, "0123456789ab", "[fd00::1]:7946").iter()) < ADMISSION_BYTES_MAX);
    }
}
