//! Reads and writes the records that chitchat stores.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatId, DeletionStatus, NodeState, VersionedValue};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::short::DigestEntry;
use crate::records::delta::{Delta, KeyValue, Status, VersionRange};
use crate::records::owner::Owner;

/// The stored records of all hosts, one state per generation, sorted by owner.
pub(crate) struct States(pub(super) OwnedMutexGuard<Chitchat>);

/// The stored records of one generation of a host.
#[derive(Clone, Copy)]
pub(crate) struct StoredState<'a>(&'a ChitchatId, &'a NodeState);

impl States {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = StoredState<'_>> {
        self.0.node_states().iter().map(|(id, state)| StoredState(id, state))
    }

    pub(crate) fn get(&self, owner: &Owner) -> Option<StoredState<'_>> {
        self.0.node_states().get_key_value(&owner.into()).map(|(id, state)| StoredState(id, state))
    }

    /// A host's generations, oldest first.
    pub(crate) fn of_host<'a>(&'a self, node_id: &str) -> impl Iterator<Item = StoredState<'a>> {
        let first = ChitchatId::new(node_id, 0, (Ipv4Addr::UNSPECIFIED, 0).into());
        let states = self.0.node_states().range(first..).map(|(id, state)| StoredState(id, state));
        states.take_while(move |state| **state.node_id() == *node_id)
    }

    /// This host's current generation.
    pub(crate) fn own(&self) -> StoredState<'_> {
        let id = self.0.self_chitchat_id();
        StoredState(id, self.0.node_state(id).expect("chitchat never removes its own state"))
    }

    /// Writes one of this host's records, or deletes it. Does nothing if that would not change it.
    pub(crate) fn write_own(&mut self, key: &str, value: Option<&str>) {
        let state = self.0.self_node_state();
        match value {
            Some(value) => state.set(key, value),
            // chitchat would log a warning about a missing key.
            None if state.contains_key(key) => state.delete(key),
            None => {}
        }
    }

    /// Replaces another host's state, unless the stored one is as new. A key keeps its stored value if that has the
    /// same or a higher version.
    pub(crate) fn replace(&mut self, owner: &Owner, key_values: &[KeyValue<'_>], version: u64, gc: u64) {
        self.0.reset_node_state_if_update(&owner.into(), key_values.iter().map(versioned), version, gc);
    }

    /// Adds newer records to another host's state.
    pub(crate) fn extend(&mut self, owner: &Owner, news: &[KeyValue<'_>], version: u64, gc: u64) {
        // chitchat removes the keys that are not listed, but needs no values for those that it has.
        let kept = self.get(owner).into_iter().flat_map(StoredState::entries);
        let kept = kept.map(|stored| versioned(&KeyValue { value: "", ..stored }));
        let all: Vec<_> = kept.chain(news.iter().map(versioned)).collect();
        self.0.reset_node_state_if_update(&owner.into(), all.into_iter(), version, gc);
    }

    /// The failure detector's timeout. Only live generations have one.
    pub(crate) fn timeout(&self, state: StoredState<'_>) -> Option<Duration> {
        self.0.failure_detection_timeout(state.0)
    }

    /// The entries that chitchat puts into a digest.
    pub(super) fn digest_entries(&self) -> Vec<DigestEntry<'_>> {
        let long_dead = BTreeSet::from_iter(self.0.scheduled_for_deletion_nodes());
        let mut states = self.iter().filter(|state| !long_dead.contains(state.0)).peekable();

        let mut entries = Vec::with_capacity(self.0.node_states().len());
        while let Some(state) = states.next() {
            let has_successor = states.peek().is_some_and(|next| next.node_id() == state.node_id());
            entries.push(DigestEntry {
                id: state.0,
                heartbeat: state.heartbeat(),
                gc: state.gc(),
                version: state.version(),
                is_obsolete: has_successor
                    && state.0 != self.0.self_chitchat_id()
                    && self.timeout(state).is_none(),
            });
        }
        entries
    }

    /// Upper estimate of the digest's length. An uncompressed entry consists of an id, a generation, an address, a
    /// heartbeat and two versions. Compressed digests were measured at 27 to 53 % of the uncompressed size.
    pub(crate) fn digest_bytes(&self) -> usize {
        let plain = |state: StoredState<'_>| {
            2 + state.node_id().len() + 8 + if state.address().is_ipv4() { 7 } else { 19 } + 24
        };
        self.iter().map(plain).sum::<usize>() * 55 / 100
    }
}

