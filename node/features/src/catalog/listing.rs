//! Which containers the catalog lists: the members' records, joined with their hosts' descriptions. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::View;
use gossip::id::{AppId, HostId, IdOrName, NetworkId};
use gossip::record::{MemberRecord, MemberState, NetworkRecord};
use node_state::host::allocation::{Ledger, MemberKey};
use node_state::host::model::RuntimeLabels;
use node_state::host::projection::{HostReach, Readiness};
use resolver::{Preference, avoids_bad_lines};

use super::description::{ContainerDescription, HealthStatus, Withholding};
use super::sources::{LabelSource, SourceFault};
use super::traefik::config::{TraefikConfig, TraefikContainer};
use super::traefik::separation::{added_labels, candidates};

/// The containers in the networks of this host's readers.
#[derive(Default, PartialEq)]
pub(super) struct Listing {
    pub(super) networks: BTreeMap<NetworkId, NetworkRecord>,
    /// By id.
    pub(super) containers: BTreeMap<String, ListedContainer>,
    /// The members of which a container is not listed.
    pub(super) omissions: BTreeMap<MemberKey, Omission>,
    pub(super) faults: BTreeMap<HostId, SourceFault>,
    /// The setting `catalog.labels` of the hosts that tell it.
    pub(super) shared_labels: BTreeMap<HostId, Vec<String>>,
}

#[derive(Clone, PartialEq)]
pub(super) struct ListedContainer {
    pub(super) host: HostId,
    app: AppId,
    pub(super) description: Arc<ContainerDescription>,
    /// They keep it apart from other hosts' containers that use the same names.
    pub(super) added_labels: RuntimeLabels,
    pub(super) endpoints: Vec<ListedEndpoint>,
}

/// A container in one network.
#[derive(Clone, PartialEq)]
pub(super) struct ListedEndpoint {
    pub(super) key: MemberKey,
    pub(super) network: IdOrName<NetworkId>,
    pub(super) address: Ipv4Addr,
    pub(super) health: Option<HealthStatus>,
}

/// Why a container is not listed.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Omission {
    Unready(Readiness),
    /// Its agent or its tunnel is silent, and a replica is better off.
    LastResort,
    /// Its address belongs to another member, or to no member at all.
    AddressLost,
    /// Its host has not described it.
    Undescribed,
    /// The same for an exposed service, which is described only if it has labels.
    Unlabelled,
    Withheld(Withholding),
    /// A container of this other host has its id.
    IdTaken(HostId),
}

/// A live member in one of the listed networks.
struct CatalogMember<'a> {
    key: MemberKey,
    record: &'a MemberRecord,
    readiness: Readiness,
    reach: HostReach,
    has_bad_line: bool,
    containers: &'a [Arc<ContainerDescription>],
}

impl Listing {
    pub(super) fn new(
        view: &View,
        here: &HostId,
        networks: BTreeMap<NetworkId, NetworkRecord>,
        sources: &BTreeMap<HostId, LabelSource>,
        previous: &Listing,
    ) -> Listing {
        let faults =
            sources.iter().filter_map(|(host, source)| Some((host.clone(), source.fault?))).collect();
        let shared_labels = sources
            .iter()
            .filter_map(|(host, source)| Some((host.clone(), source.shared_labels.clone()?)))
            .collect();
        let mut listing = Listing { networks, faults, shared_labels, ..Listing::default() };
        let members = listing.members(view, here, sources);

        // The ledger covers the whole region, and is needed only after a partition.
        let addresses =
            BTreeSet::from_iter(members.iter().map(|member| (member.key.network, member.record.address)));
        let ledger = (addresses.len() < members.len()).then(|| Ledger::from_view(view));

        for member in &members {
            let is_in_subnet = listing.networks[&member.key.network].subnet.contains(&member.record.address);
            let has_lost =
                ledger.as_ref().is_some_and(|ledger| ledger.has_lost_address(&member.key, member.record));
            let added = if has_lost || !is_in_subnet {
                Err(Omission::AddressLost)
            } else {
                listing.add(member, &members, previous, here)
            };
            if let Err(omission) = added {
                listing.omissions.insert(member.key.clone(), omission);
            }
        }

        listing.separate_hosts();
        listing
    }

    fn separate_hosts(&mut self) {
        let ids = candidates(self.containers.values().map(ListedContainer::for_traefik));
        let mut affected: Vec<_> =
            self.containers.values_mut().filter(|of| ids.contains(&of.description.id)).collect();

        let containers: Vec<_> = affected.iter().map(|container| container.for_traefik()).collect();
        let added = added_labels(&containers);
        for (container, labels) in affected.iter_mut().zip(added) {
            container.added_labels = labels;
        }
    }

