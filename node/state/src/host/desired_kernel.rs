//! The kernel state that this host should have. It is projected again only for networks that have changed.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::{MemberId, NetworkId};
use netplumb::plan::Prune;
use netplumb::state::{Desired, OwnedObjects};
use netplumb::tables::Tables;

use tokio::time::Instant;

use crate::error::Error;
use crate::host::allocation::{ChangedMembers, ChangedNetworks, Ledger, MemberKey};
use crate::host::model::{Entry, Journal};
use crate::host::projection::{
    self, Balancing, DisplayNames, Filtering, Inputs, LocalHost, NetworkUpdate, Ownership, PeerRecords,
    ProjectedNetwork, StableZones,
};

/// How long a new remote member counts as recent. This host initiates the WireGuard handshake with recent members,
/// except those that it confirmed in time.
const RECENT: Duration = Duration::from_secs(10);

/// The state that the reconciler must reach.
#[derive(Clone)]
pub struct Target {
    /// The revision of the desired state; 0 until the first one is computed.
    pub revision: u64,
    /// What the kernel should contain.
    pub desired: Arc<Desired>,
    /// The kernel objects that warren owns and may change.
    pub owned: Arc<OwnedObjects>,
    /// The names of its networks and members, for messages.
    pub names: Arc<DisplayNames>,
    /// Whether what it lacks may be removed.
    pub prune: Prune,
    /// The stable addresses that DNS may serve once this is reached.
    pub stable: Arc<StableZones>,
}

impl Default for Target {
    fn default() -> Target {
        Target {
            revision: 0,
            desired: Arc::default(),
            owned: Arc::default(),
            names: Arc::default(),
            prune: Prune::LocalOnly,
            stable: Arc::default(),
        }
    }
}

/// The reconciler's progress towards the desired state.
#[derive(Debug, Clone, Default)]
pub struct KernelStatus {
    /// The last revision that the reconciler applied.
    pub revision: u64,
    /// Members that could not be built or removed completely.
    pub failed: BTreeMap<MemberId, Error>,
    /// Members whose container refused the IPv6 address.
    pub without_ipv6: BTreeSet<MemberId>,
    /// Members that get no packets, because their container bypasses the kernel's network stack.
    pub cut_off: BTreeSet<MemberId>,
    /// Members whose firewall rules were flushed within the last 10 minutes, and when they were restored.
    pub flushed: BTreeMap<MemberId, Instant>,
    /// The same for the members' other tables, by the kind of operation that restored them.
    pub altered: BTreeMap<(MemberId, &'static str), Instant>,
    /// The stable addresses that the members can reach.
    pub stable: Arc<StableZones>,
    /// Members that cannot reach any.
    pub unbalanced: BTreeSet<MemberId>,
    /// Why a former peer may still be in the kernel.
    pub unremoved: Option<String>,
    /// Failed operations, as text.
    pub errors: Vec<String>,
}

/// The desired state of the kernel.
pub struct DesiredKernel {
    pub state: Desired,
    /// MTU of bridges, VXLAN devices and veths in bytes; 0 until the first view.
    pub mtu: u32,
    /// What the reconciler was given last.
    pub target: Target,
    owned: Ownership,
    /// Networks with ambiguous MACs: they cannot be updated member by member.
    ambiguous: BTreeSet<NetworkId>,
    /// Members that recently appeared on other hosts.
    recent: BTreeMap<MemberKey, Instant>,
    pub balancing: Balancing,
    filtering: BTreeMap<NetworkId, Filtering>,
}

/// What the desired state is derived from.
pub struct Sources<'a> {
    pub view: &'a View,
    pub ledger: &'a Ledger,
    pub here: &'a LocalHost,
    pub journal: &'a Journal,
    pub prune: Prune,
    pub now: Instant,
    /// Whether members must get no new peers.
    pub(crate) awaits_rules: bool,
}

impl DesiredKernel {
    pub(super) fn new() -> DesiredKernel {
        let balancing = Balancing::default();
        DesiredKernel {
            state: Desired::default(),
            mtu: 0,
            target: Target { stable: balancing.zones().clone(), ..Target::default() },
            owned: Ownership::default(),
            ambiguous: BTreeSet::new(),
            recent: BTreeMap::new(),
            balancing,
            filtering: BTreeMap::new(),
        }
    }

    /// Whether the MTU of `wgN` allows IPv6.
    pub(crate) fn allows_ipv6(&self) -> bool {
        netplumb::state::wg_mtu(self.mtu) >= netplumb::state::IPV6_MTU_MIN
    }

    pub(crate) fn add_recent_members(&mut self, members: impl IntoIterator<Item = MemberKey>, now: Instant) {
        self.recent.extend(members.into_iter().map(|member| (member, now)));
    }