impl<'a> StoredState<'a> {
    pub(crate) fn owner(self) -> Owner {
        Owner::new(self.node_id().clone(), self.generation(), self.address())
    }

    pub(crate) fn node_id(self) -> &'a Arc<str> {
        &self.0.node_id
    }

    pub(crate) fn generation(self) -> u64 {
        self.0.generation_id
    }

    pub(crate) fn address(self) -> SocketAddr {
        self.0.gossip_advertise_addr
    }

    /// The highest stored version.
    pub(crate) fn version(self) -> u64 {
        self.1.max_version()
    }

    /// Tombstones up to this version have been garbage-collected.
    pub(crate) fn gc(self) -> u64 {
        self.1.last_gc_version()
    }

    pub(crate) fn heartbeat(self) -> u64 {
        self.1.heartbeat().into()
    }

    pub(crate) fn get(self, key: &str) -> Option<&'a str> {
        self.1.get(key)
    }

    /// The records that are not deleted.
    pub(crate) fn key_values(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.1.key_values()
    }

    /// All records, including tombstones.
    pub(crate) fn entries(self) -> impl Iterator<Item = KeyValue<'a>> {
        self.1.key_values_including_deleted().map(|(key, value)| {
            let status = if value.is_deleted() { Status::Deleted } else { Status::Set };
            KeyValue { key, value: &value.value, version: value.version, status }
        })
    }

    /// The changes after version `from`.
    pub(crate) fn cut(self, from: u64) -> Delta<'a> {
        Delta {
            owner: self.owner(),
            range: VersionRange { from, to: self.version(), gc: self.gc() },
            key_values: self.entries().filter(|entry| entry.version > from).collect(),
        }
    }
}

/// A record in chitchat's form. A tombstone's grace period starts now.
fn versioned(record: &KeyValue<'_>) -> (String, VersionedValue) {
    let status = match record.status {
        Status::Set => DeletionStatus::Set,
        Status::Deleted => DeletionStatus::Deleted(Instant::now()),
    };
    (
        record.key.to_owned(),
        VersionedValue { value: record.value.to_owned(), version: record.version, status },
    )
}

impl From<&Owner> for ChitchatId {
    fn from(owner: &Owner) -> Self {
        Self::new(owner.node_id.clone(), owner.generation, owner.address)
    }
}

#[cfg(test)]
impl States {
    /// States without a running chitchat. `records` are this host's.
    pub(crate) fn detached(own: &Owner, records: Vec<(String, String)>) -> Self {
        let config = super::chitchat_config(&crate::fixtures::config("a"), own);
        let seeds = tokio::sync::watch::channel(Default::default()).1;
        let chitchat = Chitchat::with_chitchat_id_and_seeds(config, seeds, records);
        Self(Arc::new(tokio::sync::Mutex::new(chitchat)).try_lock_owned().unwrap())
    }
}

/// A state outside of chitchat, with any version.
#[cfg(test)]
pub(crate) struct LooseState(ChitchatId, NodeState);

#[cfg(test)]
impl LooseState {
    pub(crate) fn new(owner: &Owner, key_values: &[(String, String)], version: u64) -> Self {
        let mut state = NodeState::for_test();
        key_values.iter().for_each(|(key, value)| state.set(key, value));
        state.set_max_version(version);
        Self(owner.into(), state)
    }

    pub(crate) fn stored(&self) -> StoredState<'_> {
        StoredState(&self.0, &self.1)
    }
}
