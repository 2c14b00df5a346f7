//! The stable addresses that containers can resolve. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::id::{MemberId, Name, NetworkId};
use node_state::host::HostState;
use node_state::host::model::Entry;
use node_state::host::projection::StableZones;
use resolver::{Scope, StableZone};

/// The stable addresses that are in the kernel. A client that learned one earlier would be refused.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ReachableNames {
    zones: Arc<StableZones>,
    unbalanced: BTreeSet<MemberId>,
}

/// One container's part of the [`ReachableNames`].
#[derive(Default, PartialEq, Eq)]
pub struct StableScope {
    zones: BTreeMap<NetworkId, Arc<StableZone>>,
    own: BTreeSet<Name>,
}

impl ReachableNames {
    /// The stable names that this host's members can use now.
    pub fn of(local: &HostState) -> ReachableNames {
        // Until the first reconciliation, containers have the tables of the previous agent.
        let zones = if local.kernel().revision == 0 {
            &local.desired().target.stable
        } else {
            &local.kernel().stable
        };
        ReachableNames { zones: zones.clone(), unbalanced: local.kernel().unbalanced.clone() }
    }

    pub(super) fn zones(&self) -> &Arc<StableZones> {
        &self.zones
    }

    /// The networks whose stable addresses differ from older ones.
    pub(super) fn networks_changed_since(&self, old: &ReachableNames) -> BTreeSet<NetworkId> {
        if Arc::ptr_eq(&self.zones, &old.zones) {
            return BTreeSet::new();
        }

        let networks = self.zones.keys().chain(old.zones.keys()).copied();
        networks.filter(|network| self.zones.get(network) != old.zones.get(network)).collect()
    }

    /// The members that have lost or regained their balancer since then.
    pub(super) fn members_changed_since<'n>(
        &'n self,
        old: &'n ReachableNames,
    ) -> impl Iterator<Item = &'n MemberId> {
        self.unbalanced.symmetric_difference(&old.unbalanced)
    }

    /// Whether any app of a member's network has a stable address.
    pub fn concern(&self, entry: &Entry) -> bool {
        entry.claim.balances() || entry.discovery.stable || self.zones.contains_key(&entry.network)
    }
}

impl StableScope {
    /// Adds the network of one of the container's members.
    pub fn add(&mut self, entry: &Entry, reachable: &ReachableNames) {
        if reachable.concern(entry) {
            // Windows cannot reach the range of stable addresses, so guests get the containers' own.
            let has_balancer = !entry.discovery.guest && !reachable.unbalanced.contains(&entry.member);
            let zone = reachable.zones.get(&entry.network).filter(|_| has_balancer);
            self.zones.insert(entry.network, zone.cloned().unwrap_or_default());
            let app = entry.app_name.iter().filter(|_| entry.process.as_str() == "web");
            self.own.extend(
                app.chain(
                    entry.discovery.aliases.iter().filter(|alias| Some(*alias) != entry.app_name.as_ref()),
                )
                .cloned(),
            );
        }
    }

    /// The same for a container that has no names.
    pub fn anonymous(self) -> StableScope {
        StableScope { own: BTreeSet::new(), ..self }
    }

    /// Gives a scope these stable addresses.
    pub fn apply(&self, scope: Scope) -> Scope {
        let zones = self.zones.iter().map(|(network, zone)| (network.to_string(), zone.clone()));
        scope.balancing(zones.collect(), self.own.iter().map(Name::as_str))
    }

    /// Its networks, and whether it gets stable addresses in each.
    pub(super) fn balanced_networks(&self) -> BTreeMap<NetworkId, bool> {
        self.zones.iter().map(|(network, zone)| (*network, **zone != StableZone::default())).collect()
    }

    pub(super) fn own_names(&self) -> Vec<String> {
        self.own.iter().map(ToString::to_string).collect()
    }
}
