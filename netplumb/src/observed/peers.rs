//! The peers of a WireGuard interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::ObservedPeer;
use crate::state::PublicKey;

/// Peers by public key. Each address belongs to the peer that got it last (cryptokey routing).
///
/// A sorted vector, because a host with 50 members of 1,000 peers each stores 50,000 entries.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PeerTable(Vec<(PublicKey, ObservedPeer)>);

impl PeerTable {
    /// The peer with this key.
    pub fn get(&self, key: &PublicKey) -> Option<&ObservedPeer> {
        self.0.binary_search_by(|(other, _)| other.cmp(key)).ok().map(|at| &self.0[at].1)
    }

    /// Whether a peer has this key.
    pub fn contains_key(&self, key: &PublicKey) -> bool {
        self.get(key).is_some()
    }

    /// All peers, sorted by key.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&PublicKey, &ObservedPeer)> {
        self.0.iter().map(|(key, peer)| (key, peer))
    }

    /// All keys, sorted.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &PublicKey> {
        self.0.iter().map(|(key, _)| key)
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
        self.0.retain(|(key, _)| !keys.contains(key));
    }

    /// Removes all peers.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl Extend<(PublicKey, ObservedPeer)> for PeerTable {
    /// Adds or replaces peers, and takes their addresses from other peers.
    fn extend<T: IntoIterator<Item = (PublicKey, ObservedPeer)>>(&mut self, peers: T) {
        let (mut added, mut owners) = (BTreeMap::new(), BTreeMap::new());
        for (key, peer) in peers {
            owners.extend(peer.allowed_ips.iter().map(|address| (*address, key)));
            added.insert(key, peer);
        }
        self.0.retain(|(key, _)| !added.contains_key(key));
        self.0.reserve_exact(added.len());
        self.0.extend(added);
        self.0.sort_by_key(|(key, _)| *key);
        for (key, peer) in &mut self.0 {
            peer.allowed_ips.retain(|address| owners.get(address).is_none_or(|owner| owner == key));
        }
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
