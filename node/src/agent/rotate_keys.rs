//! New WireGuard keys for long-lived members.
//!
//! 1. All hosts of the network confirm that they have the member's current key. No host is then left with an older key,
//!    whatever happens next.
//! 2. The interface gets the new key. It still accepts handshakes for the current one.
//! 3. The new key is published. Each host switches to it when the record arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::id::{HostId, MemberId};
use gossip::liveness::Liveness;
use gossip::record::{MemberState, PublicKey};
use netplumb::kernel::Kernel;
use netplumb::state::PrivateKey;
use tokio::time::Instant;

use super::command::{Command, KeyUsers};
use super::{EventLoop, Handle};
use crate::error::Error;
use crate::model::{Entry, ItemId};
use crate::projection::DisplayNames;
use crate::state::EventKind;
use crate::store::Store;

/// How long to wait for other hosts and for the kernel.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest time between two changes of a key. An interface accepts only its last two keys, and a handshake with an
/// older key may still be under way.
const PAUSE: Duration = Duration::from_secs(1);
/// Interval between checks for keys that are due for rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The state of key rotation.
pub(super) struct KeyRotation {
    /// The age at which keys are replaced; `None` if keys are never replaced automatically.
    age_max: Option<Duration>,
    next_check: Instant,
    /// Members with an unpublished key, and the kernel revision that contains each key.
    revisions: BTreeMap<MemberId, u64>,
}

