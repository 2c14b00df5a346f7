//! The members of this host: attaching and detaching containers, and keeping their members in order.
//!
//! | to read about | open |
//! | --- | --- |
//! | an attach | `attaching`, with its steps `add` and `confirm` |
//! | Docker, which asks for an address before the container exists | `endpoints`, `reservations` |
//! | containers that are starting | `listeners` |
//! | containers that will end | `drain`, `replicas`, `stopping` |
//! | containers that have ended | `containers`, `departures` |
//! | members without a container: `warren forward` and `warren expose` | `forwards` |
//! | lost addresses, lost journal entries, new keys | `reallocate`, `recover`, `keys` |

mod add;
pub mod attach;
mod attaching;
mod builds;
mod capacity;
mod confirm;
mod containers;
pub(crate) mod cut_off;
mod departures;
mod drain;
mod endpoints;
mod findings;
mod keys;
pub mod listeners;
mod mtu;
mod reallocate;
mod recover;
pub(crate) mod replicas;
mod reservations;
mod stopping;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::{MemberId, NetworkId};
use netplumb::kernel::Kernel;
use node_agent::{Handle, Registry, lost_at_restart};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::model::{Entry, ItemId};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio::time::Instant;

pub use confirm::Propagation;
pub use drain::{DRAIN_TIMEOUT, DrainOptions, DrainOutcome};
pub use findings::ignored_option;
pub use keys::KeyRotation;
pub use reallocate::claim_ordinal;
pub(crate) use recover::{Recovery, Search, release_dead_entries};
pub use replicas::has_stable_address;

use self::attaching::PendingAttaches;
use self::builds::BuildQueue;
use self::listeners::Starts;
use crate::networks::allocate::RETRY;

/// Time limit for removing all members from the kernel.
const DETACH_ALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a detach waits for the recovery of a lost journal.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How many undone drains a waiting drain may have yet to look at.
const UNDONE_DRAINS_MAX: usize = 256;

/// Attaches and detaches the containers of this host.
pub struct Members<K> {
    handle: Handle,
    kernel: Arc<K>,
    /// Attach containers even if the kernel has no nf_tables.
    unguarded: bool,
    pending: PendingAttaches,
    builds: BuildQueue,
    starts: Starts,
    /// Since when each reserved address or interface has waited for its container.
    unused_since: Mutex<BTreeMap<MemberId, Instant>>,
    /// Tells waiting drains which members are to stay.
    undone_drains: broadcast::Sender<Vec<MemberId>>,
    pub(crate) recovery: Arc<Recovery<K>>,
}

impl<K: Kernel> Members<K> {
    /// `search` is None if the journal was complete.
    pub(crate) fn start(
        handle: &Handle,
        registry: &mut Registry,
        kernel: Arc<K>,
        unguarded: bool,
        search: Option<Search>,
    ) -> Arc<Members<K>> {
        let builds = BuildQueue::start(handle, registry);
        let recovery = Recovery::start(handle, registry, kernel.clone(), search, builds.pause.clone());
        let (pending, starts) = (PendingAttaches::default(), Starts::start(handle, registry, &kernel));
        departures::start(handle, registry, &kernel, recovery.clone());
        stopping::start(handle, registry);
        let members = Arc::new(Members {
            handle: handle.clone(),
            kernel,
            unguarded,
            pending,
            builds,
            starts,
            unused_since: Mutex::default(),
            undone_drains: broadcast::Sender::new(UNDONE_DRAINS_MAX),
            recovery,
        });
        let confirming = handle.clone();
        registry.handle(move |(from, _), asked, responder| {
            confirm::answer(confirming.clone(), from, asked, responder)
        });
        registry.answer(handle, drain::answer);
        let kernel_status = handle.kernel_status.clone();
        registry.findings.add(move |state, ledger| {
            let kernel = kernel_status.borrow().clone();
            findings::all(state, ledger, &kernel)
        });
        registry.spawn(containers::check(members.clone()));
        registry.spawn(containers::release_unused(members.clone()));
        registry.spawn(reallocate::follow_conflicts(handle.clone()));
        members
    }

    /// Stops new connections to containers, each given by its members. Returns when they can stop unnoticed, or after
    /// the timeout.
    pub async fn drain(
        &self,
        containers: &[Vec<Entry>],
        options: DrainOptions,
    ) -> Result<Vec<DrainOutcome>, Error> {
        drain::drain(&self.handle, &*self.kernel, containers, options, self.undone_drains.subscribe()).await
    }

