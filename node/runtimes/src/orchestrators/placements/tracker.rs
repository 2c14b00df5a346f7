//! Decides the state of each placement from reports that may be late or missing. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use node_state::host::model::{Entry, Journal, PlacementId};
use node_state::host::projection::Readiness;
use tokio::time::Instant;

use super::report::{PlacementReport, PlacementState};

/// How far an orchestrator's report may be behind its runtime.
pub(super) const LAG: Duration = Duration::from_secs(8);

/// What this run of the agent has seen of its members' placements.
#[derive(Default)]
pub(super) struct PlacementTracker(BTreeMap<PlacementId, TrackedPlacement>);

struct TrackedPlacement {
    since: Instant,
    was_listed: bool,
}

impl PlacementTracker {
    pub(super) fn forget_detached(&mut self, journal: &Journal) {
        let attached = BTreeSet::from_iter(journal.live().filter_map(|entry| entry.placement.as_ref()));
        self.0.retain(|id, _| attached.contains(id));
    }

    pub(super) fn was_listed(&self, id: &PlacementId) -> bool {
        self.0.get(id).is_some_and(|tracked| tracked.was_listed)
    }

    /// The state that the member `entry` of a placement should have. None keeps the last result.
    pub(super) fn state(
        &mut self,
        id: &PlacementId,
        entry: &Entry,
        report: &PlacementReport,
        now: Instant,
    ) -> Option<PlacementState> {
        let tracked = self.0.entry(id.clone()).or_insert(TrackedPlacement { since: now, was_listed: false });
        let readiness = Readiness::reported(&entry.discovery);

        if let Some(placements) = &report.placements {
            match placements.get(id) {
                Some(placement) => {
                    tracked.was_listed = true;
                    if placement.state.is_some() {
                        return placement.state;
                    }
                }
                None if tracked.was_listed => return Some(PlacementState::Stopping),
                None => {}
            }
        }
        // The checks of an allocation still pass during its shutdown delay.
        if let Some(state) = report.checked.get(id).filter(|_| readiness != Readiness::Stopping) {
            return Some(*state);
        }

        // Allocations have to work without access to Nomad. A pod does not start without access to Kubernetes.
        let has_no_result = !entry.is_reported && readiness == Readiness::Pending;
        let has_waited = report.has_failed || now - tracked.since > LAG;
        if has_no_result && has_waited && matches!(id, PlacementId::Allocation(_)) {
            return Some(PlacementState::Ready);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use gossip::record::MemberState;
    use node_state::host::projection::fixtures::entry;

    use super::PlacementState::{Ready, Stopping, Unready};
    use super::*;
    use crate::orchestrators::placements::Placement;

    fn pending(is_reported: bool) -> Entry {
        let mut member = Entry { is_reported, ..entry(1, MemberState::Ready) };
        member.discovery.unhealthy = true;
        member.discovery.starting = true;
        member
    }

    fn listing(id: &PlacementId, state: Option<PlacementState>) -> PlacementReport {
        let placement = Placement { state, ..Placement::default() };
        PlacementReport { placements: Some([(id.clone(), placement)].into()), ..PlacementReport::default() }
    }

    fn empty_list() -> PlacementReport {
        PlacementReport { placements: Some(BTreeMap::new()), ..PlacementReport::default() }
    }

    fn outage() -> PlacementReport {
        PlacementReport { has_failed: true, ..PlacementReport::default() }
    }

    #[test]
    fn only_an_allocation_is_ready_without_any_report() {
        let allocation = PlacementId::Allocation("a".into());
        let pod = PlacementId::Pod("p".into());

        for (id, expected) in [(allocation, Some(Ready)), (pod, None)] {
            let mut tracker = PlacementTracker::default();
            let now = Instant::now();
            assert_eq!(tracker.state(&id, &pending(false), &empty_list(), now), None);
            assert_eq!(tracker.state(&id, &pending(false), &empty_list(), now + 2 * LAG), expected);
            assert_eq!(tracker.state(&id, &pending(false), &outage(), now), expected);
        }
    }

    #[test]
    fn a_result_outlasts_an_outage_and_a_restart_of_the_agent() {
        let id = PlacementId::Allocation("a".into());
        let mut tracker = PlacementTracker::default();
        let now = Instant::now();

        assert_eq!(tracker.state(&id, &pending(true), &outage(), now), None);
        assert_eq!(tracker.state(&id, &pending(true), &listing(&id, None), now + 2 * LAG), None);
        assert_eq!(tracker.state(&id, &pending(true), &listing(&id, Some(Unready)), now), Some(Unready));
        assert_eq!(tracker.state(&id, &pending(true), &empty_list(), now), Some(Stopping));
    }

    #[test]
    fn passing_checks_do_not_end_a_stop() {
        let id = PlacementId::Allocation("a".into());
        let report = PlacementReport { checked: [(id.clone(), Ready)].into(), ..outage() };
        let mut tracker = PlacementTracker::default();
        let mut member = pending(true);
        assert_eq!(tracker.state(&id, &member, &report, Instant::now()), Some(Ready));

        member.discovery = Stopping.applied_to(&member.discovery);
        assert_eq!(tracker.state(&id, &member, &report, Instant::now()), None);
    }
}