impl KeyRotation {
    pub(super) fn new(age_max: Option<Duration>) -> KeyRotation {
        KeyRotation { age_max, next_check: Instant::now() + CHECK_INTERVAL, revisions: BTreeMap::new() }
    }
}

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Rotates the keys of these members, one at a time. Returns each member's new public key, or the error that
    /// prevented its rotation. Open connections are unaffected in either case.
    pub async fn rotate_keys(&self, members: Vec<MemberId>) -> Vec<(MemberId, Result<PublicKey, Error>)> {
        let mut silent = BTreeSet::new();
        let mut results = Vec::with_capacity(members.len());
        for member in members {
            let rotated = self.rotate_key(&member, &mut silent).await;
            results.push((member, rotated));
        }
        results
    }

    /// Rotates one member's key. `silent` holds the hosts that failed to confirm a key earlier in this batch; they are
    /// not queried again.
    async fn rotate_key(&self, member: &MemberId, silent: &mut BTreeSet<HostId>) -> Result<PublicKey, Error> {
        // Save the current key first. After a crash, the agent then restores either that key or the new one, and both
        // are valid.
        self.wait_for_disk(ItemId::Member(member.clone())).await?;
        let users = self.send(|reply| Command::PrepareKeyChange(member.clone(), reply)).await??;
        let KeyUsers { entry, hosts, revision, pause } = users;
        tokio::time::sleep(pause).await;
        self.wait_for_kernel(revision, Instant::now() + TIMEOUT).await?;
        if let Some(host) = hosts.iter().find(|host| silent.contains(*host)) {
            return Err(unconfirmed(host));
        }
        let missing = self.confirm(&entry, hosts, TIMEOUT, false).await.missing;
        silent.extend(missing.iter().cloned());
        if let Some(host) = missing.first() {
            return Err(unconfirmed(host));
        }
        let key = PrivateKey::generate();
        let public_key = PublicKey(key.public().0);
        let current = entry.public_key;
        let revision = self.send(|reply| Command::ReplaceKey(member.clone(), current, key, reply)).await??;
        // If this wait times out, the event loop still publishes the key as soon as the interface has it.
        let status = self.wait_for_kernel(revision, Instant::now() + TIMEOUT).await?;
        if let Some(error) = status.failed.get(member) {
            return Err(error.clone());
        }
        self.send(Command::PublishKeys).await?;
        Ok(public_key)
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// The hosts that must confirm a member's current key before it gets a new one.
    pub(super) fn prepare_key_change(&self, member: &MemberId) -> Result<KeyUsers, Error> {
        self.check_host_is_unique()?;
        if let Some(reason) = self.not_joined() {
            return Err(Error::unavailable(reason));
        }
        let entry = self.journal.live().find(|e| e.member == *member && e.state == MemberState::Ready);
        let entry =
            entry.ok_or_else(|| Error::conflict(format!("member {member} is not ready, or was detached")))?;
        if self.key_rotation.revisions.contains_key(member) {
            return Err(Error::conflict(format!("{} is already getting a new key", entry.container)));
        }
        // Refuse the rotation if a host is restarting or dead: it cannot confirm the key, but its containers may still
        // be running.
        let mut hosts = Vec::new();
        for (host, h) in self.all_hosts_in(entry.network) {
            match h.liveness {
                Liveness::Alive | Liveness::Suspect => hosts.push(host.clone()),
                Liveness::Restarting | Liveness::Dead => return Err(unconfirmed(host)),
                Liveness::Expired => {}
            }
        }
        let age = Duration::from_millis(self.events.now_ms().saturating_sub(entry.key_since_ms));
        let pause = PAUSE.saturating_sub(age);
        Ok(KeyUsers { entry: entry.clone(), hosts, revision: self.desired.revision, pause })
    }

    /// Sets a new key for a member's interface. Returns the revision of the desired kernel state that has the new key.
    pub(super) async fn replace_key(
        &mut self,
        member: &MemberId,
        current: PublicKey,
        key: PrivateKey,
    ) -> Result<u64, Error> {
        let is_current = self.journal.get(member).is_some_and(|entry| entry.public_key == current);
        if !is_current {
            return Err(Error::conflict(format!(
                "member {member} was detached, or its key changed in the meantime"
            )));
        }
        let now_ms = self.events.now_ms();
        self.journal_mut().replace_key(member, key, now_ms);
        self.update().await;
        self.key_rotation.revisions.insert(member.clone(), self.desired.revision);
        Ok(self.desired.revision)
    }

    /// Publishes the new keys that are already set on their interfaces. Returns whether there were any.
    pub(super) fn publish_keys(&mut self) -> bool {
        let status = self.handle.kernel_status.borrow().clone();
        let revisions = &mut self.key_rotation.revisions;
        let installed = revisions
            .extract_if(.., |member, revision| {
                *revision <= status.revision && !status.failed.contains_key(member)
            })
            .map(|(member, _)| member);
        let installed: Vec<MemberId> = installed.collect();
        for member in &installed {
            let Some(entry) = self.journal_mut().publish_key(member) else { continue };
            let what = format!(
                "{} in {}: new WireGuard key {:?}",
                entry.container,
                entry.network(),
                entry.public_key
            );
            tracing::info!(%member, "{what}");
            self.events.add(EventKind::KeyRotated, what);
            self.metrics.key_rotated();
        }
        !installed.is_empty()
    }

    /// Rotates keys that are too old.
    pub(super) fn rotate_old_keys(&mut self) {
        let (now, now_ms) = (Instant::now(), self.events.now_ms());
        let Some(age_max) = self.key_rotation.age_max.filter(|_| now >= self.key_rotation.next_check) else {
            return;
        };
        self.key_rotation.next_check = now + CHECK_INTERVAL;
        let is_old = |e: &&Entry| {
            e.state == MemberState::Ready
                && u128::from(now_ms.saturating_sub(e.key_since_ms)) >= age_max.as_millis()
        };
        let names = DisplayNames::new(self.journal.live().filter(is_old));
        let old: Vec<MemberId> = self.journal.live().filter(is_old).map(|e| e.member.clone()).collect();
        if old.is_empty() {
            return;
        }
        let handle = self.handle.clone();
        self.tasks.spawn(async move {
            for (member, rotated) in handle.rotate_keys(old).await {
                if let Err(error) = rotated {
                    let container = names.of(member.as_str());
                    tracing::warn!(%member, container, "cannot replace the member's WireGuard key, will retry: {error}");
                }
            }
        });
    }
}

fn unconfirmed(host: &HostId) -> Error {
    Error::unavailable(format!(
        "host {host} has members in the network and has not confirmed the current key, so it might miss the new one"
    ))
    .hint(format!("try again when {host} responds, or once it has been dead for 15 minutes"))
}
