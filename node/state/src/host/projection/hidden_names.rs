//! The short names that must not lead a container to another Compose project's service. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::View;
use gossip::id::{Name, NetworkId};
use gossip::record::{MemberState, Services};

use crate::host::model::{Entry, Journal};

/// The names that are hidden from this host's members.
#[derive(Debug, Default, PartialEq)]
pub struct HiddenNames {
    /// The services that have a container that is not in DNS.
    absent: Services,
    /// The names that several projects use. Hidden from members whose project is not known yet, as while Docker starts.
    ambiguous: BTreeSet<(NetworkId, Name)>,
}

impl HiddenNames {
    /// Computes what the members in the journal need.
    pub fn of(view: &View, journal: &Journal) -> HiddenNames {
        let mut hidden = HiddenNames::default();
        let own: BTreeSet<_> =
            journal.live().filter_map(|e| Some((e.network, e.discovery.project.as_ref()?))).collect();
        if !own.is_empty() {
            let is_own =
                |(network, project, _): &(NetworkId, &Name, &Name)| own.contains(&(*network, *project));
            hidden.absent = services(view, false).filter(is_own).collect();
        }
        if journal.live().any(|e| e.endpoint_id().is_some() && !e.is_identified()) {
            let mut projects: BTreeMap<(NetworkId, &Name), &Name> = BTreeMap::new();
            for (network, project, name) in services(view, true) {
                if projects.insert((network, name), project).is_some_and(|other| other != project) {
                    hidden.ambiguous.insert((network, name.clone()));
                }
            }
        }
        hidden
    }

    /// The names that resolve for this member only if its own project has a container with that name in DNS.
    pub fn for_member(&self, entry: &Entry) -> Vec<Name> {
        let absent =
            entry.discovery.project.iter().flat_map(|project| self.absent.of(entry.network, project));
        let ambiguous =
            self.ambiguous.iter().filter(|(of, _)| *of == entry.network && !entry.is_identified());
        absent.chain(ambiguous.map(|(_, name)| name)).cloned().collect()
    }
}

/// The region's stopped services and those on dead or draining hosts; with `running`, all others too.
fn services(view: &View, running: bool) -> impl Iterator<Item = (NetworkId, &Name, &Name)> {
    view.remaining_hosts().flat_map(move |(_, host)| {
        let has_members = running || !host.liveness.is_up() || host.records.host.draining;
        let members = has_members.then_some(&host.records.members).into_iter().flatten();
        let members = members.filter(|(_, record)| record.state != MemberState::Released);
        let of_members = members.flat_map(|((network, _), record)| record.services(*network));
        host.records.host.stopped_services.iter().chain(of_members)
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
        let mut journal = Journal::default();
        journal.members.insert(from.clone());
        let view = view(&[("a", Liveness::Alive, std::slice::from_ref(from)), ("b", liveness, others)]);
        HiddenNames::of(&view, &journal).for_member(from).iter().map(ToString::to_string).collect()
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
