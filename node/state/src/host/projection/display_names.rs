//! Names for the ids in the reconciler's reports. Pure.

use std::collections::BTreeMap;

use netplumb::Report;

use crate::host::model::Entry;

/// The names of this host's networks, and the containers of its members, by id.
#[derive(Debug, Default)]
pub struct DisplayNames(BTreeMap<String, String>);

impl DisplayNames {
    /// The names in these journal entries.
    pub fn new<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> DisplayNames {
        let names = |e: &Entry| {
            [(e.network.to_string(), e.network().to_string()), (e.member.to_string(), e.container.clone())]
        };
        DisplayNames(entries.into_iter().flat_map(names).collect())
    }

    /// Returns the name for `id`, or `id` itself if no name is known.
    pub fn of<'a>(&'a self, id: &'a str) -> &'a str {
        self.0.get(id).map_or(id, String::as_str)
    }

    /// The errors in a report, each with its network and container.
    pub fn errors(&self, report: &Report) -> Vec<String> {
        let unobserved =
            report.unobserved.iter().map(|(network, error)| format!("{}: {error}", self.of(network)));
        let failed = report.errors().map(|(op, error)| match op.member() {
            Some(member) => format!("{} in {}: {error}", self.of(member), self.of(op.network())),
            None => format!("{}: {error}", self.of(op.network())),
        });
        unobserved.chain(failed).collect()
    }
}
