//! Gives members the readiness that an orchestrator reports for their pods or allocations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, IdOrName, NetworkId, Region};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::agent::{Handle, TICK};
use crate::api::ApiState;
use crate::finding::{Finding, Impact};
use crate::host::model::{Entry, Journal, PlacementId};

/// How far an orchestrator's report may be behind its runtime. Findings appear once they have lasted this long.
const LAG: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlacementState {
    Unready,
    Ready,
    Stopping,
}

/// A pod or an allocation on this host.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Placement {
    /// Such as `pod shop/api-0`.
    pub(super) name: String,
    pub(super) state: PlacementState,
    /// The networks that it has asked for. Empty until it runs.
    pub(super) networks: Vec<String>,
    /// How it gets into them if it is not.
    pub(super) fix: String,
    /// The command in `fix` that replaces it, if this host can run that.
    pub(super) command: Option<String>,
    /// What it asks for, but will not get.
    pub(super) warnings: Vec<Finding>,
}

/// What is known from an orchestrator.
#[derive(Clone, Default, PartialEq)]
pub(super) struct PlacementReport {
    /// None while its API cannot be read.
    pub(super) placements: Option<BTreeMap<PlacementId, Placement>>,
    /// Whether that is more than the wait for the first answer.
    pub(super) has_failed: bool,
    pub(super) findings: Vec<Finding>,
}

/// The state of each member's placement as last reported, or else since when there has been none.
#[derive(Default)]
struct KnownStates(BTreeMap<PlacementId, Result<PlacementState, Instant>>);

impl KnownStates {
    /// The state that a placement's members should have. None leaves them as they are.
    fn update(&mut self, id: &PlacementId, report: &PlacementReport, now: Instant) -> Option<PlacementState> {
        let known = self.0.entry(id.clone()).or_insert(Err(now));
        if let Some(placements) = &report.placements {
            *known = placements
                .get(id)
                .map_or(known.map(|_| PlacementState::Stopping), |placement| Ok(placement.state));
        }
        match (*known, id) {
            (Ok(state), _) => Some(state),
            // Allocations have to work without access to Nomad. A pod does not start without access to Kubernetes.
            (Err(since), PlacementId::Allocation(_)) if report.has_failed || now - since > LAG => {
                Some(PlacementState::Ready)
            }
            (Err(_), _) => None,
        }
    }
}

/// Follows the reports for the members whose placement `is_own`.
pub(super) async fn follow(
    api: &ApiState,
    is_own: fn(&PlacementId) -> bool,
    mut reports: watch::Receiver<PlacementReport>,
) {
    let (findings, reported) = watch::channel(Vec::<(Instant, Finding)>::new());
    api.agent.findings.add(move |_, _| {
        reported
            .borrow()
            .iter()
            .filter(|(since, _)| since.elapsed() > LAG)
            .map(|(_, of)| of.clone())
            .collect()
    });
    let (mut known, mut state) = (KnownStates::default(), api.state.clone());
    loop {
        let (report, journal, now) =
            (reports.borrow_and_update().clone(), state.borrow().journal.clone(), Instant::now());
        let members = Vec::from_iter(
            journal
                .live()
                .filter_map(|entry| Some((entry.placement.as_ref().filter(|id| is_own(id))?, entry))),
        );
        known.0.retain(|id, _| members.iter().any(|(own, _)| *own == id));
        let mut found =
            [report.findings.clone(), outsiders(&report, &journal, &api.config.region, &api.config.host)]
                .concat();
        // The placements of one job have the same.
        let warnings = report.placements.iter().flatten().flat_map(|(_, placement)| &placement.warnings);
        found.extend(BTreeMap::from_iter(warnings.map(|of| (&of.what, of))).into_values().cloned());
        for (id, entry) in members {
            if let Some(state) = known.update(id, &report, now) {
                apply(&api.agent.handle, entry, state).await;
            }
            found.extend((report.placements.is_some() && known.0[id].is_err()).then(|| unlisted(id, entry)));
        }
        findings.send_modify(|all| {
            let since = |new: &Finding| {
                all.iter()
                    .find(|(_, old)| (&old.code, &old.subject) == (&new.code, &new.subject))
                    .map_or(now, |(since, _)| *since)
            };
            *all = found.into_iter().map(|finding| (since(&finding), finding)).collect();
        });
        tokio::select! {
            Ok(()) = reports.changed() => {}
            true = async { state.wait_for(|now| !Arc::ptr_eq(&now.journal, &journal)).await.is_ok() } => {}
            () = sleep(TICK) => {}
        }
    }
}

