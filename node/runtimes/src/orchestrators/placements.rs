//! Gives members the readiness that an orchestrator reports for their pods or allocations.

mod findings;
mod report;
mod tracker;

use std::sync::Arc;

use gossip::id::MemberId;
use node_agent::{AgentState, Handle, TICK};
use node_api::ApiState;
use node_features::members::claim_ordinal;
use node_state::host::model::{Entry, Journal, PlacementId};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use self::findings::LastingFindings;
pub(super) use self::report::{Placement, PlacementReport, PlacementState};
use self::tracker::PlacementTracker;
use super::sandbox;

/// Follows the reports for the members whose placement `is_own`. Never returns.
pub(super) async fn follow(
    api: &ApiState,
    is_own: fn(&PlacementId) -> bool,
    reports: watch::Receiver<PlacementReport>,
) {
    tokio::join!(follow_readiness(api, is_own, reports.clone()), follow_ordinals(api, reports));
}

async fn follow_readiness(
    api: &ApiState,
    is_own: fn(&PlacementId) -> bool,
    mut reports: watch::Receiver<PlacementReport>,
) {
    let handle = &api.agent.handle;
    let slot = api.agent.findings.slot();
    let mut lasting = LastingFindings::default();
    let mut tracker = PlacementTracker::default();
    let mut states = api.state.clone();

    loop {
        let report = reports.borrow_and_update().clone();
        let journal = states.borrow().journal.clone();
        let now = Instant::now();
        let mut found = findings::of_report(&report, &journal, &api.config);
        tracker.forget_detached(&journal);

        for entry in journal.live() {
            if let Some((id, placement)) = report.lost_placement(entry) {
                adopt(handle, entry, id, placement).await;
                continue;
            }
            let Some(id) = entry.placement.as_ref().filter(|id| is_own(id)) else { continue };

            if let Some(state) = tracker.state(id, entry, &report, now) {
                apply(handle, entry, state).await;
            }
            if report.placements.is_some() && !tracker.was_listed(id) {
                found.push(findings::unlisted(id, entry));
            }
        }
        slot.set(lasting.update(found, now));

        tokio::select! {
            Ok(()) = reports.changed() => {}
            true = journal_changes(&mut states, &journal) => {}
            () = sleep(TICK) => {}
        }
    }
}

/// Waits for another journal than `last`. Returns false if the agent stops.
async fn journal_changes(states: &mut watch::Receiver<AgentState>, last: &Arc<Journal>) -> bool {
    states.wait_for(|state| !Arc::ptr_eq(&state.journal, last)).await.is_ok()
}

async fn adopt(handle: &Handle, entry: &Entry, id: &PlacementId, placement: &Placement) {
    tracing::info!(member = %entry.member, "the member follows {} again", placement.name);
    let id = id.clone();
    let container = placement.container.clone();

    // Without the name servers in that file, the cluster's names would not resolve.
    let mut resolv_conf = entry.resolv_conf.clone();
    if resolv_conf.is_none() && matches!(id, PlacementId::Pod(_)) {
        let inode = entry.inode;
        resolv_conf = spawn_blocking(move || sandbox::resolv_conf(inode)).await.ok().flatten();
    }

    change(handle, &entry.member, move |entry| {
        entry.placement = Some(id);
        entry.container = container;
        entry.resolv_conf = resolv_conf;
    })
    .await;
}

async fn apply(handle: &Handle, entry: &Entry, state: PlacementState) {
    if entry.is_reported && state.applied_to(&entry.discovery) == entry.discovery {
        return;
    }
    tracing::debug!(container = %entry.container, ?state, "the readiness of a placement has changed");
    change(handle, &entry.member, move |entry| {
        entry.discovery = state.applied_to(&entry.discovery);
        entry.is_reported = true;
    })
    .await;
}

async fn change(handle: &Handle, member: &MemberId, change: impl FnOnce(&mut Entry) + Send + 'static) {
    let member = member.clone();
    // This fails only while the agent stops.
    let _ = handle.change(move |local| _ = local.members_mut().change(&member, change)).await;
}

/// Gives a pod of a StatefulSet its number if it had to start without. After a forced deletion, its predecessor still runs.
async fn follow_ordinals(api: &ApiState, reports: watch::Receiver<PlacementReport>) {
    loop {
        sleep(TICK).await;
        let journal = api.state.borrow().journal.clone();

        for entry in journal.live().filter(|entry| !entry.ordinal_chosen) {
            let Some(ordinal) = reports.borrow().ordinal_of(entry) else { continue };
            if let Err(error) = claim_ordinal(&api.agent.handle, entry.member.clone(), ordinal).await {
                tracing::debug!(container = %entry.container, ordinal, "the ordinal is not free yet: {error}");
            }
        }
    }
}
