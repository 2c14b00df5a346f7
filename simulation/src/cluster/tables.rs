//! Changes to rules and stable addresses. Every host signs rules with the CA's key.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::NetworkId;
use netplumb::tables::RulesVersion;
use node::host::policy::{Policy, PolicyEdit};
use node::networks::NetworkChange;

use super::{Cluster, running_agent};

/// The rules that agents had at the checks so far.
#[derive(Default)]
pub struct KnownRules {
    /// All of them, by host: edits in the same millisecond on two hosts give the same version.
    pub by_version: BTreeMap<(usize, NetworkId, RulesVersion), Arc<Policy>>,
    /// Each host's versions at the last check.
    pub last: BTreeMap<(usize, NetworkId), RulesVersion>,
}

/// Starts an edit. It fails on a host that has not joined.
pub fn edit_rules(
    cluster: &mut Cluster,
    host: usize,
    network: NetworkId,
    edit: PolicyEdit,
) -> anyhow::Result<()> {
    let agent = running_agent(&mut cluster.hosts, host)?;
    let (features, key) =
        (agent.agent.features.clone(), gossip::testing::authority(&cluster.region).key().clone());
    let pending = cluster.pending_edits.clone();
    let editing = async move { drop((pending, features.rules.edit(network.into(), edit, key).await)) };
    agent.calls.spawn_on(editing, &cluster.shards.of(host).runtime);
    Ok(())
}

/// Starts to turn stable addresses on or off. That fails on a host without members in the network.
pub fn set_balance(cluster: &mut Cluster, host: usize, network: NetworkId, on: bool) -> anyhow::Result<()> {
    let agent = running_agent(&mut cluster.hosts, host)?;
    let (features, change) =
        (agent.agent.features.clone(), NetworkChange { balance: Some(on), ..NetworkChange::default() });
    let pending = cluster.pending_edits.clone();
    let changing = async move { drop((pending, features.networks.update(network.into(), change).await)) };
    agent.calls.spawn_on(changing, &cluster.shards.of(host).runtime);
    Ok(())
}