async fn apply(handle: &Handle, entry: &Entry, state: PlacementState) {
    let member = entry.member.clone();
    let flags = (state != PlacementState::Ready, state == PlacementState::Stopping);
    if (entry.discovery.unhealthy, entry.discovery.stopping) != flags {
        let set = move |e: &mut Entry| {
            (e.discovery.unhealthy, e.discovery.stopping) = flags;
            e.discovery.starting = false;
        };
        // Fails only while the agent stops.
        let _ = handle.change(move |local| _ = local.journal_mut().change(&member, set)).await;
    }
}

fn unlisted(id: &PlacementId, entry: &Entry) -> Finding {
    let (orchestrator, fix) = match id {
        PlacementId::Allocation(_) => ("Nomad", "let the token read the jobs of its namespace"),
        PlacementId::Pod(_) => ("Kubernetes", "check that kubernetes.node is the name of this node"),
    };
    let what = format!(
        "{orchestrator} does not list {} on this host, so its readiness is not known",
        entry.container
    );
    Finding::warning("readiness-unknown", &entry.container, what, fix)
}

/// The findings for placements that run outside of a network that they have asked for.
fn outsiders(report: &PlacementReport, journal: &Journal, region: &Region, here: &HostId) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, placement) in report.placements.iter().flatten() {
        let Placement { name, state, networks, fix, command, .. } = placement;
        if *state == PlacementState::Stopping {
            continue;
        }
        let Some(network) = networks.iter().find(|network| !has_joined(id, network, journal, region)) else {
            continue;
        };

        let what = format!("{name} runs outside of its network {network:.70}");
        let mut finding = Finding::problem("network-not-joined", Impact::Containers, name, what, fix);
        if let Some(command) = command {
            finding = finding.repaired_by(here, command).only_if(format!("{name} may be stopped"));
        }
        findings.push(finding);
    }
    findings
}

fn has_joined(id: &PlacementId, network: &str, journal: &Journal, region: &Region) -> bool {
    let Ok(network) = network.parse::<IdOrName<NetworkId>>() else { return false };
    journal.live().any(|entry| is_member_of(entry, id) && entry.network == network.id(region))
}

fn is_member_of(entry: &Entry, id: &PlacementId) -> bool {
    // A plugin list without the key `orchestrator` has the allocation's id in the container's name.
    entry.placement.as_ref() == Some(id)
        || matches!(id, PlacementId::Allocation(id) if entry.container.contains(id))
}

#[cfg(test)]
mod tests {
    use super::PlacementState::{Ready, Stopping, Unready};
    use super::*;

    #[test]
    fn a_state_outlasts_an_outage_and_only_allocations_work_without_one() {
        for (id, unknown) in
            [(PlacementId::Allocation("a".into()), Some(Ready)), (PlacementId::Pod("p".into()), None)]
        {
            let placement = Placement {
                name: String::new(),
                state: Unready,
                networks: Vec::new(),
                fix: String::new(),
                command: None,
                warnings: Vec::new(),
            };
            let [empty, listed] = [[].into(), [(id.clone(), placement)].into()]
                .map(|all| PlacementReport { placements: Some(all), ..Default::default() });
            let failed = PlacementReport { has_failed: true, ..Default::default() };
            let (mut known, now) = (KnownStates::default(), Instant::now());
            assert_eq!(known.update(&id, &empty, now), None);
            assert_eq!(known.update(&id, &empty, now + 2 * LAG), unknown);
            let states = [&failed, &listed, &failed, &empty].map(|report| known.update(&id, report, now));
            assert_eq!(states, [unknown, Some(Unready), Some(Unready), Some(Stopping)]);
        }
    }
}
