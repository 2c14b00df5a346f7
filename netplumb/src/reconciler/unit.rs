//! What the reconciler has of one network. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::kernel::MemberName;
use crate::model::observed::{ObservedFabric, ObservedMember, ObservedNetwork};
use crate::model::op::Op;
use crate::model::state::{Network, OwnedMember};
use crate::plan::{Baseline, NetworkInput, Prune};

/// A network's target, and its state in the kernel.
#[derive(Debug, Default)]
pub(super) struct NetworkUnit {
    /// None if its objects are to be removed.
    desired: Option<Arc<Network>>,
    owned: Arc<BTreeMap<String, OwnedMember>>,
    /// The state as last observed, updated by each successful op. What a failed op may have changed is forgotten.
    known: Option<ObservedNetwork>,
    /// What the last reconciliation has planned for.
    baseline: Option<Baseline>,
}

impl NetworkUnit {
    pub(super) fn known(&self) -> Option<&ObservedNetwork> {
        self.known.as_ref()
    }

    pub(super) fn known_member(&self, id: &str) -> Option<&ObservedMember> {
        self.known.as_ref()?.members.get(id)
    }

    /// The owned members whose state is not known. `name` is that of the network.
    pub(super) fn unknown_members(&self, name: &str) -> BTreeSet<MemberName> {
        let unknown = self.owned.keys().filter(|id| self.known_member(id).is_none());
        unknown.map(|id| MemberName { network: name.to_owned(), id: id.clone() }).collect()
    }

    /// The owned members whose state is known.
    pub(super) fn known_members(&self) -> BTreeMap<String, OwnedMember> {
        let mut members = BTreeMap::clone(&self.owned);
        members.retain(|id, _| self.known_member(id).is_some());
        members
    }

    /// What a plan is made from. None if the network is not known.
    pub(super) fn input<'a>(&'a self, name: &'a str) -> Option<NetworkInput<'a>> {
        Some(NetworkInput {
            name,
            observed: self.known.as_ref()?,
            desired: self.desired.as_deref(),
            owned: &self.owned,
            baseline: self.baseline.as_ref(),
        })
    }

    /// Forgets the observations that do not hold for the new target. Returns the members that have left, or have moved to
    /// another interface.
    pub(super) fn set_target(
        &mut self,
        desired: Option<Arc<Network>>,
        owned: Arc<BTreeMap<String, OwnedMember>>,
    ) -> Vec<String> {
        self.desired = desired;
        let former = std::mem::replace(&mut self.owned, owned.clone());
        if Arc::ptr_eq(&former, &owned) {
            return Vec::new();
        }

        let mut gone = Vec::new();
        for (id, before) in former.iter() {
            match owned.get(id).filter(|now| now.interface == before.interface) {
                Some(now) if self.has_same_routes(id, before, now) => {}
                Some(_) => self.forget_member(id),
                None => {
                    self.forget_member(id);
                    gone.push(id.clone());
                }
            }
        }
        gone
    }

    /// Whether a member's known `unreachable` routes still hold. They do if its container has only joined other networks.
    /// A member that leaves the container removes routes that the others may need, such as that of the stable addresses.
    fn has_same_routes(&self, id: &str, before: &OwnedMember, now: &OwnedMember) -> bool {
        let container = self.known_member(id).and_then(|member| member.container.as_ref());
        before.other_prefixes.is_subset(&now.other_prefixes)
            && container.is_none_or(|container| container.unreachable.is_disjoint(&now.other_prefixes))
    }

    /// Stores an observation of the network's namespace. Keeps what is known of its members.
    pub(super) fn set_fabric(&mut self, fabric: Option<ObservedFabric>) {
        self.known.get_or_insert_default().fabric = fabric;
        self.distrust_baseline();
    }

    /// Stores an observation of a member, if the network is known.
    pub(super) fn set_member(&mut self, id: &str, observed: ObservedMember) {
        if let Some(known) = &mut self.known {
            known.members.insert(id.to_owned(), observed);
        }
        if let Some(baseline) = &mut self.baseline {
            baseline.members.remove(id);
        }
    }

    pub(super) fn forget(&mut self) {
        self.known = None;
    }

    pub(super) fn forget_member(&mut self, id: &str) {
        if let Some(known) = &mut self.known {
            known.members.remove(id);
        }
    }

    /// Follows an op that has succeeded.
    pub(super) fn apply(&mut self, op: &Op) {
        if let Some(known) = &mut self.known {
            known.apply(op);
        }
    }

    /// Forgets the peers whose `initiate_handshake` has become true since the baseline, so that they are written again.
    /// Writing a peer initiates the handshake.
    pub(super) fn forget_newly_initiated(&mut self) {
        // If the network is new on this host, all its peers are written anyway.
        let Some(baseline) = &self.baseline else { return };
        let Some(desired) = &self.desired else { return };
        let Some(known) = &mut self.known else { return };

        let mut initiated = BTreeSet::new();
        for (key, peer) in &desired.peers {
            if peer.initiate_handshake
                && !baseline.network.peers.get(key).is_some_and(|was| was.initiate_handshake)
            {
                initiated.insert(*key);
            }
        }

        for container in known.members.values_mut().filter_map(|member| member.container.as_mut()) {
            if let Some(interface) = &mut container.interface {
                interface.peers.remove_all(&initiated);
            }
        }
    }

    /// Notes that the plan for the target has been applied. Members with a failed op are no longer known.
    pub(super) fn set_baseline(&mut self, prune: Prune) {
        let Some(network) = self.desired.clone() else {
            self.baseline = None;
            return;
        };

        let mut members = BTreeSet::new();
        // Otherwise former peers stay.
        if prune == Prune::All {
            for (id, member) in &network.members {
                if !member.awaiting_runtime && self.known_member(id).is_some() {
                    members.insert(id.clone());
                }
            }
        }
        self.baseline = Some(Baseline { network, members });
    }

    /// Makes the next plan compare all peers of all members.
    pub(super) fn distrust_baseline(&mut self) {
        if let Some(baseline) = &mut self.baseline {
            baseline.members.clear();
        }
    }
}
