//! Starts and answers gossip rounds.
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

use std::sync::{Arc, Weak};

use chitchat::ChitchatHandle;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::envelope::{self, VerifiedGenerations};
use crate::id::HostId;
use crate::records::owner::Owner;

/// Starts and answers gossip rounds, and collects their results. Shared by the transport and the gossip task.
#[derive(Debug)]
pub(crate) struct Rounds {
    requests: Mutex<DigestRequests>,
    /// Number of completed digest comparisons that this host initiated.
    compared: watch::Sender<u64>,
    repairs: mpsc::Sender<Repair>,
    /// The highest heartbeat that another host reports for this one: its newest generation, and the heartbeat.
    claimed: Mutex<(u64, u64)>,
    verified: Mutex<Arc<VerifiedGenerations>>,
    /// The hosts that have sent an envelope directly to this host since the last
    /// [`take_contacts`](Self::take_contacts).
    contacts: Mutex<BTreeSet<HostId>>,
    /// The hosts that have started a round since the last [`take_callers`](Self::take_callers).
    callers: Mutex<BTreeSet<SocketAddr>>,
}

/// The digests that chitchat has been asked for, and has not passed to the transport yet.
#[derive(Debug, Default)]
struct DigestRequests {
    chitchat: Weak<ChitchatHandle>,
    pending: BTreeSet<(SocketAddr, RoundMessage)>,
}

/// The messages of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RoundMessage {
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
    pub(crate) owners: Vec<(Owner, u64)>,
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
            verified: Mutex::default(),
            contacts: Mutex::default(),
            callers: Mutex::default(),
        };
        (Arc::new(rounds), needed)
    }

    /// Sets the chitchat instance that provides digests, and drops pending requests.
    pub(super) fn connect(&self, chitchat: &Arc<ChitchatHandle>) {
        let requests = DigestRequests { chitchat: Arc::downgrade(chitchat), pending: BTreeSet::new() };
        *self.requests.lock() = requests;
    }

    /// Starts a round with the host at this address.
    pub(crate) fn start(&self, to: SocketAddr) {
        self.request(to, RoundMessage::Syn);
    }

    /// Answers a round that the host at this address has started.
    pub(super) fn answer(&self, to: SocketAddr) {
        self.callers.lock().insert(to);
        self.request(to, RoundMessage::SynAck);
    }

    /// The hosts that have started a round since the last call.
    pub(crate) fn take_callers(&self) -> BTreeSet<SocketAddr> {
        std::mem::take(&mut *self.callers.lock())
    }

    /// Asks chitchat for its digest, unless the same message is already pending.
    pub(super) fn request(&self, to: SocketAddr, message: RoundMessage) {
        let mut requests = self.requests.lock();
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
    pub(super) fn take_request(&self, to: SocketAddr) -> Option<RoundMessage> {
        let mut requests = self.requests.lock();
        [RoundMessage::Syn, RoundMessage::SynAck]
            .into_iter()
            .find(|kind| requests.pending.remove(&(to, *kind)))
    }

    /// Sets which generations may appear in the digests of other hosts. All others are removed.
    pub(crate) fn set_verified(&self, verified: impl Iterator<Item = Owner>) {
        *self.verified.lock() = Arc::new(verified.collect());
    }

    pub(super) fn verified(&self) -> Arc<VerifiedGenerations> {
        self.verified.lock().clone()
    }

    /// Notes a digest from a host, and the heartbeat that it reports for a generation of this one.
    pub(super) fn record_contact(&self, host: HostId, generation: u64, heartbeat: Option<u64>) {
        self.contacts.lock().insert(host);
        let mut claimed = self.claimed.lock();
        *claimed = (*claimed).max((generation, heartbeat.unwrap_or(0)));
    }

    /// The hosts that have sent an envelope directly to this host since the last call.
    pub(crate) fn take_contacts(&self) -> BTreeSet<HostId> {
        std::mem::take(&mut *self.contacts.lock())
    }

    /// Whether another host reports a higher heartbeat for this generation than this host has sent. Such a heartbeat is
    /// forged. Heartbeats only increase, so hosts that accepted the forged value consider this generation dead.
    pub(crate) fn is_outrun(&self, generation: u64, heartbeat: u64) -> bool {
        let claimed = *self.claimed.lock();
        claimed.0 == generation && claimed.1 > heartbeat
    }

    pub(super) fn count_comparison(&self) {
        self.compared.send_modify(|compared| *compared += 1);
    }

    pub(crate) fn compared(&self) -> watch::Receiver<u64> {
        self.compared.subscribe()
    }

    /// Queues a repair for the records that chitchat would send to another host.
    pub(super) fn repair(&self, to: SocketAddr, delta: &[u8]) {
        match envelope::owners_in(delta) {
            Ok(owners) if owners.is_empty() => {}
            Ok(owners) => _ = self.repairs.try_send(Repair { to, owners }),
            Err(error) => tracing::error!(%error, "chitchat's delta has an unexpected format"),
        }
    }
}
