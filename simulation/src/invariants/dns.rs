//! DNS: checks the names in the agents' zones.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::ensure;
use gossip::id::MemberId;
use gossip::record::MemberRecord;
use node::agent::AgentState;

use super::check_each_agent;
use crate::cluster::{Cluster, HostState};
use crate::oracle::{
    NameCandidate, Names, Reach, ServedNames, address_holders, check_zones, names_of, reach, served_names,
};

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
        check_zones(now, &cluster.hosts[number].name_servers.inherited.remaining(&now.view), &served)
    })?;
    cluster.checked_zones = cluster.agents().map(|(number, _, now)| (number, now)).collect();
    Ok(())
}

/// Checks that agents serve exactly the names of the expected members. Those of a host without an agent depend on each
/// agent's probes, which have a check of their own.
pub fn check_names_of_members(cluster: &Cluster) -> anyhow::Result<()> {
    let mut records = BTreeMap::new();
    for (id, member) in &cluster.model.members {
        // A conflict may have changed the ordinal. The member's own host knows the current one.
        let Some(state) = cluster.hosts[member.host].agent_state() else { continue };
        let mut record = state.journal.get(id).unwrap_or(&member.entry).record();
        // Whether a member listens is published, but not stored.
        let own = state.view.hosts.get(&state.here.host);
        let published = own.and_then(|own| own.records.members.get(&(member.entry.network, id.clone())));
        record.discovery.starting = published.is_some_and(|published| published.discovery.starting);
        records.insert(id, record);
    }

    // A member with a stolen ordinal loses only the ordinal.
    let mut planted = Vec::new();
    for (network, id, record) in cluster.byzantine_host.iter().flat_map(|host| host.listed_members()) {
        planted.push((network, id, MemberRecord { ordinal: None, ..record.clone() }));
    }

    check_each_agent(cluster, |(), _, _, state| {
        let mut candidates = candidates(cluster, &records, state);
        if let Some(host) = cluster.byzantine_host.as_ref().map(|host| host.id()) {
            // It has no kernel, so it answers no probe.
            let reach = reach(&state.view, host).max(Reach::Blocked);
            for (network, id, record) in &planted {
                candidates.push(NameCandidate {
                    network: *network,
                    host,
                    id,
                    record,
                    reach,
                    has_bad_line: false,
                    holds_address: true,
                });
            }
        }

        let expected = names_of(&candidates);
        for (network, zone) in &*state.zones {
            let served = served_names(zone);
            let none = Names::new();
            let expected = expected.get(network).unwrap_or(&none);
            ensure!(served == *expected, "the zone contains {served:#?}\nexpected {expected:#?}");
        }
        Ok(())
    })
}

/// The expected members of an agent's networks. `records` has those of the running agents.
fn candidates<'c>(
    cluster: &'c Cluster,
    records: &'c BTreeMap<&MemberId, MemberRecord>,
    state: &'c AgentState,
) -> Vec<NameCandidate<'c>> {
    let holders = address_holders(&state.view, |network| state.zones.contains_key(network));
    let mut candidates = Vec::new();
    for (id, member) in &cluster.model.members {
        let host = &cluster.hosts[member.host];
        let network = member.entry.network;
        let seen = holders.get(&(network, member.entry.address)).filter(|holder| holder.id == id);
        let record = records.get(id).or(seen.map(|holder| holder.record));
        let Some(record) = record.filter(|_| state.zones.contains_key(&network)) else { continue };

        let reach = match host.state {
            _ if host.draining => Reach::Down,
            HostState::Running(_) => Reach::Normal,
            _ => reach(&state.view, &host.id),
        };
        let has_bad_line = state.view.hosts.get(&host.id).is_some_and(|seen| seen.has_bad_line());
        candidates.push(NameCandidate {
            network,
            host: &host.id,
            id,
            record,
            reach,
            has_bad_line,
            holds_address: true,
        });
    }
    candidates
}
