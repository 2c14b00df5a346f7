//! An ordered map whose copies share what they have in common. Pure.

use std::fmt;
use std::ops::{Index, RangeBounds};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// An ordered map that is copied in constant time. A reader keeps a copy, and later asks for the
/// [changes since](Self::changes_since) it. That costs what has changed, however large the map is.
pub struct SharedMap<K, V>(OrdMap<K, SharedValue<V>>);

/// A value that equals its copies without being read.
struct SharedValue<V>(Arc<V>);

/// How the value of one key differs between two maps.
#[derive(Debug)]
pub struct MapChange<'m, K, V> {
    /// The key.
    pub key: &'m K,
    /// None if the key is new.
    pub old: Option<&'m V>,
    /// None if the key was removed.
    pub new: Option<&'m V>,
}

impl<'m, K, V> MapChange<'m, K, V> {
    /// The old value and then the new one, as far as they exist.
    pub fn values(&self) -> impl Iterator<Item = &'m V> + Clone + use<'m, K, V> {
        self.old.into_iter().chain(self.new)
    }
}

impl<K: Ord + Clone, V> SharedMap<K, V> {
    /// An empty map.
    pub fn new() -> Self {
        SharedMap(OrdMap::new())
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the map has no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The value of a key.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key).map(|value| &*value.0)
    }

    /// Whether the map has a key.
    pub fn contains_key(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    /// The keys with their values, in order.
    pub fn iter(&self) -> SharedMapIter<'_, K, V> {
        SharedMapIter(self.0.iter())
    }

    /// The keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    /// The values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// The keys in a range with their values, in order.
    pub fn range<R: RangeBounds<K>>(&self, range: R) -> impl Iterator<Item = (&K, &V)> + use<'_, K, V, R> {
        self.0.range(range).map(|(key, value)| (key, &*value.0))
    }

    /// Adds a key, or replaces its value.
    pub fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, SharedValue(Arc::new(value)));
    }

    /// Removes a key. Returns whether the map had it.
    pub fn remove(&mut self, key: &K) -> bool {
        // imbl would copy the path to a key that is missing.
        self.contains_key(key) && self.0.remove(key).is_some()
    }

    /// Removes the keys that are not to be kept.
    pub fn retain(&mut self, mut is_kept: impl FnMut(&K, &V) -> bool) {
        for (key, value) in &self.clone() {
            if !is_kept(key, value) {
                self.remove(key);
            }
        }
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// The value of a key, for a change that the map's copies do not see.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut(key).map(|value| Arc::make_mut(&mut value.0))
    }
}

impl<K: Ord + Clone, V: PartialEq> SharedMap<K, V> {
    /// Gives a key this value, or removes it. An equal value changes nothing, so the map stays shared with its copies.
    pub fn set(&mut self, key: K, value: Option<V>) {
        match value {
            Some(value) if self.get(&key) == Some(&value) => {}
            Some(value) => self.insert(key, value),
            None => _ = self.remove(&key),
        }
    }

    /// The keys whose values differ from those of an older map, in order.
    pub fn changes_since<'m>(&'m self, old: &'m Self) -> impl Iterator<Item = MapChange<'m, K, V>> {
        old.0.diff(&self.0).map(|item| match item {
            DiffItem::Add(key, new) => MapChange { key, old: None, new: Some(&*new.0) },
            DiffItem::Update { old: (_, old), new: (key, new) } => {
                MapChange { key, old: Some(&*old.0), new: Some(&*new.0) }
            }
            DiffItem::Remove(key, old) => MapChange { key, old: Some(&*old.0), new: None },
        })
    }
}

/// The keys and values of a [`SharedMap`].
pub struct SharedMapIter<'m, K, V>(
    imbl::ordmap::Iter<'m, K, SharedValue<V>, imbl::shared_ptr::DefaultSharedPtr>,
);

impl<'m, K: Ord, V> Iterator for SharedMapIter<'m, K, V> {
    type Item = (&'m K, &'m V);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(key, value)| (key, &*value.0))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<K, V> Clone for SharedMapIter<'_, K, V> {
    fn clone(&self) -> Self {
        SharedMapIter(self.0.clone())
    }
}

impl<'m, K: Ord + Clone, V> IntoIterator for &'m SharedMap<K, V> {
    type Item = (&'m K, &'m V);
    type IntoIter = SharedMapIter<'m, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord + Clone, V> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let mut map = SharedMap::new();
        for (key, value) in pairs {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord + Clone, V> Index<&K> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        &self.0[key].0
    }
}

impl<K: Ord + Clone, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        SharedMap::new()
    }
}

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        SharedMap(self.0.clone())
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<K: Ord + Clone + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<V> Clone for SharedValue<V> {
    fn clone(&self) -> Self {
        SharedValue(Arc::clone(&self.0))
    }
}

impl<V: PartialEq> PartialEq for SharedValue<V> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_changes_since_any_earlier_copy_turn_it_into_the_map() {
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut map = SharedMap::<u16, u8>::new();
            let mut expected = BTreeMap::new();
            let mut copies = vec![map.clone()];

            for _ in 0..150 {
                for _ in 0..rng.random_range(1..10) {
                    let key = rng.random_range(0..600);
                    let value = rng.random_bool(0.7).then(|| rng.random_range(0..3));
                    map.set(key, value);
                    apply(&mut expected, key, value);
                }

                let old = &copies[rng.random_range(copies.len().saturating_sub(5)..copies.len())];
                let mut followed = BTreeMap::from_iter(old.iter().map(|(key, value)| (*key, *value)));
                for change in map.changes_since(old) {
                    assert_ne!(change.old, change.new, "seed {seed}");
                    assert_eq!(change.old, followed.get(change.key), "seed {seed}");
                    apply(&mut followed, *change.key, change.new.copied());
                }
                assert_eq!(followed, expected, "seed {seed}");
                copies.push(map.clone());
            }
        }
    }

    fn apply(map: &mut BTreeMap<u16, u8>, key: u16, value: Option<u8>) {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}