    /// Stops treating a member as recent, because the member's own host will start the handshake.
    pub fn remove_recent_member(&mut self, member: &MemberKey) {
        self.recent.remove(member);
    }

    pub(crate) fn expire_recent_members(&mut self, now: Instant) {
        self.recent.retain(|_, since| now - *since < RECENT);
    }

    /// Projects the changed networks, and gives the reconciler a new revision if anything differs.
    pub fn update(&mut self, sources: &Sources<'_>, changed: &ChangedNetworks) {
        let mut differs = self.owned.update(&sources.journal.members);

        let mut projected = BTreeSet::new();
        for network in changed.of_host(sources.journal) {
            let active = sources.journal.in_network(network).filter(|member| member.is_active());
            let own = Vec::from_iter(active.map(|member| &member.entry));
            let is_known = self.state.networks.contains_key(&network.to_string());
            if own.is_empty() && !is_known {
                continue;
            }

            let can_update = is_known && !self.ambiguous.contains(&network);
            let changed = changed.get(&network).filter(|_| can_update).unwrap_or(&ChangedMembers::All);
            differs |= self.project(sources, network, &own, changed);
            self.update_tables(sources, network, &own, changed);
            projected.insert(network);
        }
        for network in &self.balancing.settle(sources.now) | &projected {
            differs |= self.set_tables(sources, network);
        }

        differs |= !Arc::ptr_eq(&self.target.stable, self.balancing.zones());
        if differs || self.target.prune != sources.prune {
            self.target = Target {
                revision: self.target.revision + 1,
                desired: Arc::new(self.state.clone()),
                owned: Arc::new(self.owned.objects().clone()),
                names: Arc::new(DisplayNames::new(sources.journal.members.clone())),
                prune: sources.prune,
                stable: self.balancing.zones().clone(),
            };
        }
    }

    /// Passes a network's changed members on to its balancer and its filters.
    fn update_tables(
        &mut self,
        sources: &Sources<'_>,
        id: NetworkId,
        own: &[&Entry],
        changed: &ChangedMembers,
    ) {
        let Sources { view, ledger, here, journal, .. } = *sources;
        // A copied key takes the peer from another address.
        let changed = if self.ambiguous.contains(&id) { &ChangedMembers::All } else { changed };
        let network = self.state.networks.get(&id.to_string()).filter(|_| here.guard.is_some());
        let peers = network.map(|network| PeerRecords { view, ledger, id, network, changed });
        match &peers {
            Some(peers) => self.balancing.update(peers, ledger.networks.balances(id)),
            None => self.balancing.remove(id),
        }
        match peers.zip(journal.region.rules.in_effect(id)) {
            Some((peers, policy)) => self.filtering.entry(id).or_default().update(&peers, policy, own),
            None => _ = self.filtering.remove(&id),
        }
    }

    /// Returns whether the network's tables differ.
    fn set_tables(&mut self, sources: &Sources<'_>, id: NetworkId) -> bool {
        let tables = Tables {
            balancer: self.balancing.balancer(id),
            filters: self.filtering.get(&id).map(Filtering::by_member).unwrap_or_default(),
            // Rules that never had a mode replace lost ones, and must not remove their filters.
            rules_version: (sources.journal.region.rules.policy(id))
                .filter(|policy| policy.mode_since_ms() > 0)
                .map_or(0, |policy| policy.version()),
            awaits_rules: sources.awaits_rules,
        };
        let outdated =
            self.state.networks.get_mut(&id.to_string()).filter(|network| network.tables != tables);
        outdated.map(|network| Arc::make_mut(network).tables = tables).is_some()
    }

    /// Projects one network, or only its changed members. Returns whether the result differs.
    fn project(
        &mut self,
        sources: &Sources<'_>,
        network: NetworkId,
        own: &[&Entry],
        changed: &ChangedMembers,
    ) -> bool {
        let now = sources.now;
        let young = |key: &MemberKey| self.recent.get(key).is_some_and(|since| now - *since < RECENT);
        let Sources { view, ledger, here, .. } = *sources;
        let inputs = Inputs { view, ledger, here, mtu: self.mtu, young: &young };
        let name = network.to_string();
        let last = self.state.networks.get(&name);
        let update = match (changed, last) {
            (ChangedMembers::Addresses(addresses), Some(last)) => {
                projection::update_network(&inputs, network, own, last, addresses)
            }
            _ => NetworkUpdate::Ambiguous,
        };
        let projected = match update {
            NetworkUpdate::Unchanged => return false,
            NetworkUpdate::Changed(network) => Some(ProjectedNetwork { network: *network, ambiguous: false }),
            NetworkUpdate::Ambiguous => projection::project_network(&inputs, network, own),
        };
        let Some(mut projected) = projected else { return self.state.networks.remove(&name).is_some() };
        projected.network.tables = last.map(|last| last.tables.clone()).unwrap_or_default();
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
