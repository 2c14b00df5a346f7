//! The apps of the namespaces that this host's pods and allocations are in. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::View;
use gossip::id::{Name, NetworkId};
use node_state::host::model::{Entry, Journal};
use resolver::IN_NAMESPACE;

/// How many names without members a namespace remembers. Jobs may have a new name for each run.
const FORMER_MAX: usize = 256;

/// The names that each namespace has or had. While `db--staging` restarts, `db` must not lead its namespace to the `db` of
/// production.
#[derive(Clone, Default, PartialEq)]
pub struct NamespaceNames(Arc<BTreeMap<NamespaceKey, KnownNames>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NamespaceKey {
    network: NetworkId,
    namespace: String,
}

#[derive(Clone, Default, PartialEq)]
struct KnownNames {
    current: BTreeSet<Name>,
    /// The oldest first.
    former: Vec<Name>,
}

impl NamespaceKey {
    fn of(entry: &Entry) -> Option<NamespaceKey> {
        Some(NamespaceKey { network: entry.network, namespace: entry.namespace()?.to_owned() })
    }

    /// The names in this namespace of all members in the view, also of released ones and of those on dead hosts.
    fn names(&self, view: &View) -> BTreeSet<Name> {
        let mut names = BTreeSet::new();
        for (_, _, record) in view.members_in(self.network) {
            // Only the pods of a StatefulSet keep their own names.
            let aliases = record.discovery.aliases.iter().filter(|_| record.ordinal_chosen);
            for name in record.app_name.iter().chain(aliases) {
                if name
                    .as_str()
                    .split_once(IN_NAMESPACE)
                    .is_some_and(|(_, namespace)| namespace == self.namespace)
                {
                    names.insert(name.clone());
                }
            }
        }
        names
    }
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
    /// Follows a change of the view or the journal. Forgets the namespaces that have no member on this host.
    pub(super) fn update(&mut self, view: &View, journal: &Journal) {
        let mut all = BTreeMap::new();
        for key in BTreeSet::from_iter(journal.all().filter_map(NamespaceKey::of)) {
            let mut known = self.0.get(&key).cloned().unwrap_or_default();
            known.replace_current(key.names(view));
            all.insert(key, known);
        }
        if all != *self.0 {
            self.0 = Arc::new(all);
        }
    }

    /// The names in a member's namespace, such as `db--staging`.
    pub fn for_member(&self, entry: &Entry) -> Vec<Name> {
        let Some(known) = NamespaceKey::of(entry).and_then(|key| self.0.get(&key)) else { return Vec::new() };
        known.current.iter().chain(&known.former).cloned().collect()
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
        let mut journal = Journal::default();
        journal.members.insert(client.clone());
        let mut names = NamespaceNames::default();
        let store: Name = "store--staging".parse().unwrap();

        let others = [pod(2, "store--staging"), pod(3, "store"), pod(4, "store--test")];
        names.update(&view(&[("b", Liveness::Alive, &others)]), &journal);
        names.update(&view(&[]), &journal);
        assert_eq!(names.for_member(&client), std::slice::from_ref(&store));

        for run in 0..=FORMER_MAX {
            let job = [pod(2, &format!("job{run}--staging"))];
            names.update(&view(&[("b", Liveness::Alive, &job)]), &journal);
        }
        assert!(!names.for_member(&client).contains(&store));
    }
}
