//! Compares the peers of one WireGuard interface.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::model::observed::{ObservedBinding, ObservedPeer, PeerTable};
use crate::model::state::{Member, Network, Peer, PublicKey};

/// How an interface's peers differ from the desired ones.
pub(super) struct PeerChanges {
    /// Peers that are missing or different.
    pub(super) changed: BTreeMap<PublicKey, Peer>,
    /// Members with a new key. Maps each former key to the new key and the peer's settings.
    pub(super) replaced: BTreeMap<PublicKey, (PublicKey, Peer)>,
    /// Peers that should not exist.
    pub(super) stale: Vec<PublicKey>,
}

/// What a filter has to know about [`PeerChanges`].
#[derive(Clone, Copy)]
pub(super) struct PeerNews {
    /// A peer is new, or has a new address.
    pub(super) has_new: bool,
    /// The interface has a peer that the view lacks.
    pub(super) has_unknown: bool,
}

/// Compares the `existing` peers with those that the member should have. The neighbour entries in `binding` show which
/// member each address belonged to.
pub(super) fn compare(
    existing: &PeerTable,
    binding: Option<&ObservedBinding>,
    member: &Member,
    network: &Network,
) -> PeerChanges {
    let is_same = |existing: &ObservedPeer, peer: &Peer| {
        existing.endpoint == Some(peer.endpoint) && existing.allowed_ips == peer.allowed_ips
    };
    // Finds a peer's former key: the key that currently holds the peer's address, provided that the neighbour entry
    // shows that the address still belongs to the same member.
    let former_key = |key: &PublicKey, peer: &Peer| {
        let address = peer.endpoint.ip();
        let is_known = binding?.neighbours.get(address) == Some(&peer.mac) && !existing.contains_key(key);
        let former = is_known.then(|| existing.owner(&IpAddr::V4(*address)))??;
        (!network.has_peer(member, former)).then_some(*former)
    };
    let (mut changed, mut replaced) = (BTreeMap::new(), BTreeMap::new());
    for (key, peer) in network.peers_of(member) {
        if existing.get(key).is_some_and(|existing| is_same(existing, peer)) {
            continue;
        }
        match former_key(key, peer) {
            Some(former) => _ = replaced.insert(former, (*key, peer.clone())),
            None => _ = changed.insert(*key, peer.clone()),
        }
    }
    let is_stale = |key: &&PublicKey| !network.has_peer(member, key) && !replaced.contains_key(*key);
    let stale = existing.keys().filter(is_stale).copied().collect();
    PeerChanges { changed, replaced, stale }
}
