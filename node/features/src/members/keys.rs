//! New WireGuard keys for long-lived members.
//!
//! 1. All hosts of the network confirm that they have the member's current key. No host is then left with an older key,
//!    whatever happens next.
//! 2. The interface gets the new key. It still accepts handshakes for the current one.
//! 3. The new key is published. Each host switches to it when the record arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, MemberId};
use gossip::liveness::Liveness;
use gossip::record::{MemberState, PublicKey};
use netplumb::state::PrivateKey;
use node_agent::{Handle, Registry, interval};
use node_state::error::Error;
use node_state::host::model::{Entry, ItemId};
use node_state::host::projection::DisplayNames;
use node_state::host::{EventKind, HostState};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use super::confirm::{confirm, hosts_in};

/// How long to wait for other hosts and for the kernel.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest time between two changes of a key. An interface accepts only its last two keys, and a handshake with an
/// older key may still be under way.
const PAUSE: Duration = Duration::from_secs(1);
/// Interval between checks for keys that are due for rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// A step of the clock back by more than this needs new keys. WireGuard renews a session only after that time anyway.
const STEP_BACK_MAX_MS: u64 = 120_000;
/// Interval between checks for such a step.
const STEP_INTERVAL: Duration = Duration::from_secs(5);

/// Replaces the keys of this host's members. Clones share their state.
#[derive(Clone)]
pub struct KeyRotation {
    handle: Handle,
    /// Members with an unpublished key, and a kernel revision that contains the key, once one is known.
    unpublished: Arc<Mutex<BTreeMap<MemberId, Option<u64>>>>,
}

impl KeyRotation {
    /// Also replaces keys when they reach `age_max`, if that is set.
    pub(crate) fn start(handle: &Handle, registry: &mut Registry, age_max: Option<Duration>) -> KeyRotation {
        let keys = KeyRotation { handle: handle.clone(), unpublished: Arc::default() };
        registry.spawn(keys.clone().publish_late_keys());
        registry.spawn(keys.clone().rotate_after_clock_steps());
        if let Some(age_max) = age_max {
            registry.spawn(keys.clone().rotate_old_keys(age_max));
        }
        keys
    }

    /// Rotates the keys of these members, one at a time. Returns each member's new public key, or the error that
    /// prevented its rotation. Open connections are unaffected in either case.
    pub async fn rotate(&self, members: Vec<MemberId>) -> Vec<(MemberId, Result<PublicKey, Error>)> {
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
        self.handle.wait_for_disk(ItemId::Member(member.clone())).await?;
        let (keys, id, hosts) = (self.clone(), member.clone(), silent.clone());
        let (prepared, revision) =
            self.handle.change_kernel(move |local| keys.prepare(local, &id, &hosts)).await?;
        let (entry, hosts, pause) = prepared?;
        sleep(pause).await;
        self.handle.wait_for_kernel(revision, Instant::now() + TIMEOUT).await?;
        let missing = confirm(&self.handle, &entry, hosts, TIMEOUT, None).await.missing;
        silent.extend(missing.iter().cloned());
        if let Some(host) = missing.first() {
            return Err(unconfirmed(host));
        }
        let (keys, key) = (self.clone(), PrivateKey::generate());
        let public_key = PublicKey(key.public().0);
        let (replaced, revision) =
            self.handle.change_kernel(move |local| keys.replace(local, &entry, key)).await?;
        replaced?;
        self.lock().entry(member.clone()).and_modify(|known| *known = Some(revision));
        // If this wait times out, the key is still published as soon as the interface has it.
        let status = self.handle.wait_for_kernel(revision, Instant::now() + TIMEOUT).await?;
        if let Some(error) = status.failed.get(member) {
            return Err(error.clone());
        }
        self.publish().await?;
        Ok(public_key)
    }

    /// Checks that a member may get a new key. Returns its entry, the hosts that must confirm its current key, and
    /// how long to wait before the change.
    fn prepare(
        &self,
        local: &HostState,
        member: &MemberId,
        silent: &BTreeSet<HostId>,
    ) -> Result<(Entry, Vec<HostId>, Duration), Error> {
        local.check_host_is_unique()?;
        if let Some(reason) = local.not_joined() {
            return Err(Error::unavailable(reason));
        }
        let entry = local.journal.live().find(|e| e.member == *member && e.state == MemberState::Ready);
        let entry =
            entry.ok_or_else(|| Error::conflict(format!("member {member} is not ready, or was detached")))?;
        if self.lock().contains_key(member) {
            return Err(Error::conflict(format!("{} is already getting a new key", entry.container)));
        }
        // Refuse the rotation if a host is restarting or dead: it cannot confirm the key, but its containers may still
        // be running.
        let mut hosts = Vec::new();
        for (host, h) in hosts_in(local.gossiped(), &local.here.host, entry.network) {
            match h.liveness {
                Liveness::Alive | Liveness::Suspect if !silent.contains(host) => hosts.push(host.clone()),
                Liveness::Expired => {}
                _ => return Err(unconfirmed(host)),
            }
        }
        let age = Duration::from_millis(local.events.now_ms().saturating_sub(entry.key_since_ms));
        Ok((entry.clone(), hosts, PAUSE.saturating_sub(age)))
    }

