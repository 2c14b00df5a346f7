//! The peers of a WireGuard interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::ObservedPeer;
use crate::model::state::PublicKey;

/// Peers by public key. Each address belongs to the peer that it was last assigned to (cryptokey routing).
///
/// The peers are stored as a sorted vector of shared entries to save memory. All members of a network have the same
/// peers, so without sharing, a host with 50 members and 1,000 peers per member would store 50,000 entries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PeerTable(Vec<SharedPeer>);

type SharedPeer = Arc<(PublicKey, ObservedPeer)>;

/// Returns the process's single copy of an entry.
fn intern(entry: (PublicKey, ObservedPeer)) -> SharedPeer {
    /// All entries, and the size at which unused entries are next removed.
    static ENTRIES: Mutex<(BTreeSet<SharedPeer>, usize)> = Mutex::new((BTreeSet::new(), 0));
    let (entries, sweep_at) = &mut *ENTRIES.lock();
    if let Some(shared) = entries.get(&entry) {
        return shared.clone();
    }
    if entries.len() >= *sweep_at {
        entries.retain(|shared| Arc::strong_count(shared) > 1);
        *sweep_at = 2 * entries.len();
    }
    let shared = Arc::new(entry);
    entries.insert(shared.clone());
    shared
}

impl PeerTable {
    /// The peer with this key.
    pub fn get(&self, key: &PublicKey) -> Option<&ObservedPeer> {
        self.position(key).ok().map(|at| &self.0[at].1)
    }

    fn position(&self, key: &PublicKey) -> Result<usize, usize> {
        self.0.binary_search_by(|entry| entry.0.cmp(key))
    }

    /// Whether a peer has this key.
    pub fn contains_key(&self, key: &PublicKey) -> bool {
        self.get(key).is_some()
    }

    /// All peers, sorted by key.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&PublicKey, &ObservedPeer)> {
        self.0.iter().map(|entry| (&entry.0, &entry.1))
    }

    /// All keys, sorted.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &PublicKey> {
        self.0.iter().map(|entry| &entry.0)
    }

    /// The number of peers.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no peers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The peer that has this address. Searches all peers.
    pub fn owner(&self, address: &IpAddr) -> Option<&PublicKey> {
        self.iter().find(|(_, peer)| peer.allowed_ips.contains(address)).map(|(key, _)| key)
    }

    /// Removes several peers.
    pub fn remove_all(&mut self, keys: &BTreeSet<PublicKey>) {
        keys.iter().rev().for_each(|key| _ = self.position(key).map(|at| self.0.remove(at)));
    }

    /// Removes all peers.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl Extend<(PublicKey, ObservedPeer)> for PeerTable {
    /// Adds or replaces peers, and removes their addresses from other peers.
    fn extend<T: IntoIterator<Item = (PublicKey, ObservedPeer)>>(&mut self, peers: T) {
        let (mut added, mut owners) = (BTreeMap::new(), BTreeMap::new());
        for (key, peer) in peers {
            owners.extend(peer.allowed_ips.iter().map(|address| (*address, key)));
            added.insert(key, peer);
        }
        // Do not let `extend` double the capacity: a host has one table for each of its members.
        self.0.reserve_exact(added.len());
        for entry in added.into_iter().map(intern) {
            match self.position(&entry.0) {
                Ok(at) => self.0[at] = entry,
                Err(at) => self.0.insert(at, entry),
            }
        }
        // This loop runs for each pair of members, so most addresses are ruled out by their last byte.
        let mut is_assigned = [false; 256];
        owners.keys().for_each(|address| is_assigned[last_byte(address)] = true);
        for entry in &mut self.0 {
            let is_kept = |address: &IpAddr| {
                !is_assigned[last_byte(address)] || owners.get(address).is_none_or(|owner| *owner == entry.0)
            };
            if !entry.1.allowed_ips.iter().all(is_kept) {
                let mut peer = entry.1.clone();
                peer.allowed_ips.retain(is_kept);
                *entry = intern((entry.0, peer));
            }
        }
    }
}

fn last_byte(address: &IpAddr) -> usize {
    match address {
        IpAddr::V4(address) => address.octets()[3].into(),
        IpAddr::V6(address) => address.octets()[15].into(),
    }
}

impl FromIterator<(PublicKey, ObservedPeer)> for PeerTable {
    fn from_iter<T: IntoIterator<Item = (PublicKey, ObservedPeer)>>(peers: T) -> Self {
        let mut all = PeerTable::default();
        all.extend(peers);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(lasts: &[u8]) -> ObservedPeer {
        let allowed_ips = lasts.iter().map(|last| IpAddr::from([10, 240, 0, *last])).collect();
        ObservedPeer { endpoint: None, allowed_ips }
    }

    #[test]
    fn an_address_belongs_to_the_peer_that_got_it_last() {
        let (a, b) = (PublicKey([1; 32]), PublicKey([2; 32]));
        let has =
            |peers: &PeerTable, key| peers.get(&key).map(|peer: &ObservedPeer| peer.allowed_ips.clone());
        let mut peers: PeerTable = [(a, peer(&[1, 2])), (b, peer(&[3]))].into_iter().collect();
        peers.extend([(b, peer(&[2, 4]))]);
        assert_eq!(has(&peers, a), Some(peer(&[1]).allowed_ips));
        assert_eq!(has(&peers, b), Some(peer(&[2, 4]).allowed_ips));
        // Addresses that a peer gave up are free.
        peers.extend([(a, peer(&[3]))]);
        assert_eq!(has(&peers, b), Some(peer(&[2, 4]).allowed_ips));
        peers.remove_all(&BTreeSet::from([b]));
        peers.extend([(b, peer(&[1]))]);
        assert_eq!(has(&peers, a), Some(peer(&[3]).allowed_ips));
        assert_eq!(peers.len(), 2);
    }
}
