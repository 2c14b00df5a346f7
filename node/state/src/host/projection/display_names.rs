//! Names for the ids in the reconciler's reports. Pure.

use gossip::id::{MemberId, NetworkId};
use netplumb::Report;

use crate::host::model::OwnMembers;

/// The names of this host's networks, and the containers of its members, by id.
#[derive(Debug, Default)]
pub struct DisplayNames(OwnMembers);

impl DisplayNames {
    /// The names that these members have.
    pub fn new(members: OwnMembers) -> DisplayNames {
        DisplayNames(members)
    }

    /// Returns the name for `id`, or `id` itself if no name is known.
    pub fn of<'a>(&'a self, id: &'a str) -> &'a str {
        self.network_name(id).or_else(|| self.container_name(id)).unwrap_or(id)
    }

    fn network_name(&self, id: &str) -> Option<&str> {
        let network: NetworkId = id.parse().ok()?;
        self.0.in_network(network).find_map(|member| Some(member.entry.claim.name.as_ref()?.as_str()))
    }

    fn container_name(&self, id: &str) -> Option<&str> {
        let member: MemberId = id.parse().ok()?;
        Some(&self.0.get(&member)?.container)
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
