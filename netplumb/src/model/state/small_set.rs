//! A sorted set that is optimized for holding one or two items.

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A sorted set whose clones share their items. Sharing saves memory: a host with 50 members, each with 1,000 peers,
/// stores 50,000 of these sets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(from = "Vec<T>", bound(deserialize = "T: Ord + Deserialize<'de>"))]
pub struct SmallSet<T>(Arc<[T]>);

/// A peer's addresses.
pub type AllowedIps = SmallSet<IpAddr>;

impl<T: Ord + Clone> SmallSet<T> {
    /// Adds an item.
    pub fn insert(&mut self, item: T) {
        self.extend([item]);
    }

    /// Removes an item.
    pub fn remove(&mut self, item: &T) {
        self.retain(|is| is != item);
    }

    /// Removes all items for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        if !self.iter().all(&keep) {
            self.0 = self.iter().filter(|item| keep(item)).cloned().collect();
        }
    }
}

impl<T: Serialize> Serialize for SmallSet<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<T> Default for SmallSet<T> {
    fn default() -> Self {
        SmallSet(Arc::default())
    }
}

impl<T: Ord> From<Vec<T>> for SmallSet<T> {
    fn from(mut items: Vec<T>) -> Self {
        items.sort_unstable();
        items.dedup();
        SmallSet(items.into())
    }
}

impl<T: Ord, const N: usize> From<[T; N]> for SmallSet<T> {
    fn from(items: [T; N]) -> Self {
        items.into_iter().collect()
    }
}

impl<T: Ord> FromIterator<T> for SmallSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Vec::from_iter(items).into()
    }
}

impl<T: Ord + Clone> Extend<T> for SmallSet<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        *self = std::mem::take(self).into_iter().chain(items).collect();
    }
}

impl<T> Deref for SmallSet<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: Clone> IntoIterator for SmallSet<T> {
    type Item = T;
    type IntoIter = std::vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        Vec::from(&*self.0).into_iter()
    }
}

impl<'a, T> IntoIterator for &'a SmallSet<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_unique_and_sorted() {
        let [a, b, c] = ["10.0.0.1", "10.0.0.2", "fd00::1"].map(|address| address.parse::<IpAddr>().unwrap());
        let mut addresses = AllowedIps::from([c, a, c]);
        assert_eq!(*addresses, [a, c]);
        addresses.extend([b, a]);
        assert_eq!(*addresses, [a, b, c]);
        addresses.remove(&b);
        assert_eq!(*addresses, [a, c]);
        addresses.insert(b);
        addresses.retain(|is| *is != a);
        assert_eq!(Vec::from_iter(addresses), [b, c]);
    }

    /// The encodings must match, because the agent or the engine may run an older version that uses a `BTreeSet`.
    #[test]
    fn the_encoding_equals_that_of_a_btree_set() {
        let addresses = ["fd00::1".parse().unwrap(), "10.0.0.1".parse().unwrap()];
        let set = std::collections::BTreeSet::from(addresses);
        let written = postcard::to_vec(&AllowedIps::from(addresses)).unwrap();
        assert_eq!(written, postcard::to_vec(&set).unwrap());
        assert_eq!(postcard::from_bytes::<AllowedIps>(&written).unwrap(), addresses.into());
    }
}
