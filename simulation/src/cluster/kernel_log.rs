//! What each kernel operation shows. A check of the whole kernel would come too late for a wrong order.

use std::time::Duration;

use gossip::id::MemberId;
use netplumb::observed::Observed;
use netplumb::op::{BindingChange, ContainerChange, Op};
use netplumb::state::PublicKey;
use node::host::model::ItemId;
use node::store::MemoryStore;
use tokio::time::Instant;

/// The pause before the first retry, which doubles with each failure, and the longest one.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long an agent may take to catch up once its kernel works.
const CATCH_UP: Duration = Duration::from_millis(500);

/// The notable operations on one kernel since the last check.
#[derive(Default)]
pub struct KernelLog {
    /// Members whose namespace was created while the disk had no entry for them.
    pub unsaved: Vec<MemberId>,
    /// Members that had an interface, but no routes that stop unencrypted packets.
    pub unprotected: Vec<MemberId>,
    /// The peers that members have lost.
    pub removed_peers: Vec<RemovedPeer>,
    /// When an operation failed, if none was tried at a later time.
    pub failed_at: Option<Instant>,
    /// How many operations have failed since the agent started, or the region was quiet.
    pub failures: u32,
    /// When the agent must have made up for the operations that have failed or were slow.
    pub caught_up_by: Option<Instant>,
    /// How long each operation takes.
    pub op_time: Duration,
}

/// A peer that was removed from a member's interface.
pub struct RemovedPeer {
    /// The member.
    pub member: MemberId,
    /// The peer's key.
    pub key: PublicKey,
}

impl KernelLog {
    pub(super) fn add_failure(&mut self) {
        self.failed_at = Some(Instant::now());
        self.failures += 1;
        self.hold_up(self.backoff());
    }

    /// Notes that the agent cannot go on for this long.
    pub(super) fn hold_up(&mut self, time: Duration) {
        self.caught_up_by = self.caught_up_by.max(Some(Instant::now() + time + CATCH_UP));
    }

    /// How long the agent may take to repeat the last operation that has failed.
    pub fn retry_time(&self) -> Duration {
        self.backoff() + CATCH_UP
    }

    fn backoff(&self) -> Duration {
        (BACKOFF_MIN * (1 << self.failures.min(8)) / 2).min(BACKOFF_MAX)
    }

    /// Takes in an operation that has led to `state`.
    pub(super) fn add(&mut self, op: &Op, state: &Observed, store: &MemoryStore) {
        self.failed_at.take_if(|at| *at < Instant::now());
        let Some(member) = op.member().and_then(|id| id.parse::<MemberId>().ok()) else { return };

        match op {
            Op::Binding { change: BindingChange::Namespace { .. }, .. }
                if store.item(&ItemId::Member(member.clone())).is_none() =>
            {
                self.unsaved.push(member.clone());
            }
            Op::Container {
                change: ContainerChange::RemovePeers(keys) | ContainerChange::EvictPeers(keys),
                ..
            } => {
                for key in keys {
                    self.removed_peers.push(RemovedPeer { member: member.clone(), key: *key });
                }
            }
            _ => {}
        }

        let objects =
            state.networks.get(op.network()).and_then(|network| network.members.get(member.as_str()));
        let container = objects.and_then(|objects| objects.container.as_ref());
        if container
            .is_some_and(|container| container.interface.is_some() && container.unreachable.is_empty())
        {
            self.unprotected.push(member);
        }
    }
}
