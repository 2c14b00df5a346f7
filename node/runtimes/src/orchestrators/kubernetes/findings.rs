//! Pods that have joined under another list of namespaces than the current one. Pure.

use std::collections::BTreeMap;

use gossip::record::{MemberRecord, MemberState};
use node_agent::AgentState;
use node_state::config::NamespaceGrant;
use node_state::finding::{Finding, Impact};
use node_state::host::model::PlacementId;
use node_state::text::placement_names::IN_NAMESPACE;

use super::pod;

/// The namespace in a pod's alias. An alias that is a hash has none.
fn namespace(record: &MemberRecord) -> Option<&str> {
    let (_, namespace) =
        record.discovery.aliases.iter().find_map(|alias| alias.as_str().split_once(IN_NAMESPACE))?;
    (!namespace.starts_with('_')).then_some(namespace)
}

pub(super) fn all(state: &AgentState, grants: &[NamespaceGrant]) -> Vec<Finding> {
    let (mut findings, mut apps) = (Vec::new(), BTreeMap::new());
    for entry in state.journal.live().filter(|entry| matches!(entry.placement, Some(PlacementId::Pod(_)))) {
        let (Some((own, _)), network) = (entry.container.split_once('/'), entry.network()) else { continue };
        apps.insert((entry.network, entry.app), (own, entry));
        if pod::grant(grants, &network.to_string(), own).is_none() {
            let what =
                format!("pod {} is still in {network}, which no longer lists its namespace", entry.container);
            findings.push(Finding::warning(
                "namespace-unlisted",
                &entry.container,
                what,
                "delete the pod, or list the namespace in `warren up --kubernetes`",
            ));
        }
    }
    for (host, _, network, _, record) in
        state.view.members().filter(|(.., record)| record.state != MemberState::Released)
    {
        let key = (*network, record.app);
        if let Some((other, &(own, entry))) = namespace(record).zip(apps.get(&key))
            && other != own
        {
            let what = format!(
                "the app {} in {} has pods of the namespace {own} here, and of {other} on {host}",
                entry.app(),
                entry.network()
            );
            let fix = "give `warren up --kubernetes` the same first namespace on all nodes, and replace the \
                pods of the others";
            findings.push(Finding::problem("app-shared", Impact::Containers, entry.app(), what, fix));
            apps.remove(&key);
        }
    }
    findings
}
