//! Checks what agents make of the containers' sockets.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use gossip::liveness::Liveness;
use gossip::record::MemberState;
use node::host::projection::PATIENCE;

use crate::cluster::{Cluster, ExpectedMember, HostState};

/// How late an agent may act on the end of a container's grace period, or of its own probation.
const LATE: Duration = Duration::from_secs(3);

/// A new member with `warren.balance=always` is starting until it listens, and no member is for longer than its grace
/// period. An agent that restarts takes all containers for listening.
pub fn check_starts(cluster: &Cluster) -> anyhow::Result<()> {
    for (id, member) in cluster.model.members.iter().filter(|(_, member)| !member.leaving) {
        let (host, entry) = (&cluster.hosts[member.host], &member.entry);
        let (HostState::Running(since), Some(state)) = (host.state, host.agent_state()) else { continue };
        let own = state
            .view
            .hosts
            .get(&host.id)
            .and_then(|own| own.records.members.get(&(entry.network, id.clone())));
        let Some(record) = own.filter(|record| record.state == MemberState::Ready) else {
            continue;
        };
        let is_silent =
            host.kernel.with_sockets(&entry.netns, |sockets| sockets.listeners.is_empty()).unwrap_or(false);
        let must_wait = is_silent
            && since <= member.requested_at
            && entry.discovery.stable
            && !record.discovery.drained
            && !record.discovery.unhealthy
            && member.requested_at.elapsed() < PATIENCE;
        ensure!(record.discovery.starting || !must_wait, "{id} is not starting, but does not listen");
        ensure!(
            !record.discovery.starting || since.max(member.attached_at + PATIENCE).elapsed() < LATE,
            "{id} is still starting"
        );
    }
    Ok(())
}

/// Whether the news that a member has started is on its way. Starts end by themselves, also in a quiet region.
pub fn disagree_on_a_start(cluster: &Cluster) -> bool {
    let starting = cluster.agents().map(|(.., state)| {
        Vec::from_iter(
            state.view.members().filter(|(.., of)| of.discovery.starting).map(|(_, _, _, id, _)| id.clone()),
        )
    });
    BTreeSet::from_iter(starting).len() > 1
}

fn is_connected(cluster: &Cluster, client: &ExpectedMember) -> bool {
    let kernel = &cluster.hosts[client.host].kernel;
    kernel.with_sockets(&client.entry.netns, |sockets| !sockets.peers.is_empty()).unwrap_or(false)
}

/// A connection stays open for as long as its server has the address, and the server's host has not expired.
pub fn check_open_connections(cluster: &mut Cluster) -> anyhow::Result<()> {
    let mut connections = std::mem::take(&mut cluster.servers.connections);
    connections.retain(|client, _| cluster.model.members.contains_key(client));
    let mut ended = Vec::new();
    for (id, (server, address)) in &connections {
        let (client, Some(server)) = (&cluster.model.members[id], cluster.model.members.get(server)) else {
            continue;
        };
        let Some(state) = cluster.hosts[client.host].agent_state() else { continue };
        let is_known = state
            .view
            .hosts
            .get(&cluster.hosts[server.host].id)
            .is_some_and(|of| of.liveness != Liveness::Expired);
        let has_clone = cluster.hosts.iter().any(|host| host.may_impersonate(&cluster.hosts[server.host].id));
        if !is_known || has_clone || server.leaving || server.entry.address != *address {
            ended.push(id.clone());
            continue;
        }
        ensure!(is_connected(cluster, client), "the connection of {id} to {address} was aborted");
    }
    connections
        .retain(|client, _| !ended.contains(client) && is_connected(cluster, &cluster.model.members[client]));
    cluster.servers.connections = connections;
    Ok(())
}

/// Whether an agent is so new that it spares connections to addresses that it has not witnessed.
fn is_on_probation(cluster: &Cluster, host: usize) -> bool {
    let probation = cluster.timings.claim_retention + LATE;
    matches!(cluster.hosts[host].state, HostState::Running(since) if since.elapsed() < probation)
}

/// In a quiet region, no connection is left to an address that nobody has.
pub fn check_hanging_connections(cluster: &Cluster) -> anyhow::Result<()> {
    for (id, (_, address)) in &cluster.servers.connections {
        let Some(client) = cluster.model.members.get(id) else { continue };
        let Some(state) = cluster.hosts[client.host].agent_state() else { continue };
        let listed =
            state.view.hosts.values().flat_map(|host| &host.records.members).map(|(key, of)| (key.0, of));
        let mut records =
            listed.chain(state.view.retained_claims().map(|claim| (*claim.network, claim.record)));
        let is_held = records.any(|(network, of)| {
            (network, of.address) == (client.entry.network, *address) && of.state != MemberState::Released
        });
        let is_sure = state.view.complete && !state.view.isolated && !is_on_probation(cluster, client.host);
        ensure!(
            is_held || !is_sure || !is_connected(cluster, client),
            "{id} is still connected to {address}"
        );
    }
    Ok(())
}
