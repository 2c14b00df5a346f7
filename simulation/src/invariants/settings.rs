//! Checks the agents' settings against the calls that were made, so that agents which agree on a wrong value are found.

use anyhow::ensure;
use gossip::id::MemberId;
use gossip::record::MemberRecord;
use node::agent::AgentState;

use crate::cluster::Cluster;
use crate::cluster::settings::{Setting, SettingValue};
use crate::oracle::live_members;

/// In a quiet region, every agent has a value that a call has set.
pub fn check(cluster: &Cluster) -> anyhow::Result<()> {
    let possible = cluster.settings.possible();
    for (_, host, state) in cluster.agents() {
        for (setting, values) in &possible {
            let Some(value) = value_of(cluster, &state, setting) else { continue };
            ensure!(
                values.contains(&value),
                "{} has {value:?} for {setting:?}, not one of {values:?}",
                host.label()
            );
        }
    }
    Ok(())
}

/// From now on, expects the values on which the quiet region has settled.
pub fn settle_settings(cluster: &Cluster) {
    let Some((.., state)) = cluster.agents().next() else { return };
    for setting in cluster.settings.possible().into_keys() {
        if let Some(value) = value_of(cluster, &state, &setting) {
            cluster.settings.settle(setting, value);
        }
    }
}

/// None if the setting's member or network does not exist.
fn value_of(cluster: &Cluster, state: &AgentState, setting: &Setting) -> Option<SettingValue> {
    let book = &state.journal.region.rules;
    let flag = match setting {
        Setting::Mode(network) => return Some(SettingValue::Mode(book.mode(*network))),
        Setting::Rule(network, rule) => {
            book.policy(*network).is_some_and(|policy| policy.rules().contains(rule))
        }
        Setting::Balance(network) => state.networks.get(*network)?.balances(),
        Setting::Drained(member) => record_of(cluster, state, member)?.discovery.drained,
        Setting::Unhealthy(member) => record_of(cluster, state, member)?.discovery.unhealthy,
        Setting::Removed(host) => {
            state.view.hosts.get(host).is_none_or(|host| host.records.members.is_empty())
        }
    };
    Some(SettingValue::Flag(flag))
}

fn record_of<'s>(cluster: &Cluster, state: &'s AgentState, id: &MemberId) -> Option<&'s MemberRecord> {
    cluster.model.members.get(id).filter(|member| cluster.hosts[member.host].is_running())?;
    live_members(&state.view).find(|member| member.id == id).map(|member| member.record)
}
