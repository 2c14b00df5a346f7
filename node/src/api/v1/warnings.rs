//! What needs attention on this host, although nothing is broken yet.

use std::collections::BTreeSet;

use super::{members, region};
use crate::agent::AgentState;
use crate::api::ApiState;
use crate::host::allocation::Ledger;
use crate::host::model::Entry;
use crate::networks::subnets::hidden_routes;
use crate::text::count;

/// All warnings, each with a suggested fix.
pub(crate) fn all(api: &ApiState, state: &AgentState, ledger: &Ledger) -> Vec<String> {
    let mut warnings = members::warnings(state);
    warnings.extend(of_underlay(api, state, ledger));
    warnings.extend(api.agent.paths.warnings(state));
    warnings.extend(api.findings.borrow().values().flat_map(|findings| findings.warnings.clone()));
    warnings.extend(
        state.journal.live().flat_map(|entry| [unlisted_domains(entry), too_many_names(entry)]).flatten(),
    );
    warnings.extend(too_many_stopped_services(api, state));
    warnings.extend(super::tables::warnings(state, ledger));
    warnings.extend(region::warnings(api, state));
    warnings.extend(api.config.changed_file().map(|file| {
        format!(
            "{} has changed since the agent started: apply it with `warren up`, or restart the agent",
            file.display()
        )
    }));
    warnings
}

/// The warnings about the hosts' networks, which `warren doctor` repeats.
pub(crate) fn of_underlay(api: &ApiState, state: &AgentState, ledger: &Ledger) -> Vec<String> {
    let port = api.config.underlay.vxlan_port;
    let other = state.view.hosts_up().find(|(_, host)| host.records.host.port != port);
    let mismatch = other.map(|(host, other)| {
        let theirs = other.records.host.port;
        format!(
            "this host uses UDP {port} for VXLAN, but {host} uses {theirs}, so firewalls have to allow both: run `warren up \
             --vxlan-port PORT` with the same port on all hosts"
        )
    });
    hidden_routes(&ledger.networks, &state.host.routes).into_iter().chain(mismatch).collect()
}

/// Names with dots whose domain the network does not list.
fn unlisted_domains(entry: &Entry) -> Option<String> {
    let names = entry.discovery.dotted_names.iter().filter(|name| !entry.claim.publishes(name));
    let (names, domains): (Vec<&str>, BTreeSet<&str>) =
        names.map(|name| (name.as_str(), name.likely_domain())).unzip();
    let options: Vec<String> = domains.iter().map(|domain| format!("--domain {domain}")).collect();
    (!names.is_empty()).then(|| {
        format!(
            "other hosts cannot resolve {} of container {}: run `warren network update {} {}`",
            names.join(", "),
            entry.container,
            entry.network(),
            options.join(" ")
        )
    })
}

/// Names that do not fit into the member's record.
fn too_many_names(entry: &Entry) -> Option<String> {
    let [all, published] = [entry.discovery.clone(), entry.record().discovery]
        .map(|names| names.aliases.len() + names.dotted_names.len());
    (published < all).then(|| {
        format!(
            "container {} has too many names in {}, so other hosts cannot resolve {}: use fewer or shorter aliases",
            entry.container,
            entry.network(),
            count(all - published, "name")
        )
    })
}

/// Stopped services that do not fit into the host's record.
fn too_many_stopped_services(api: &ApiState, state: &AgentState) -> Option<String> {
    let published = state.view.hosts.get(&api.config.host)?.records.host.stopped_services.iter().count();
    let all = state.journal.host.inventories.stopped_services(state.journal.live()).iter().count();
    (published < all).then(|| {
        format!(
            "only {published} of this host's {all} stopped Compose services are published, so the names of the others may \
             resolve to another project's containers: remove stopped containers with `docker container prune`"
        )
    })
}
