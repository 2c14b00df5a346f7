//! Which hosts are probed, and between which members. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::Liveness;
use gossip::id::{HostId, NetworkId};
use gossip::record::MemberState;
use netplumb::kernel::ProbePair;
use node_state::host::HostState;
use node_state::host::model::Entry;

/// Several pairs, so that one broken member does not condemn a host.
const PAIRS_PER_MEMBER: usize = 2;
const OWN_MEMBERS_PER_NETWORK: usize = 2;

/// A host that shares a network with this one.
#[derive(Debug, Clone)]
pub(super) struct TunnelTarget {
    pub(super) generation: u64,
    pub(super) liveness: Liveness,
    /// Whether this host or that one is remote. Its line may be metered.
    pub(super) is_remote: bool,
    /// In the order of this host's oldest members. Never empty.
    pub(super) networks: Vec<SharedNetwork>,
}

/// A network in which both hosts have members.
#[derive(Debug, Clone)]
pub(super) struct SharedNetwork {
    pub(super) id: NetworkId,
    /// The oldest first. Never empty.
    pub(super) pairs: Vec<ProbePair>,
}

impl TunnelTarget {
    /// None if a member of the pair has left.
    pub(super) fn network_of(&self, pair: &ProbePair) -> Option<NetworkId> {
        self.networks.iter().find(|network| network.pairs.contains(pair)).map(|network| network.id)
    }
}

pub(super) type TunnelTargets = BTreeMap<HostId, TunnelTarget>;

/// The pairs whose other member has lost its WireGuard, by host. Only that host's agent could restore it.
pub(super) type ClosedPairs = BTreeMap<HostId, BTreeSet<ProbePair>>;

pub(super) fn find(local: &HostState, closed: &ClosedPairs) -> TunnelTargets {
    // A silent agent has no peers for newer members, so the oldest come first.
    let mut own = Vec::from_iter(local.journal.live().filter(|entry| entry.state == MemberState::Ready));
    own.retain(|entry| !entry.is_cut_off);
    own.sort_by_key(|entry| entry.counter);

    let mut oldest = BTreeMap::new();
    for entry in &own {
        oldest.entry(entry.network).or_insert(entry.counter);
    }
    own.sort_by_key(|entry| (oldest[&entry.network], entry.network));

    let mut targets = TunnelTargets::new();
    for in_network in own.chunk_by(|one, next| one.network == next.network) {
        for entry in in_network.iter().take(OWN_MEMBERS_PER_NETWORK) {
            add_pairs(local, entry, closed, &mut targets);
        }
    }
    targets
}

fn add_pairs(local: &HostState, entry: &Entry, closed: &ClosedPairs, targets: &mut TunnelTargets) {
    // Only holders: at any other member's address, its replacement would answer.
    let holders = local.resources().ledger.claims(entry.network).holders();
    for holder in holders.filter(|holder| holder.host != local.here.host) {
        let Some(host) = local.view().hosts.get(&holder.host) else { continue };
        let record = host.records.members.get(&(entry.network, holder.member.clone()));
        let Some(record) = record.filter(|record| record.state == MemberState::Ready) else { continue };

        let pair = ProbePair { from: entry.member.to_string(), to: record.address };
        if closed.get(&holder.host).is_some_and(|pairs| pairs.contains(&pair)) {
            continue;
        }

        let target = targets.entry(holder.host.clone()).or_insert_with(|| TunnelTarget {
            generation: host.generation,
            liveness: host.liveness,
            is_remote: local.here.links.is_remote_pair(host),
            networks: Vec::new(),
        });
        match target.networks.last_mut().filter(|network| network.id == entry.network) {
            None => target.networks.push(SharedNetwork { id: entry.network, pairs: vec![pair] }),
            Some(network) => {
                let from_member = network.pairs.iter().filter(|other| other.from == pair.from).count();
                if from_member < PAIRS_PER_MEMBER {
                    network.pairs.push(pair);
                }
            }
        }
    }
}
