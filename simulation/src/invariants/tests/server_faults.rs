//! Faults around the containers' programs.

use std::sync::Arc;
use std::time::Duration;

use netplumb::tables::Installed;
use tokio::time::{Instant, sleep};

use super::{check, member, pass, use_tables};
use crate::cluster::{Cluster, servers};
use crate::invariants::{Invariant, servers as checks, tables};

pub async fn a_stable_address_that_leads_to_a_drained_member(mut cluster: Cluster) -> anyhow::Result<()> {
    use_tables(&mut cluster).await;
    let (before, id) = (cluster.hosts[1].kernel.state(), member(&mut cluster, 0).entry.member.clone());
    servers::toggle_drain(&mut cluster, 0, &id).unwrap();
    pass(&mut cluster, 3).await;
    let containers =
        before.networks.values().flat_map(|of| of.members.values()).filter_map(|of| of.container.as_ref());
    assert!(containers.clone().all(|of| matches!(of.balancer, Some(Installed::Known(_)))));
    cluster.hosts[1].kernel.edit(|kernel| *kernel = Arc::unwrap_or_clone(before.clone()));
    // The check of the kernel against its agent's view would come first.
    anyhow::Context::context(tables::check_complete(&cluster), Invariant::TablesFollowView)
}

pub async fn a_new_member_that_is_taken_for_listening(mut cluster: Cluster) -> anyhow::Result<()> {
    let new = member(&mut cluster, 0);
    (new.entry.discovery.stable, new.requested_at) = (true, Instant::now());
    let netns = new.entry.netns.clone();
    cluster.hosts[0].kernel.with_sockets(&netns, |sockets| sockets.listeners.clear()).unwrap();
    check(&mut cluster)
}

pub async fn an_aborted_connection_to_a_live_server(mut cluster: Cluster) -> anyhow::Result<()> {
    servers::connect(&mut cluster);
    pass(&mut cluster, 2).await;
    let client = &cluster.model.members[cluster.servers.connections.keys().next().unwrap()];
    cluster.hosts[client.host]
        .kernel
        .with_sockets(&client.entry.netns, |sockets| sockets.peers.clear())
        .unwrap();
    check(&mut cluster)
}

pub async fn a_connection_to_a_released_address(mut cluster: Cluster) -> anyhow::Result<()> {
    servers::connect(&mut cluster);
    let (id, (server, address)) = cluster.servers.connections.clone().pop_first().unwrap();
    cluster.kill_container(&server);
    sleep(Duration::from_secs(4)).await;
    checks::check_hanging_connections(&cluster).unwrap();
    let client = &cluster.model.members[&id];
    cluster.hosts[client.host]
        .kernel
        .with_sockets(&client.entry.netns, |sockets| sockets.peers.insert(address.into()))
        .unwrap();
    check(&mut cluster)
}