    /// Sets a new key for a member's interface.
    fn replace(&self, local: &mut HostState, confirmed: &Entry, key: PrivateKey) -> Result<(), Error> {
        let member = &confirmed.member;
        if local.journal.get(member).is_none_or(|entry| entry.public_key != confirmed.public_key) {
            return Err(Error::conflict(format!(
                "member {member} was detached, or its key changed in the meantime"
            )));
        }
        let now_ms = local.events.now_ms();
        local.members_mut().replace_key(member, key, now_ms);
        self.lock().insert(member.clone(), None);
        Ok(())
    }

    /// Publishes the new keys that are already set on their interfaces.
    async fn publish(&self) -> Result<(), Error> {
        let keys = self.clone();
        self.handle
            .change(move |local| {
                let (status, current) = (local.kernel().clone(), local.desired().target.revision);
                let is_installed = |member: &MemberId, revision: &mut Option<u64>| {
                    *revision.get_or_insert(current) <= status.revision && !status.failed.contains_key(member)
                };
                for (member, _) in keys.lock().extract_if(.., is_installed) {
                    let Some(entry) = local.members_mut().publish_key(&member) else { continue };
                    let what = format!(
                        "{} in {}: new WireGuard key {:?}",
                        entry.container,
                        entry.network(),
                        entry.public_key
                    );
                    tracing::info!(%member, "{what}");
                    local.events.add(EventKind::KeyRotated, what);
                    local.metrics.key_rotated();
                }
            })
            .await
    }

    /// Publishes the keys that reach their interfaces after their rotation has given up.
    async fn publish_late_keys(self) -> Option<()> {
        let mut status = self.handle.kernel_status.clone();
        loop {
            status.changed().await.ok()?;
            if !self.lock().is_empty() {
                self.publish().await.ok()?;
            }
        }
    }

    async fn rotate_old_keys(self, age_max: Duration) -> Result<(), Error> {
        loop {
            sleep(CHECK_INTERVAL).await;
            let (now_ms, journal) =
                self.handle.change(|local| (local.events.now_ms(), local.journal.clone())).await?;
            let age = |e: &Entry| Duration::from_millis(now_ms.saturating_sub(e.key_since_ms));
            let mut old: Vec<&Entry> =
                journal.live().filter(|e| e.state == MemberState::Ready && age(e) >= age_max).collect();
            old.retain(|entry| !self.has_expired_peers(entry));
            let names = DisplayNames::new(journal.members.clone());
            for (member, rotated) in self.rotate(old.iter().map(|e| e.member.clone()).collect()).await {
                if let Err(error) = rotated {
                    let container = names.of(member.as_str());
                    tracing::warn!(%member, container, "cannot replace the member's WireGuard key, will retry: {error}");
                }
            }
        }
    }

    /// Whether a member still talks to an expired host. That host would never learn a new key.
    fn has_expired_peers(&self, entry: &Entry) -> bool {
        let view = self.handle.state.borrow().gossiped.clone();
        hosts_in(&view, &self.handle.host, entry.network)
            .any(|(_, host)| host.liveness == Liveness::Expired && host.has_datapath())
    }

    /// Replaces the keys that were in use while the clock was ahead. A WireGuard handshake carries the time, and the
    /// kernel ignores those that are older than the last one from the same key.
    async fn rotate_after_clock_steps(self) -> Result<(), Error> {
        // The latest time that the clock has shown while each key was in use.
        let mut latest_ms = BTreeMap::<[u8; 32], u64>::new();
        let mut tick = interval(STEP_INTERVAL);
        loop {
            tick.tick().await;
            let journal = self.handle.state.borrow().journal.clone();
            let now_ms = self.handle.change(|local| local.events.now_ms()).await?;

            let earlier_ms = std::mem::take(&mut latest_ms);
            let mut due = Vec::new();
            for entry in journal.live() {
                let key = entry.public_key.0;
                let used_ms = earlier_ms.get(&key).copied().unwrap_or(entry.key_since_ms).max(now_ms);
                latest_ms.insert(key, used_ms);
                if used_ms > now_ms + STEP_BACK_MAX_MS && entry.state == MemberState::Ready {
                    due.push(entry.member.clone());
                }
            }

            for (member, rotated) in self.rotate(due).await {
                if let Err(error) = rotated {
                    tracing::debug!(%member, "cannot replace the key after a step of the clock, will retry: {error}");
                }
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<MemberId, Option<u64>>> {
        self.unpublished.lock()
    }
}

fn unconfirmed(host: &HostId) -> Error {
    Error::unavailable(format!(
        "host {host} has members in the network and has not confirmed the current key, so it might miss the new one"
    ))
    .hint(format!("try again when {host} responds, or once it has been dead for 15 minutes"))
}