    /// The members of the listed networks. The first to claim a container's id keeps it, so the most trusted hosts come first.
    fn members<'a>(
        &self,
        view: &'a View,
        here: &HostId,
        sources: &'a BTreeMap<HostId, LabelSource>,
    ) -> Vec<CatalogMember<'a>> {
        let mut hosts = Vec::from_iter(&view.hosts);
        hosts.sort_by_key(|(id, host)| (*id != here, host.is_limited()));

        let mut members = Vec::new();
        for (id, host) in hosts {
            for ((network, member), record) in &host.records.members {
                if record.state == MemberState::Released || !self.networks.contains_key(network) {
                    continue;
                }
                let description = sources.get(id).and_then(|source| source.descriptions.get(member));
                members.push(CatalogMember {
                    key: MemberKey::new(id, *network, member),
                    record,
                    readiness: Readiness::of(view, host, record),
                    reach: HostReach::in_network(view, host, *network),
                    has_bad_line: host.has_bad_line(),
                    containers: description.map_or(&[], |description| &description.containers),
                });
            }
        }
        members
    }

    fn add(
        &mut self,
        member: &CatalogMember<'_>,
        all: &[CatalogMember<'_>],
        previous: &Listing,
        here: &HostId,
    ) -> Result<(), Omission> {
        let health = match member.readiness {
            Readiness::Serving => None,
            Readiness::Starting | Readiness::HostDrained if member.configures_others(here, all) => None,
            Readiness::Starting | Readiness::Pending => Some(HealthStatus::Starting),
            Readiness::Unhealthy => Some(HealthStatus::Unhealthy),
            Readiness::Drained if member.was_routed(previous) && member.awaits_successor(all) => None,
            Readiness::Drained
            | Readiness::Stopping
            | Readiness::Joining
            | Readiness::HostDrained
            | Readiness::HostDown
            | Readiness::Released => return Err(Omission::Unready(member.readiness)),
        };
        if member.has_better_replica(all) {
            return Err(Omission::LastResort);
        }
        if member.containers.is_empty() {
            return Err(if member.record.discovery.exposed {
                Omission::Unlabelled
            } else {
                Omission::Undescribed
            });
        }

        let network = &self.networks[&member.key.network];
        let mut result = Ok(());
        for description in member.containers {
            if let Some(reason) = description.withheld {
                result = Err(Omission::Withheld(reason));
                continue;
            }

            let listed = self.containers.entry(description.id.clone()).or_insert_with(|| ListedContainer {
                host: member.key.host.clone(),
                app: member.record.app,
                description: description.clone(),
                added_labels: RuntimeLabels::new(),
                endpoints: Vec::with_capacity(1),
            });
            if listed.host != member.key.host {
                result = Err(Omission::IdTaken(listed.host.clone()));
                continue;
            }
            listed.endpoints.push(ListedEndpoint {
                key: member.key.clone(),
                network: IdOrName::new(member.key.network, network.name.clone()),
                address: member.record.address,
                health: health.max(description.health),
            });
        }
        result
    }

    /// The containers that a reader in these networks sees, without their other networks.
    pub(super) fn visible(&self, networks: &BTreeSet<NetworkId>) -> impl Iterator<Item = ListedContainer> {
        self.containers.values().filter_map(|container| container.within(networks))
    }

    /// The listed containers of a member.
    pub(super) fn containers_of(&self, key: &MemberKey) -> impl Iterator<Item = &ListedContainer> {
        self.containers
            .values()
            .filter(move |container| container.endpoints.iter().any(|endpoint| endpoint.key == *key))
    }
}

