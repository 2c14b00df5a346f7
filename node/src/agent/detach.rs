//! Detaching a container. Its address then cools down before it is reused.

use std::time::Duration;

use futures::future::join_all;
use gossip::id::MemberId;
use netplumb::kernel::Kernel;
use tokio::time::Instant;

use super::allocate::retry_at;
use super::command::Command;
use super::handle::lost_at_restart;
use super::{EventLoop, Handle};
use crate::error::Error;
use crate::model::{Entry, ItemId};
use crate::state::KernelStatus;
use crate::store::Store;

/// Time limit for removing all members from the kernel.
const DETACH_ALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a detach waits for the recovery of a lost journal.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Detaches a member. When this returns, the member is out of DNS and its release is on disk. The reconciler starts
    /// removing it at once and retries failures; an attach into the same container waits for the removal.
    ///
    /// # Errors
    /// The journal cannot be written. The member is detached, but reappears if the agent restarts before the disk
    /// recovers.
    pub async fn detach(self, entry: Entry) -> Result<(), Error> {
        self.end(entry.member).await.map(|_| ())
    }

    /// Detaches all of these members, and waits until their kernel objects are gone.
    pub async fn detach_all(self, entries: Vec<Entry>) -> Result<(), Error> {
        let members: Vec<MemberId> = entries.into_iter().map(|entry| entry.member).collect();
        let ended = join_all(members.iter().map(|member| self.end(member.clone()))).await;
        let revisions = ended.into_iter().collect::<Result<Vec<u64>, Error>>()?;
        let Some(last) = revisions.into_iter().max() else { return Ok(()) };
        let status = self.wait_for_kernel(last, Instant::now() + DETACH_ALL_TIMEOUT).await?;
        members.iter().find_map(|member| status.failed.get(member)).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Removes a member without waiting for the disk.
    pub async fn remove_member(self, member: MemberId) -> Result<(), Error> {
        self.send(|reply| Command::RemoveMember(member, reply)).await.map(|_| ())
    }

    /// Detaches a member that is missing from the journal. If the journal was lost, and the region has not yet reported
    /// which members this host had, this call excludes the member from recovery. Returns whether recovery was still
    /// pending.
    pub async fn detach_unknown(self, member: MemberId) -> Result<bool, Error> {
        let is_unknown = self.wait_for_recovery(&member).await?;
        if is_unknown {
            self.wait_for_disk(ItemId::Member(member)).await.map_err(lost_at_restart)?;
        }
        Ok(is_unknown)
    }

    /// Waits briefly for recovery to finish if the member has no journal entry. Such a member's release is saved only
    /// during recovery, so a crash before recovery would bring the member back. Returns whether recovery was pending.
    async fn wait_for_recovery(&self, member: &MemberId) -> Result<bool, Error> {
        let (deadline, mut has_waited) = (Instant::now() + RECOVERY_TIMEOUT, false);
        while Instant::now() < deadline
            && self.send(|reply| Command::DetachUnknown(member.clone(), reply)).await?
        {
            has_waited = true;
            tokio::time::sleep_until(retry_at()).await;
        }
        Ok(has_waited)
    }

    /// Publishes a member's release and waits for the disk, in this order: a full or hanging disk must not keep a
    /// stopped container in DNS. Returns the revision of the desired kernel state that omits the member.
    pub(super) async fn end(&self, member: MemberId) -> Result<u64, Error> {
        let revision = self.send(|reply| Command::RemoveMember(member.clone(), reply)).await?;
        self.wait_for_recovery(&member).await?;
        self.wait_for_disk(ItemId::Member(member)).await.map_err(lost_at_restart)?;
        Ok(revision)
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    pub(super) fn remove_member(&mut self, member: &MemberId) {
        self.detach_unknown(member);
        let counter = self.resources.ledger.next_counter();
        let until = Instant::now() + self.settings.cool_down;
        self.journal_mut().release(member, counter, until);
    }

    /// Prevents the recovery of a member that is missing from the journal. Returns whether recovery was still possible.
    pub(super) fn detach_unknown(&mut self, member: &MemberId) -> bool {
        let is_unknown = !self.recovery.is_done && self.journal.get(member).is_none();
        if is_unknown {
            self.recovery.detached.insert(member.clone());
        }
        is_unknown
    }

    /// Marks released members as torn down once their kernel objects have been removed.
    pub(super) async fn finish_teardown(&mut self, status: &KernelStatus) {
        if status.revision == 0 || status.revision < self.desired.revision {
            return;
        }
        let gone: Vec<MemberId> =
            self.journal.to_tear_down().into_iter().filter(|m| !status.failed.contains_key(m)).collect();
        if gone.is_empty() {
            return;
        }
        for member in &gone {
            self.journal_mut().mark_torn_down(member);
        }
        self.update().await;
    }

    /// Deletes the entries of released members whose cool-down is over.
    pub(super) async fn expire_cool_downs(&mut self) {
        let now = Instant::now();
        if self.journal.any_expired(now) {
            self.journal_mut().expire(now);
            self.update().await;
        }
    }
}
