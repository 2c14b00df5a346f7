//! DNS: checks the names in the agents' zones.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::ensure;
use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use node::agent::AgentState;
use node::host::model::Entry;

use super::check_each_agent;
use crate::cluster::{Cluster, HostState};
use crate::oracle::{Names, ServedNames, check_zones, names_of, served_names};

/// Checks that no observer has found an incorrect zone. In small regions, observers check zones whenever a view
/// changes.
pub fn check_observed_zones(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.model.take_wrong_zone().map_or(Ok(()), |(host, error)| Err(error.context(host)))
}

/// Checks that agents serve exactly the names derived from their views. Skips agents whose view and zones have not
/// changed.
pub fn check_served_names(cluster: &mut Cluster) -> anyhow::Result<()> {
    check_each_agent(cluster, |(), number, _, now| {
        let is_same =
            |last: &AgentState| Arc::ptr_eq(&last.view, &now.view) && Arc::ptr_eq(&last.zones, &now.zones);
        if cluster.checked_zones.get(&number).is_some_and(is_same) {
            return Ok(());
        }
        let mut served = ServedNames::default();
        served.update(&now.zones, false);
        check_zones(now, &served)
    })?;
    cluster.checked_zones = cluster.agents().map(|(number, _, now)| (number, now)).collect();
    Ok(())
}

/// Checks that agents serve exactly the names of the expected members on hosts that are up and not drained.
pub fn check_names_of_members(cluster: &Cluster) -> anyhow::Result<()> {
    let mut entries = Vec::new();
    for (id, member) in &cluster.model.members {
        let host = &cluster.hosts[member.host];
        if !matches!(host.state, HostState::Running(_) | HostState::Stopped(_)) || host.draining {
            continue;
        }
        // A conflict may have changed the ordinal. The member's own host knows the current one.
        let state = host.agent_state();
        let entry = state.as_ref().and_then(|s| s.journal.get(id)).unwrap_or(&member.entry);
        entries.push((host.id.clone(), entry.clone()));
    }
    let mut ordinal_holders: BTreeMap<_, (u64, HostId, MemberId)> = BTreeMap::new();
    for (host, entry) in &entries {
        let age = (entry.counter, host.clone(), entry.member.clone());
        let first = ordinal_holders.entry(ordinal_of(entry)).or_insert_with(|| age.clone());
        *first = age.min(first.clone());
    }
    let mut listed = Vec::new();
    for (_, entry) in &entries {
        // A chosen ordinal never changes. While another member holds it, this member gets no `n.type.app` name.
        let holder = ordinal_holders.get(&ordinal_of(entry));
        let is_holder = holder.is_some_and(|(.., member)| *member == entry.member);
        listed.push((entry.network, entry.record(), entry.ordinal.filter(|_| is_holder)));
    }
    for (network, record) in cluster.byzantine_host.iter().flat_map(|host| host.listed_members()) {
        listed.push((network, record.clone(), None));
    }
    let expected = names_of(&listed);
    check_each_agent(cluster, |(), _, _, state| {
        for (network, zone) in &*state.zones {
            let (served, none) = (served_names(zone), Names::new());
            let expected = expected.get(network).unwrap_or(&none);
            ensure!(served == *expected, "the zone contains {served:#?}\nexpected {expected:#?}");
        }
        Ok(())
    })
}

fn ordinal_of(entry: &Entry) -> (NetworkId, AppId, ProcessType, Option<u32>) {
    (entry.network, entry.app, entry.process.clone(), entry.ordinal)
}
