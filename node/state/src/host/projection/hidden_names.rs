//! The short names that must not lead a container to another Compose project's service. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::View;
use gossip::id::{Name, NetworkId};
use gossip::record::{MemberState, Services};

use crate::host::model::{Entry, OwnMembers};

/// The names that are hidden from this host's members in one network.
#[derive(Debug, Default, PartialEq)]
pub struct HiddenNames {
    /// The services that have a container that is not in DNS.
    absent: Services,
    /// The names that several projects use. Hidden from members whose project is not known yet, as while Docker starts.
    ambiguous: BTreeSet<Name>,
}

impl HiddenNames {
    /// Computes what this host's members in a network need.
    pub fn of(view: &View, members: &OwnMembers, network: NetworkId) -> HiddenNames {
        let mut hidden = HiddenNames::default();
        let own = BTreeSet::from_iter(members.live_in(network).filter_map(|e| e.discovery.project.as_ref()));
        if !own.is_empty() {
            hidden.absent =
                services(view, network, false).filter(|(_, project, _)| own.contains(project)).collect();
        }

        if members.live_in(network).any(|e| e.endpoint_id().is_some() && !e.is_identified()) {
            let mut projects: BTreeMap<&Name, &Name> = BTreeMap::new();
            for (_, project, name) in services(view, network, true) {
                if projects.insert(name, project).is_some_and(|other| other != project) {
                    hidden.ambiguous.insert(name.clone());
                }
            }
        }
        hidden
    }

    /// The names that resolve for this member only if its own project has a container with that name in DNS.
    pub fn for_member(&self, entry: &Entry) -> Vec<Name> {
        let absent =
            entry.discovery.project.iter().flat_map(|project| self.absent.of(entry.network, project));
        let ambiguous = self.ambiguous.iter().filter(|_| !entry.is_identified());
        absent.chain(ambiguous).cloned().collect()
    }
}

/// A network's stopped services and those on dead or draining hosts; with `running`, all others too.
fn services(
    view: &View,
    network: NetworkId,
    running: bool,
) -> impl Iterator<Item = (NetworkId, &Name, &Name)> {
    view.remaining_hosts().flat_map(move |(_, host)| {
        let has_members = running || !host.liveness.is_up() || host.records.host.draining;
        let members = has_members.then(|| host.records.members_in(network)).into_iter().flatten();
        let members = members.filter(|(_, record)| record.state != MemberState::Released);
        let of_members = members.flat_map(move |(_, record)| record.services(network));

        let stopped = host.records.host.stopped_services.iter().filter(move |(of, ..)| *of == network);
        stopped.chain(of_members)
    })
}

#[cfg(test)]
mod tests {
    use gossip::Liveness;

    use super::*;
    use crate::host::model::RuntimeEndpoint;
    use crate::host::projection::fixtures::{entry, view};

    fn service(last: u8, project: &str, name: &str) -> Entry {
        let mut entry = Entry { app_name: name.parse().ok(), ..entry(last, MemberState::Ready) };
        entry.discovery.project = project.parse().ok();
        entry
    }

    fn hidden(from: &Entry, others: &[Entry], liveness: Liveness) -> Vec<String> {
        let mut members = OwnMembers::default();
        members.insert(from.clone());
        let view = view(&[("a", Liveness::Alive, std::slice::from_ref(from)), ("b", liveness, others)]);
        HiddenNames::of(&view, &members, from.network)
            .for_member(from)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_on_a_dead_host_is_hidden_from_its_own_project_only() {
        let db = [service(2, "shop", "db")];
        assert_eq!(hidden(&service(1, "shop", "app"), &db, Liveness::Dead), ["db"]);
        assert_eq!(hidden(&service(1, "shop", "app"), &db, Liveness::Alive), [""; 0]);
        assert_eq!(hidden(&service(1, "blog", "app"), &db, Liveness::Dead), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_container_of_an_unknown_project_resolves_only_names_that_one_project_uses() {
        let endpoint = Some(RuntimeEndpoint::Joined { id: "e".into() });
        let unknown = Entry { app: Entry::unidentified_app(), endpoint, ..entry(1, MemberState::Joining) };
        let others = [service(2, "shop", "db"), service(3, "blog", "db"), service(4, "shop", "cache")];
        assert_eq!(hidden(&unknown, &others, Liveness::Alive), ["db"]);
    }
}
