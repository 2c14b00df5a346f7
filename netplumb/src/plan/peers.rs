//! Compares the peers of one WireGuard interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::model::observed::{ObservedBinding, ObservedPeer, PeerTable};
use crate::model::state::{Member, Network, Peer, PublicKey, is_peer};

/// An earlier desired state of a network, and the members that are known to have exactly its peers and neighbours.
#[derive(Debug)]
pub(crate) struct Baseline {
    pub(crate) network: Arc<Network>,
    pub(crate) members: BTreeSet<String>,
}

/// The peers that have changed since a [`Baseline`]. Its members compare only these, so a plan costs the sum of members and
/// peers instead of their product.
pub(super) struct PeerDelta {
    pub(super) before: BTreeMap<PublicKey, Peer>,
    now: BTreeMap<PublicKey, Peer>,
}

impl Baseline {
    pub(super) fn delta(&self, network: &Network) -> PeerDelta {
        let mut delta = PeerDelta { before: BTreeMap::new(), now: BTreeMap::new() };
        // Both are sorted, so one pass over them finds the differences.
        let mut former = self.network.peers.iter().peekable();
        for (key, peer) in &network.peers {
            while let Some((key, peer)) = former.next_if(|was| was.0 <= key && *was != (key, peer)) {
                delta.before.insert(*key, peer.clone());
            }
            if former.next_if(|was| was.0 == key).is_none() {
                delta.now.insert(*key, peer.clone());
            }
        }
        delta.before.extend(former.map(|(key, peer)| (*key, peer.clone())));
        delta
    }

    pub(super) fn covers(&self, id: &str, member: &Member) -> bool {
        self.members.contains(id) && self.network.members.get(id) == Some(member)
    }
}

/// The member's peers that have to be compared: those of the delta, or else all.
pub(super) fn compared<'a>(
    member: &'a Member,
    network: &'a Network,
    delta: Option<&'a PeerDelta>,
) -> impl Iterator<Item = (&'a PublicKey, &'a Peer)> {
    delta.map_or(&network.peers, |delta| &delta.now).iter().filter(|(key, peer)| is_peer(member, key, peer))
}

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
    delta: Option<&PeerDelta>,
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
    for (key, peer) in compared(member, network, delta) {
        if existing.get(key).is_some_and(|existing| is_same(existing, peer)) {
            continue;
        }
        match former_key(key, peer) {
            Some(_) if peer.is_unconfirmed => {}
            Some(former) => _ = replaced.insert(former, (*key, peer.clone())),
            None => _ = changed.insert(*key, peer.clone()),
        }
    }
    let is_stale = |key: &&PublicKey| !network.has_peer(member, key) && !replaced.contains_key(*key);
    let stale = match delta {
        Some(delta) => {
            delta.before.keys().filter(|key| existing.contains_key(key)).filter(is_stale).copied().collect()
        }
        None => existing.keys().filter(is_stale).copied().collect(),
    };
    PeerChanges { changed, replaced, stale }
}