    /// Undoes [`drain`](Self::drain), also one that still waits for a successor.
    pub async fn undrain(&self, containers: &[Vec<Entry>]) -> Result<Vec<DrainOutcome>, Error> {
        // An error only means that no drain is waiting.
        _ = self.undone_drains.send(containers.iter().flatten().map(|entry| entry.member.clone()).collect());
        drain::undo(&self.handle, containers).await
    }

    /// Holds back all builds, as a slow kernel does, until the result is dropped.
    #[cfg(test)]
    pub(crate) async fn pause_builds(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.builds.pause.lock().await
    }

    /// Cancels the attaches of a container that are in progress, and waits until they have ended.
    pub async fn cancel_attaches(&self, network: NetworkId, container: &str) {
        self.pending.cancel(network, container).await;
    }

    /// Detaches a member. When this returns, the member is out of DNS and its release is on disk. The reconciler starts
    /// removing it at once and retries failures; an attach into the same container waits for the removal.
    ///
    /// # Errors
    /// The journal cannot be written. The member is detached, but reappears if the agent restarts before the disk
    /// recovers.
    pub async fn detach(self: Arc<Self>, entry: Entry) -> Result<(), Error> {
        self.end(entry.member).await.map(|_| ())
    }

    /// Detaches all of these members, and waits until their kernel objects are gone.
    pub async fn detach_all(self: Arc<Self>, entries: Vec<Entry>) -> Result<(), Error> {
        let members: Vec<MemberId> = entries.into_iter().map(|entry| entry.member).collect();
        let ended = join_all(members.iter().map(|member| self.end(member.clone()))).await;
        let revisions = ended.into_iter().collect::<Result<Vec<u64>, Error>>()?;
        let Some(last) = revisions.into_iter().max() else { return Ok(()) };
        let status = self.handle.wait_for_kernel(last, Instant::now() + DETACH_ALL_TIMEOUT).await?;
        members.iter().find_map(|member| status.failed.get(member)).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Detaches a member that is missing from the journal. If the journal was lost, and the region has not yet reported
    /// which members this host had, this call excludes the member from recovery. Returns whether recovery was still
    /// pending.
    pub async fn detach_unknown(self: Arc<Self>, member: MemberId) -> Result<bool, Error> {
        let is_unknown = self.wait_for_recovery(&member).await?;
        if is_unknown {
            self.handle.wait_for_disk(ItemId::Member(member)).await.map_err(lost_at_restart)?;
        }
        Ok(is_unknown)
    }

    /// Waits briefly for recovery to finish if the member has no journal entry. Such a member's release is saved only
    /// during recovery, so a crash before recovery would bring the member back. Returns whether recovery was pending.
    async fn wait_for_recovery(&self, member: &MemberId) -> Result<bool, Error> {
        let (deadline, mut has_waited) = (Instant::now() + RECOVERY_TIMEOUT, false);
        let (recovery, member) = (self.recovery.clone(), member.clone());
        let exclude = move |local: &mut HostState| recovery.exclude(local, &member);
        while Instant::now() < deadline && self.handle.change(exclude.clone()).await? {
            has_waited = true;
            tokio::time::sleep(RETRY).await;
        }
        Ok(has_waited)
    }

    /// Publishes a member's release and waits for the disk, in this order: a full or hanging disk must not keep a
    /// stopped container in DNS. Returns the revision of the desired kernel state that omits the member.
    async fn end(&self, member: MemberId) -> Result<u64, Error> {
        let revision = self.release(member.clone()).await?;
        self.wait_for_recovery(&member).await?;
        self.handle.wait_for_disk(ItemId::Member(member)).await.map_err(lost_at_restart)?;
        Ok(revision)
    }

    /// Publishes a member's release, without waiting for the disk. Its address then cools down before it is reused. Returns
    /// the revision of the desired kernel state that omits the member.
    pub async fn release(&self, member: MemberId) -> Result<u64, Error> {
        let recovery = self.recovery.clone();
        let release = move |local: &mut HostState| {
            recovery.exclude(local, &member);
            let (counter, until) =
                (local.resources().ledger.next_counter(), local.now + local.settings.cool_down);
            local.members_mut().release(&member, counter, until);
        };
        Ok(self.handle.change_kernel(release).await?.1)
    }
}
