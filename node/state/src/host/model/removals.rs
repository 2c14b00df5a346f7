//! The latest removals of hosts and networks. Every host stores them, so that one that was away learns of them too. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use gossip::id::{HostId, NetworkId};
use serde::{Deserialize, Serialize};

/// How many hosts, and how many networks, are remembered.
pub const REMOVALS_MAX: usize = 512;
/// An undoing is ordered after this many removals that its host may not have fetched yet.
const UNDO_LEAD: u64 = 32;

/// The region's latest removals. Copies are cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Removals {
    /// A host's incarnation is its last generation.
    pub hosts: RemovalList<HostId>,
    /// A network's incarnation is the counter of its claim.
    pub networks: RemovalList<NetworkId>,
}

/// The removals of one kind of thing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalList<K: Ord>(Arc<BTreeMap<K, RemovalEntry>>);

/// The last word on one thing. The greater entry wins a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct RemovalEntry {
    /// A Lamport clock, so that no wall clock decides which entry is the latest.
    order: u64,
    /// Whether the thing is back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    undone: bool,
    /// Tells the removed thing from a later one of the same name.
    incarnation: u64,
}

impl Removals {
    /// The same on hosts with the same removals.
    pub fn digest(&self) -> u64 {
        let text = serde_json::to_vec(self).expect("names and numbers are serializable");
        u64::from_be_bytes(Blake2b::<U8>::digest(text).into())
    }

    /// These removals together with those of another host.
    #[must_use]
    pub fn merged(&self, other: &Removals) -> Removals {
        let mut merged = self.clone();
        merged.hosts.merge(&other.hosts);
        merged.networks.merge(&other.networks);
        merged
    }
}

impl<K: Ord> Default for RemovalList<K> {
    fn default() -> Self {
        RemovalList(Arc::default())
    }
}

impl<K: Ord + Clone> RemovalList<K> {
    /// The incarnation that was removed.
    pub fn get(&self, key: &K) -> Option<u64> {
        self.0.get(key).filter(|entry| !entry.undone).map(|entry| entry.incarnation)
    }

    /// Whether the removal of this incarnation is known, even if it was undone.
    pub fn knows(&self, key: &K, incarnation: u64) -> bool {
        self.0.get(key).is_some_and(|entry| entry.incarnation == incarnation)
    }

    /// What is removed, each with its incarnation.
    pub fn iter(&self) -> impl Iterator<Item = (&K, u64)> {
        self.0.iter().filter(|(_, entry)| !entry.undone).map(|(key, entry)| (key, entry.incarnation))
    }

    /// Notes a removal.
    pub fn add(&mut self, key: K, incarnation: u64) {
        let order = self.latest().saturating_add(1);
        self.insert(key, RemovalEntry { order, undone: false, incarnation });
    }

    /// Notes that something is back.
    pub fn undo(&mut self, key: K) {
        let order = self.latest().saturating_add(UNDO_LEAD);
        let incarnation = self.0.get(&key).map_or(0, |entry| entry.incarnation);
        self.insert(key, RemovalEntry { order, undone: true, incarnation });
    }

    fn latest(&self) -> u64 {
        self.0.values().map(|entry| entry.order).max().unwrap_or(0)
    }

    fn merge(&mut self, other: &Self) {
        for (key, entry) in other.0.iter().take(REMOVALS_MAX) {
            if self.0.get(key).is_none_or(|own| own < entry) {
                self.insert(key.clone(), *entry);
            }
        }
    }

    fn insert(&mut self, key: K, entry: RemovalEntry) {
        let entries = Arc::make_mut(&mut self.0);
        entries.insert(key, entry);

        if entries.len() > REMOVALS_MAX
            && let Some((oldest, _)) = entries.iter().min_by_key(|(_, entry)| entry.order)
        {
            entries.remove(&oldest.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn hosts_agree_whatever_the_order_of_their_merges() {
        for seed in 0..5 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut lists = vec![RemovalList::<u32>::default(); 3];
            for _ in 0..2000 {
                let other = lists[rng.random_range(0..3)].clone();
                let list = &mut lists[rng.random_range(0..3)];
                match rng.random_range(0..100) {
                    0 => list.merge(&other),
                    1..10 => list.undo(rng.random_range(0..900)),
                    _ => list.add(rng.random_range(0..900), 1),
                }
            }

            let before = lists.clone();
            for list in &mut lists {
                before.iter().for_each(|other| list.merge(other));
            }
            assert!(
                lists.iter().all(|list| *list == lists[0] && list.0.len() == REMOVALS_MAX),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn an_undoing_beats_a_removal_that_its_host_has_not_fetched_yet() {
        let mut remover = RemovalList::default();
        let mut creator = RemovalList::default();
        (0..10).for_each(|network| remover.add(network, 7));
        creator.undo(9);

        creator.merge(&remover);
        assert_eq!((creator.get(&8), creator.get(&9)), (Some(7), None));
    }
}