impl CatalogMember<'_> {
    /// Whether it is listed for its middlewares, which other containers' routes need even while it takes no connections.
    fn configures_others(&self, here: &HostId, all: &[CatalogMember<'_>]) -> bool {
        let own_readiness = Readiness::of_member(self.record.state, &self.record.discovery);
        if !matches!(own_readiness, Readiness::Serving | Readiness::Starting) {
            return false;
        }

        let mut configs = self.containers.iter().map(|container| TraefikConfig::of(container));
        if self.record.discovery.reads_catalog && self.key.host == *here {
            return configs.any(|config| config.has_middlewares());
        }
        !self.containers.is_empty()
            && configs.all(|config| config.only_has_middlewares() && !self.has_stand_in(&config, all))
    }

    /// Whether a serving replica has these middlewares too. Both may be servers, whose router is in a file.
    fn has_stand_in(&self, config: &TraefikConfig<'_>, all: &[CatalogMember<'_>]) -> bool {
        let replicas = all.iter().filter(|member| member.is_replica_of(self) && member.is_routed());
        replicas
            .flat_map(|member| member.containers)
            .any(|container| TraefikConfig::of(container).has_same_middlewares(config))
    }

    /// Whether proxies have used this drained member until now. One that has left never returns.
    fn was_routed(&self, previous: &Listing) -> bool {
        previous.containers_of(&self.key).any(|container| container.health() <= Some(HealthStatus::Healthy))
    }

    /// Whether this drained member has successors, but none that a proxy would use yet. The news of a drain can overtake that of
    /// its successor, and a proxy would drop the route in between.
    fn awaits_successor(&self, all: &[CatalogMember<'_>]) -> bool {
        let mut has_successor = false;
        for member in all.iter().filter(|member| member.is_replica_of(self)) {
            if member.is_routed() {
                return false;
            }
            has_successor |=
                matches!(member.readiness, Readiness::Serving | Readiness::Starting | Readiness::Joining);
        }
        has_successor
    }

    /// Whether a replica with the same routes is more likely to answer. Each host may have its own routes for one app.
    fn has_better_replica(&self, all: &[CatalogMember<'_>]) -> bool {
        let own = self.preference();
        if own == Preference::Normal {
            return false;
        }

        let mut better = 0;
        let mut on_bad_lines = 0;
        for member in all.iter().filter(|member| member.is_routed() && member.is_replica_of(self)) {
            if self.routes().is_subset(&member.routes()) {
                better += usize::from(member.preference() > own);
                on_bad_lines += usize::from(member.preference() == Preference::BadLine);
            }
        }
        better > 0 && (own != Preference::BadLine || avoids_bad_lines(on_bad_lines, better))
    }

    /// As in DNS, but only by the state of its host.
    fn preference(&self) -> Preference {
        match self.reach {
            HostReach::Down | HostReach::Blocked => Preference::Blocked,
            _ if self.has_bad_line => Preference::BadLine,
            HostReach::WithoutAgent => Preference::WithoutAgent,
            HostReach::Normal => Preference::Normal,
        }
    }

    /// The rules of its Traefik routers.
    fn routes(&self) -> BTreeSet<&str> {
        let labels = self.containers.iter().flat_map(|container| container.labels.iter());
        let rules = labels.filter(|(key, _)| key.starts_with("traefik.") && key.ends_with(".rule"));
        rules.map(|(_, rule)| &**rule).collect()
    }

    fn is_replica_of(&self, other: &CatalogMember<'_>) -> bool {
        self.key.network == other.key.network
            && self.record.app == other.record.app
            && self.record.process_type == other.record.process_type
    }

    fn is_routed(&self) -> bool {
        let mut listed = self.containers.iter().filter(|container| container.withheld.is_none());
        self.readiness == Readiness::Serving
            && listed.any(|container| container.health <= Some(HealthStatus::Healthy))
    }
}

impl ListedContainer {
    /// The container as a reader in these networks sees it.
    pub(super) fn within(&self, networks: &BTreeSet<NetworkId>) -> Option<ListedContainer> {
        let mut container = self.clone();
        container.endpoints.retain(|endpoint| networks.contains(&endpoint.key.network));
        (!container.endpoints.is_empty()).then_some(container)
    }

    /// The best health in any network, so that joining another one does not interrupt its routes.
    pub(super) fn health(&self) -> Option<HealthStatus> {
        self.endpoints.iter().map(|endpoint| endpoint.health).min().flatten()
    }

    pub(super) fn for_traefik(&self) -> TraefikContainer<'_> {
        let description = &*self.description;
        TraefikContainer {
            host: &self.host,
            app: self.app,
            networks: self.endpoints.iter().map(|endpoint| endpoint.key.network).collect(),
            description,
            config: TraefikConfig::of(description),
        }
    }

    /// Its shared labels, the added ones, and one with its host.
    pub(super) fn labels(&self) -> BTreeMap<&str, &str> {
        let mut labels = BTreeMap::new();
        for (key, value) in self.description.labels.iter().chain(&self.added_labels) {
            labels.insert(key.as_str(), value.as_str());
        }
        labels.insert("warren.host", self.host.as_str());
        labels
    }
}
