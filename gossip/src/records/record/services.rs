//! The services of Compose projects.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::{HostRecord, MemberRecord, VALUE_BYTES_MAX, encode};
use crate::id::{Name, NetworkId};

/// Space for the field's name, a growing counter, and the restart window that a stopping agent adds, in bytes.
const RESERVED_BYTES: usize = 80;

/// The short names of services, by network and Compose project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Services(BTreeMap<NetworkId, BTreeMap<Name, BTreeSet<Name>>>);

impl Services {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each name, after its network and project.
    pub fn iter(&self) -> impl Iterator<Item = (NetworkId, &Name, &Name)> {
        self.0.iter().flat_map(|(network, projects)| {
            projects
                .iter()
                .flat_map(move |(project, names)| names.iter().map(move |name| (*network, project, name)))
        })
    }

    /// The names of one project in a network.
    pub fn of(&self, network: NetworkId, project: &Name) -> impl Iterator<Item = &Name> {
        self.0.get(&network).and_then(|projects| projects.get(project)).into_iter().flatten()
    }

    /// Each name in one network, after its project.
    pub fn in_network(&self, network: NetworkId) -> impl Iterator<Item = (&Name, &Name)> {
        let projects = self.0.get(&network).into_iter().flatten();
        projects.flat_map(|(project, names)| names.iter().map(move |name| (project, name)))
    }

    /// Removes all names of a network.
    pub fn remove_network(&mut self, network: NetworkId) {
        self.0.remove(&network);
    }

    /// Adds a name.
    pub fn insert(&mut self, network: NetworkId, project: &Name, name: &Name) {
        self.0.entry(network).or_default().entry(project.clone()).or_default().insert(name.clone());
    }
}

impl<'a> FromIterator<(NetworkId, &'a Name, &'a Name)> for Services {
    fn from_iter<I: IntoIterator<Item = (NetworkId, &'a Name, &'a Name)>>(names: I) -> Services {
        let mut services = Services::default();
        names.into_iter().for_each(|(network, project, name)| services.insert(network, project, name));
        services
    }
}

impl MemberRecord {
    /// The short names that resolve to this member within its Compose project, in the form of [`Services::iter`]: its
    /// aliases, and its app's name if its process type is `web`.
    pub fn services(&self, network: NetworkId) -> impl Iterator<Item = (NetworkId, &Name, &Name)> {
        let aliases = self.discovery.aliases.iter().filter(|alias| Some(*alias) != self.app_name.as_ref());
        let names = self.app_name.iter().filter(|_| self.process_type.as_str() == "web").chain(aliases);
        names.filter_map(move |name| Some((network, self.discovery.project.as_ref()?, name)))
    }
}

impl HostRecord {
    /// Adds the agent's version, if it fits into the record.
    #[must_use]
    pub fn with_version(self, version: &str) -> HostRecord {
        self.if_fitting(|record| record.version = Some(version.to_owned()))
    }

    /// Sets a short field, if it fits into the record.
    #[must_use]
    pub fn if_fitting(self, set: impl FnOnce(&mut HostRecord)) -> HostRecord {
        let mut with = self.clone();
        set(&mut with);
        let is_short = self.removed_hosts.is_empty() && self.removed_networks.is_empty();
        let fits =
            || encode(&HostRecord { counter: 0, ..with.clone() }).len() + RESERVED_BYTES <= VALUE_BYTES_MAX;
        if is_short || fits() { with } else { self }
    }

    /// Adds these reserved ranges, if they fit into the record.
    #[must_use]
    pub fn with_reserved(self, reserved: &[Ipv4Net]) -> HostRecord {
        if reserved.is_empty() {
            return self;
        }
        let with = HostRecord { reserved: reserved.to_vec(), ..self.clone() };
        let bytes = encode(&HostRecord { counter: 0, ..with.clone() }).len();
        if bytes + RESERVED_BYTES <= VALUE_BYTES_MAX { with } else { self }
    }

    /// Adds as many of these stopped services as fit into the record.
    #[must_use]
    pub fn with_stopped_services(self, services: &Services) -> HostRecord {
        if services.is_empty() {
            return self;
        }
        let mut bytes = encode(&HostRecord { counter: 0, ..self.clone() }).len() + RESERVED_BYTES;
        let (mut last_network, mut last_project) = (None, None);
        let fitting = services.iter().take_while(|(network, project, name)| {
            if last_network.replace(*network) != Some(*network) {
                bytes += network.to_string().len() + r#""":{},"#.len();
            }
            if last_project.replace((*network, *project)) != Some((*network, *project)) {
                bytes += project.as_str().len() + r#""":[],"#.len();
            }
            bytes += name.as_str().len() + r#""","#.len();
            bytes <= VALUE_BYTES_MAX
        });
        HostRecord { stopped_services: fitting.collect(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::record::{COUNTER_MAX, Record};

    #[test]
    fn stopped_services_never_make_the_host_record_too_long() {
        let names: Vec<Name> = (0..200).map(|n| format!("service{n}").parse().unwrap()).collect();
        for (networks, projects) in [(1, 1), (1, 50), (20, 3)] {
            let ids: Vec<NetworkId> = (0..networks).map(|_| NetworkId::random()).collect();
            let all =
                names.iter().enumerate().map(|(n, name)| (ids[n % networks], &names[n % projects], name));
            let host = HostRecord::new("a".parse().unwrap(), "192.0.2.1:4789".parse().unwrap(), 1500);
            let host = host.with_stopped_services(&all.collect());
            assert!(host.stopped_services.iter().count() >= 20, "{host:?}");
            let record = Record::Host(HostRecord {
                counter: COUNTER_MAX - 1,
                restart_window_s: Some(u32::MAX),
                ..host
            });
            assert_eq!(Record::decode("a", "host", &record.encode()).unwrap(), record);
        }
    }
}
