//! What is wrong with the pods or allocations on this host. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::{IdOrName, NetworkId, Region};
use node_state::config::Config;
use node_state::finding::{Finding, Impact};
use node_state::host::model::{Entry, Journal, PlacementId};
use tokio::time::Instant;

use super::report::{Placement, PlacementReport, PlacementState};
use super::tracker::LAG;

/// Holds findings back until they have lasted longer than a report may be behind.
#[derive(Default)]
pub(super) struct LastingFindings {
    /// By code and subject.
    since: BTreeMap<String, Instant>,
}

impl LastingFindings {
    /// Takes the current findings, and returns those that have lasted.
    pub(super) fn update(&mut self, found: Vec<Finding>, now: Instant) -> Vec<Finding> {
        let before = std::mem::take(&mut self.since);

        let mut lasting = Vec::new();
        for finding in found {
            let key = format!("{} {}", finding.code, finding.subject);
            let since = before.get(&key).copied().unwrap_or(now);
            self.since.insert(key, since);
            if now - since > LAG {
                lasting.push(finding);
            }
        }
        lasting
    }
}

pub(super) fn of_report(report: &PlacementReport, journal: &Journal, config: &Config) -> Vec<Finding> {
    let mut findings = report.findings.clone();
    // The placements of one job have the same warnings.
    let mut warned = BTreeSet::new();

    for (id, placement) in report.placements.iter().flatten() {
        findings.extend(outsider(id, placement, journal, config));
        for warning in &placement.warnings {
            if warned.insert(&warning.what) {
                findings.push(warning.clone());
            }
        }
    }
    findings
}

pub(super) fn unlisted(id: &PlacementId, entry: &Entry) -> Finding {
    let container = &entry.container;
    let (orchestrator, fix) = match id {
        PlacementId::Allocation(_) => ("Nomad", "let the token read the jobs of its namespace"),
        PlacementId::Pod(_) => ("Kubernetes", "check that kubernetes.node is the name of this node"),
    };
    let what =
        format!("{orchestrator} does not list {container} on this host, so its readiness is not known");
    Finding::warning("readiness-unknown", container, what, fix)
}

/// The finding for a placement that runs outside of a network that it has asked for.
fn outsider(id: &PlacementId, placement: &Placement, journal: &Journal, config: &Config) -> Option<Finding> {
    if placement.state == Some(PlacementState::Stopping) {
        return None;
    }
    let network =
        placement.networks.iter().find(|network| !has_joined(id, network, journal, &config.region))?;

    let name = &placement.name;
    let what = format!("{name} runs outside of its network {network:.70}");
    let finding = Finding::problem("network-not-joined", Impact::Containers, name, what, &placement.fix);
    Some(match &placement.command {
        Some(command) => finding.repaired_by(&config.host, command).only_if(format!("{name} may be stopped")),
        None => finding,
    })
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
