//! The apps of the namespaces that this host's pods and allocations are in. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::{Name, NetworkId};
use gossip::{SharedMap, View};
use node_state::host::model::{Entry, OwnMembers};
use resolver::IN_NAMESPACE;

/// How many names without members a namespace remembers. Jobs may have a new name for each run.
const FORMER_MAX: usize = 256;

/// The names that each namespace has or had. While `db--staging` restarts, `db` must not lead its namespace to the `db` of
/// production.
#[derive(Clone, Default)]
pub struct NamespaceNames(SharedMap<NetworkId, BTreeMap<String, KnownNames>>);

#[derive(Clone, Default, PartialEq)]
struct KnownNames {
    current: BTreeSet<Name>,
    /// The oldest first.
    former: Vec<Name>,
}

/// The names in a namespace of all members in the view, also of released ones and of those on dead hosts.
fn names_in(view: &View, network: NetworkId, namespace: &str) -> BTreeSet<Name> {
    let mut names = BTreeSet::new();
    for (_, _, record) in view.members_in(network) {
        // Only the pods of a StatefulSet keep their own names.
        let aliases = record.discovery.aliases.iter().filter(|_| record.ordinal_chosen);
        for name in record.app_name.iter().chain(aliases) {
            if name.as_str().split_once(IN_NAMESPACE).is_some_and(|(_, of)| of == namespace) {
                names.insert(name.clone());
            }
        }
    }
    names
}

impl KnownNames {
    fn replace_current(&mut self, current: BTreeSet<Name>) {
        self.former.retain(|name| !current.contains(name));
        self.former.extend(self.current.difference(&current).cloned());
        self.former.drain(..self.former.len().saturating_sub(FORMER_MAX));
        self.current = current;
    }
}

impl NamespaceNames {
    /// Follows a change of a network. Forgets its namespaces that have no member on this host. Returns whether the names
    /// differ.
    pub(super) fn update(&mut self, view: &View, members: &OwnMembers, network: NetworkId) -> bool {
        let before = self.0.get(&network);
        let namespaces =
            BTreeSet::from_iter(members.in_network(network).filter_map(|of| of.entry.namespace()));

        let mut all = BTreeMap::new();
        for namespace in namespaces {
            let mut known = before.and_then(|before| before.get(namespace)).cloned().unwrap_or_default();
            known.replace_current(names_in(view, network, namespace));
            all.insert(namespace.to_owned(), known);
        }

        let all = (!all.is_empty()).then_some(all);
        let differs = before != all.as_ref();
        self.0.set(network, all);
        differs
    }

    /// The names in a member's namespace, such as `db--staging`.
    pub fn for_member(&self, entry: &Entry) -> Vec<Name> {
        let known = entry.namespace().and_then(|namespace| self.0.get(&entry.network)?.get(namespace));
        known.iter().flat_map(|known| known.current.iter().chain(&known.former)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use gossip::Liveness;
    use gossip::record::MemberState;
    use node_state::host::model::PlacementId;
    use node_state::host::projection::fixtures::{entry, view};

    use super::*;

    fn pod(last: u8, app: &str) -> Entry {
        let placement = Some(PlacementId::Pod(app.to_owned()));
        Entry { app_name: app.parse().ok(), placement, ..entry(last, MemberState::Ready) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_namespace_remembers_its_latest_apps() {
        let client = pod(1, "client--staging");
        let mut members = OwnMembers::default();
        members.insert(client.clone());
        let mut names = NamespaceNames::default();
        let store: Name = "store--staging".parse().unwrap();

        let others = [pod(2, "store--staging"), pod(3, "store"), pod(4, "store--test")];
        names.update(&view(&[("b", Liveness::Alive, &others)]), &members, client.network);
        names.update(&view(&[]), &members, client.network);
        assert_eq!(names.for_member(&client), std::slice::from_ref(&store));

        for run in 0..=FORMER_MAX {
            let job = [pod(2, &format!("job{run}--staging"))];
            names.update(&view(&[("b", Liveness::Alive, &job)]), &members, client.network);
        }
        assert!(!names.for_member(&client).contains(&store));
    }
}
