//! Tells operators what this host's readers see of each container in the region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::id::{HostId, IdOrName, MemberId};
use gossip::record::{MemberRecord, MemberState};
use node_agent::AgentState;
use node_state::host::allocation::MemberKey;
use node_state::text::{schema, some_names};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::description::{ContainerDescription, HealthStatus};
use super::findings::ListingAdvice;
use super::listing::{ListedContainer, Listing, Omission};
use super::local::LocalContainer;
use super::readers::reading_hosts;
use super::shared::Catalog;

const SETUP: &str = "a network in common with it, the mount /run/warren/catalog:/catalog, and the endpoint unix:///catalog/docker.sock";

/// A container in one network, as the readers of this host's catalog see it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CatalogRow {
    /// The container's name, or else that of its app.
    pub container: String,
    /// Its member.
    #[schemars(with = "String")]
    pub member: MemberId,
    /// Its host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The network, by name if it has one.
    pub network: String,
    /// The containers on this host that read the catalog and are in that network.
    pub readers: Vec<String>,
    /// The readers on this host that are not in that network.
    pub other_readers: Vec<String>,
    /// Whether the catalog lists it for `readers`.
    pub listed: bool,
    /// Why it is not listed, or why a proxy would skip it. Null if neither applies.
    pub reason: Option<String>,
    /// What to do about that.
    pub fix: Option<String>,
    /// Its exposed ports, such as `80/tcp`. Empty for another host's container that is not listed.
    pub ports: Vec<String>,
    /// The keys of its shared labels. Empty for another host's container that is not listed.
    pub shared_labels: Vec<String>,
    /// The keys of its other labels. Null unless it is a container of this host.
    pub unshared_labels: Option<Vec<String>>,
}

struct CatalogReport<'a> {
    state: &'a AgentState,
    listing: &'a Listing,
    local: BTreeMap<MemberId, Vec<Arc<LocalContainer>>>,
}

/// The rows of all live members.
pub fn rows(catalog: &Catalog, state: &AgentState) -> Vec<CatalogRow> {
    let listing = catalog.listing.borrow().clone();
    let report = CatalogReport { state, listing: &listing, local: catalog.local.by_member(&state.journal) };
    let mut listed = BTreeMap::<&MemberKey, Vec<&ListedContainer>>::new();
    for container in listing.containers.values() {
        for endpoint in &container.endpoints {
            listed.entry(&endpoint.key).or_default().push(container);
        }
    }

    let mut rows = Vec::new();
    for (host, _, network, member, record) in state.view.members() {
        if record.state == MemberState::Released || record.discovery.guest {
            continue;
        }

        let key = MemberKey::new(host, *network, member);
        let row = report.bare_row(&key, record);
        for container in listed.get(&key).into_iter().flatten() {
            rows.push(report.listed_row(row.clone(), container, record));
        }
        if !listed.contains_key(&key) || listing.omissions.contains_key(&key) {
            rows.push(report.omitted_row(row, &key));
        }
    }

    // A container's other networks do not matter once it has one in common with a reader.
    let read = rows.iter().filter(|row| !row.readers.is_empty());
    let read = BTreeSet::from_iter(read.map(|row| (row.host.clone(), row.container.clone())));
    rows.retain(|row| !row.readers.is_empty() || !read.contains(&(row.host.clone(), row.container.clone())));
    rows.sort_by(|a, b| (&a.network, &a.container, &a.host).cmp(&(&b.network, &b.container, &b.host)));
    rows
}

impl CatalogReport<'_> {
    fn bare_row(&self, key: &MemberKey, record: &MemberRecord) -> CatalogRow {
        let mut readers = BTreeSet::new();
        let mut all_readers = BTreeSet::new();
        for entry in self.state.journal.live().filter(|entry| entry.discovery.reads_catalog) {
            all_readers.insert(entry.container.clone());
            if entry.network == key.network {
                readers.insert(entry.container.clone());
            }
        }

        let network = self.state.view.hosts[&key.host].records.networks.get(&key.network);
        CatalogRow {
            container: record
                .discovery
                .aliases
                .first()
                .map_or_else(|| record.app().to_string(), ToString::to_string),
            member: key.member.clone(),
            host: key.host.clone(),
            network: IdOrName::new(key.network, network.and_then(|record| record.name.clone())).to_string(),
            other_readers: all_readers.difference(&readers).cloned().collect(),
            readers: readers.into_iter().collect(),
            listed: false,
            reason: None,
            fix: None,
            ports: Vec::new(),
            shared_labels: Vec::new(),
            unshared_labels: None,
        }
    }

    fn listed_row(
        &self,
        mut row: CatalogRow,
        container: &ListedContainer,
        record: &MemberRecord,
    ) -> CatalogRow {
        row.listed = true;
        self.describe(&mut row, &container.description);

        if record.discovery.exposed && container.health().is_some() {
            row.reason = Some("one of its targets is down".to_owned());
            row.fix =
                Some(format!("Traefik skips it until all are up; see `warren expose ls` on {}", row.host));
            return row;
        }

        row.reason = match container.health() {
            Some(HealthStatus::Starting) => {
                Some("it does not listen yet, or its health check has not passed yet".to_owned())
            }
            Some(HealthStatus::Unhealthy) => Some("its health check is failing".to_owned()),
            Some(HealthStatus::Healthy) | None => return row,
        };
        row.fix = Some(format!("Traefik skips it until it is healthy; see its log on {}", row.host));
        row
    }

    fn omitted_row(&self, mut row: CatalogRow, key: &MemberKey) -> CatalogRow {
        let containers = self.local.get(&key.member).into_iter().flatten();
        let culprit = containers.max_by_key(|local| {
            (local.description.withheld.is_some(), local.description.name == row.container)
        });
        if let Some(container) = culprit {
            self.describe(&mut row, &container.description);
        }

        let advice = match (self.listing.omissions.get(key), self.listing.faults.get(&key.host)) {
            (Some(Omission::Undescribed | Omission::Unlabelled), Some(fault)) => {
                ListingAdvice::for_host(*fault, &key.host, &self.state.here.host)
            }
            (Some(omission), _) => ListingAdvice::for_member(omission, &key.host),
            (None, _) if row.readers.is_empty() => self.without_reader(&row, key),
            (None, _) => {
                ListingAdvice::new("this host's catalog is still starting", "try again in a few seconds")
            }
        };
        row.reason = Some(advice.reason);
        row.fix = Some(advice.fix);
        row
    }

    fn without_reader(&self, row: &CatalogRow, key: &MemberKey) -> ListingAdvice {
        let network = &row.network;
        let hosts = Vec::from_iter(reading_hosts(&self.state.view, key.network));
        let fix = if !hosts.is_empty() {
            format!(
                "run this command on {}, where {network} has a reader. A proxy here needs {SETUP}",
                some_names(hosts)
            )
        } else if !row.other_readers.is_empty() {
            format!("if {} should reach it, put both into one network", row.other_readers.join(" or "))
        } else {
            format!("no container on this host has called the catalog. A proxy needs {SETUP}")
        };
        ListingAdvice::new(format!("no reader on this host is in {network}"), fix)
    }

    fn describe(&self, row: &mut CatalogRow, description: &ContainerDescription) {
        row.container.clone_from(&description.name);
        row.ports =
            description.ports.iter().map(|port| format!("{}/{}", port.number, port.protocol)).collect();
        row.shared_labels = description.labels.keys().cloned().collect();

        let mut containers = self.local.get(&row.member).into_iter().flatten();
        let local = containers.find(|local| local.description.id == description.id);
        row.unshared_labels = local.map(|local| local.unshared_labels.clone());
    }
}
