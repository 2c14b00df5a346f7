//! The kernel state that this host should have. It is projected again only for networks that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::NetworkId;
use netplumb::plan::Prune;
use netplumb::state::{Desired, OwnedObjects};
use tokio::sync::watch;
use tokio::time::Instant;

use super::reconcile::Target;
use crate::allocation::{ChangedMembers, ChangedNetworks, Ledger, MemberKey};
use crate::model::{Entry, Journal};
use crate::projection::{self, DisplayNames, Inputs, LocalHost, NetworkUpdate, ProjectedNetwork};

/// How long a new remote member counts as recent. This host initiates the WireGuard handshake with recent members,
/// except those that it confirmed in time.
const RECENT: Duration = Duration::from_secs(10);

/// The desired state, and the channel that sends it to the reconciler.
pub(super) struct DesiredKernel {
    pub(super) state: Desired,
    /// MTU of bridges, VXLAN devices and veths in bytes; 0 until the first view.
    pub(super) mtu: u32,
    /// The last revision that the reconciler was given.
    pub(super) revision: u64,
    /// Networks with ambiguous MACs: they cannot be updated member by member.
    ambiguous: BTreeSet<NetworkId>,
    /// Members that recently appeared on other hosts.
    recent: BTreeMap<MemberKey, Instant>,
    reconciler: watch::Sender<Target>,
}

/// What the desired state is derived from.
pub(super) struct Sources<'a> {
    pub(super) view: &'a View,
    pub(super) ledger: &'a Ledger,
    pub(super) here: &'a LocalHost,
    pub(super) journal: &'a Journal,
    /// The kernel objects that belong to this host's members.
    pub(super) owned: &'a Arc<OwnedObjects>,
    pub(super) prune: Prune,
}

impl DesiredKernel {
    pub(super) fn new(reconciler: watch::Sender<Target>) -> DesiredKernel {
        DesiredKernel {
            state: Desired::default(),
            mtu: 0,
            revision: 0,
            ambiguous: BTreeSet::new(),
            recent: BTreeMap::new(),
            reconciler,
        }
    }

    /// The last target sent to the reconciler.
    pub(super) fn target(&self) -> Target {
        self.reconciler.borrow().clone()
    }

    /// Whether the MTU of `wgN` allows IPv6.
    pub(super) fn allows_ipv6(&self) -> bool {
        netplumb::state::wg_mtu(self.mtu) >= netplumb::state::IPV6_MTU_MIN
    }

    pub(super) fn add_recent_members(&mut self, members: impl IntoIterator<Item = MemberKey>) {
        let now = Instant::now();
        self.recent.extend(members.into_iter().map(|member| (member, now)));
    }

    /// Stops treating a member as recent, because the member's own host will start the handshake.
    pub(super) fn remove_recent_member(&mut self, member: &MemberKey) {
        self.recent.remove(member);
    }

    pub(super) fn expire_recent_members(&mut self) {
        let now = Instant::now();
        self.recent.retain(|_, since| now - *since < RECENT);
    }

    /// Projects the changed networks, and gives the reconciler a new revision if anything differs.
    pub(super) fn update(&mut self, sources: &Sources<'_>, changed: &ChangedNetworks) {
        let mut own: BTreeMap<NetworkId, Vec<&Entry>> = BTreeMap::new();
        for entry in sources.journal.active() {
            own.entry(entry.network).or_default().push(entry);
        }
        let known = self.state.networks.keys().filter_map(|network| network.parse().ok());
        let affected: BTreeSet<NetworkId> =
            own.keys().copied().chain(known).filter(|network| changed.get(network).is_some()).collect();
        if affected.is_empty() && self.reconciler.borrow().prune == sources.prune {
            return;
        }
        let mut differs = false;
        for network in affected {
            let own = own.get(&network).map_or(&[][..], Vec::as_slice);
            differs |= self.project(sources, network, own, changed.get(&network));
        }
        let is_same = {
            let last = self.reconciler.borrow();
            last.revision > 0 && !differs && last.owned == *sources.owned && last.prune == sources.prune
        };
        if !is_same {
            self.revision += 1;
            let last = self.target();
            let names = if Arc::ptr_eq(&last.owned, sources.owned) {
                last.names
            } else {
                Arc::new(DisplayNames::new(sources.journal.in_kernel()))
            };
            self.reconciler.send_replace(Target {
                names,
                revision: self.revision,
                desired: Arc::new(self.state.clone()),
                owned: sources.owned.clone(),
                prune: sources.prune,
            });
        }
    }

    /// Projects one network, or only its changed members. Returns whether the result differs.
    fn project(
        &mut self,
        sources: &Sources<'_>,
        network: NetworkId,
        own: &[&Entry],
        changed: Option<&ChangedMembers>,
    ) -> bool {
        let now = Instant::now();
        let young = |key: &MemberKey| self.recent.get(key).is_some_and(|since| now - *since < RECENT);
        let Sources { view, ledger, here, .. } = *sources;
        let inputs = Inputs { view, ledger, here, mtu: self.mtu, young: &young };
        let name = network.to_string();
        let last = self.state.networks.get(&name);
        let update = match (changed, last) {
            (Some(ChangedMembers::Addresses(addresses)), Some(last))
                if !self.ambiguous.contains(&network) =>
            {
                projection::update_network(&inputs, network, own, last, addresses)
            }
            _ => NetworkUpdate::Ambiguous,
        };
        let projected = match update {
            NetworkUpdate::Unchanged => return false,
            NetworkUpdate::Changed(network) => Some(ProjectedNetwork { network, ambiguous: false }),
            NetworkUpdate::Ambiguous => projection::project_network(&inputs, network, own),
        };
        let Some(projected) = projected else { return self.state.networks.remove(&name).is_some() };
        if projected.ambiguous {
            self.ambiguous.insert(network)
        } else {
            self.ambiguous.remove(&network)
        };
        // Reuse the `Arc` of an unchanged network, so that later comparisons only compare pointers.
        let differs = last.is_none_or(|last| **last != projected.network);
        if differs {
            self.state.networks.insert(name, Arc::new(projected.network));
        }
        differs
    }
}
