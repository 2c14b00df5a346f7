//! What an orchestrator says about the pods or allocations on this host. Pure.

use std::collections::BTreeMap;

use gossip::record::Discovery;
use node_state::finding::Finding;
use node_state::host::model::{Entry, PlacementId};
use node_state::text::placement_names::alias;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlacementState {
    Unready,
    /// Its checks have no result yet, as after a restart of Nomad's client. The last result stands.
    Unchecked,
    Ready,
    Stopping,
}

/// A pod or an allocation on this host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Placement {
    /// For people, such as `pod shop/api-0`.
    pub name: String,
    /// The name of its members' container, such as `shop/api-0`.
    pub container: String,
    /// None if its checks cannot be read.
    pub state: Option<PlacementState>,
    /// The ordinal that follows from its name.
    pub ordinal: Option<u32>,
    /// Whether it is a static pod, which keeps running when its object is deleted and gets a new id.
    pub is_static: bool,
    /// The networks that it has asked for. Empty until it runs.
    pub networks: Vec<String>,
    /// How it gets into them if it is not.
    pub fix: String,
    /// The command in `fix` that replaces it, if this host can run that.
    pub command: Option<String>,
    /// What it asks for, but will not get.
    pub warnings: Vec<Finding>,
}

/// What is known from an orchestrator.
#[derive(Clone, Default, PartialEq)]
pub struct PlacementReport {
    /// None while they cannot be listed.
    pub placements: Option<BTreeMap<PlacementId, Placement>>,
    /// While there is no list: the states that follow from the checks on this host alone.
    pub checked: BTreeMap<PlacementId, PlacementState>,
    /// True once the request for the list has failed, and false while the first answer is awaited.
    pub has_failed: bool,
    pub findings: Vec<Finding>,
}

impl PlacementState {
    /// The flags of a member in this state. A member is pending until it is first ready.
    pub fn applied_to(self, flags: &Discovery) -> Discovery {
        if self == PlacementState::Unchecked {
            return flags.clone();
        }

        Discovery {
            unhealthy: self != PlacementState::Ready,
            starting: flags.starting && self == PlacementState::Unready,
            stopping: self == PlacementState::Stopping,
            ..flags.clone()
        }
    }
}

impl PlacementReport {
    /// The placement of a member that has lost its id: with the journal, or as a static pod.
    pub(super) fn lost_placement(&self, entry: &Entry) -> Option<(&PlacementId, &Placement)> {
        let placements = self.placements.as_ref()?;
        let is_recovered = entry.placement.is_none() && entry.container == entry.member.as_str();
        let is_unlisted = entry.placement.as_ref().is_some_and(|id| !placements.contains_key(id));
        if !is_recovered && !is_unlisted {
            return None;
        }

        placements.iter().find(|(_, placement)| {
            let has_alias =
                alias(&placement.container).is_some_and(|name| entry.discovery.aliases.contains(&name));
            has_alias && (is_recovered || placement.is_static)
        })
    }

    /// The ordinal that a member should have, unless it is about to end.
    pub(super) fn ordinal_of(&self, entry: &Entry) -> Option<u32> {
        let placement = self.placements.as_ref()?.get(entry.placement.as_ref()?)?;
        placement.ordinal.filter(|_| placement.state != Some(PlacementState::Stopping))
    }
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;
    use node_state::host::projection::fixtures::entry;

    use super::*;

    #[test]
    fn only_a_static_pod_continues_under_a_new_id() {
        let mut member = entry(1, MemberState::Ready);
        member.placement = Some(PlacementId::Pod("old".into()));
        member.discovery.aliases.extend(alias("prod/db-0"));

        for is_static in [false, true] {
            let placement = Placement { container: "prod/db-0".into(), is_static, ..Placement::default() };
            let placements = Some([(PlacementId::Pod("new".into()), placement)].into());
            let report = PlacementReport { placements, ..PlacementReport::default() };
            assert_eq!(report.lost_placement(&member).is_some(), is_static);
        }
    }
}
