//! Starts and answers gossip rounds.
//!
//! In a gossip round, one host sends its digest in a SYN, and the other replies with its own in a SYN-ACK. chitchat
//! builds and compares the digests, but [`Rounds`] decides when to send one. This avoids two costs:
//!
//! - Before each round that chitchat starts by itself, it scans every record of the region for old tombstones. So the
//!   gossip task gives chitchat a slow timer, and the transport discards the SYNs of those rounds.
//! - To answer a SYN, chitchat compresses its digest an extra time, and panics if the result exceeds a datagram. So
//!   the transport passes every digest to chitchat as a SYN-ACK, and then asks chitchat for a digest to reply with.
//!
//! A round may use [short digests](super::short). A host that cannot expand one starts a round with whole digests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use chitchat::ChitchatHandle;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::envelope::{self, VerifiedGenerations};
use super::short::RoundMessage;
use super::states::States;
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
    activity: Mutex<RoundActivity>,
    has_read_whole_digest: AtomicBool,
}

/// The hosts that have taken part in rounds since the last [`Rounds::take_activity`].
#[derive(Debug, Default)]
pub(crate) struct RoundActivity {
    /// Those that have started a round.
    pub(crate) callers: BTreeSet<SocketAddr>,
    /// Those that have sent any digest.
    pub(crate) senders: BTreeSet<SocketAddr>,
}

/// How a digest is sent. A whole one serves every purpose, so it is the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DigestForm {
    Short,
    Whole,
}

/// A digest that is to be sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct DigestRequest {
    pub(super) message: RoundMessage,
    pub(super) form: DigestForm,
}

/// The digests that chitchat has been asked for, and has not passed to the transport yet.
#[derive(Debug, Default)]
struct DigestRequests {
    chitchat: Weak<ChitchatHandle>,
    pending: BTreeMap<(SocketAddr, RoundMessage), DigestForm>,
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
            activity: Mutex::default(),
            has_read_whole_digest: AtomicBool::new(false),
        };
        (Arc::new(rounds), needed)
    }

    /// Sets the chitchat instance that provides digests, and drops pending requests.
    pub(super) fn connect(&self, chitchat: &Arc<ChitchatHandle>) {
        let requests = DigestRequests { chitchat: Arc::downgrade(chitchat), pending: BTreeMap::new() };
        *self.requests.lock() = requests;
    }

    /// The stored states, unless chitchat is not running. Cancel-safe.
    pub(super) async fn lock_states(&self) -> Option<States> {
        let chitchat = self.requests.lock().chitchat.upgrade()?.chitchat();
        Some(States(chitchat.lock_owned().await))
    }

    /// Starts a round with the host at this address.
    pub(crate) fn start(&self, to: SocketAddr, form: DigestForm) {
        self.request(to, DigestRequest { message: RoundMessage::Syn, form });
    }

    /// Answers a round that the host at this address has started.
    pub(super) fn answer(&self, to: SocketAddr, form: DigestForm) {
        self.request(to, DigestRequest { message: RoundMessage::SynAck, form });
    }

    /// Notes a digest from another host, even one that could not be expanded.
    pub(super) fn record_digest(&self, from: SocketAddr, message: RoundMessage, form: DigestForm) {
        let mut activity = self.activity.lock();
        activity.senders.insert(from);
        if message == RoundMessage::Syn {
            activity.callers.insert(from);
        }
        if form == DigestForm::Whole {
            self.has_read_whole_digest.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn take_activity(&self) -> RoundActivity {
        std::mem::take(&mut *self.activity.lock())
    }

    /// Whether a whole digest has arrived since the last call. If none has, the others store what this host stores.
    pub(crate) fn take_disagreement(&self) -> bool {
        self.has_read_whole_digest.swap(false, Ordering::Relaxed)
    }

    /// Asks chitchat for its digest, unless the same message is already pending.
    fn request(&self, to: SocketAddr, request: DigestRequest) {
        let mut requests = self.requests.lock();
        let Some(chitchat) = requests.chitchat.upgrade() else { return };
        // Never gossip with this host's own address, which its older generations may share.
        if chitchat.chitchat_id().gossip_advertise_addr == to {
            return;
        }

        if let Some(form) = requests.pending.get_mut(&(to, request.message)) {
            *form = request.form.max(*form);
            return;
        }
        requests.pending.insert((to, request.message), request.form);
        if chitchat.gossip(to).is_err() {
            tracing::debug!(%to, "chitchat has stopped; the next check will restart it");
        }
    }

    /// Removes and returns one message that is pending for this address.
    pub(super) fn take_request(&self, to: SocketAddr) -> Option<DigestRequest> {
        let mut requests = self.requests.lock();
        for message in [RoundMessage::Syn, RoundMessage::SynAck] {
            if let Some(form) = requests.pending.remove(&(to, message)) {
                return Some(DigestRequest { message, form });
            }
        }
        None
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
