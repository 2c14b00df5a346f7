//! Checks that revoked hosts are removed from all views.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::Instant;

use crate::cluster::{Cluster, HostState};

/// How long an agent may take to repeat a write of its revocations that has failed.
const SAVE_RETRY: Duration = Duration::from_secs(6);
/// How long it may take to drop a host whose revocation it has.
const DROP_TIME: Duration = Duration::from_secs(1);

/// A host acts on each revocation that it has, even while it is cut off, and still has it after a restart.
pub fn check_saved(cluster: &mut Cluster) -> anyhow::Result<()> {
    let machines = 0..cluster.hosts.len();
    let revoked = Vec::from_iter(machines.clone().filter(|host| cluster.hosts[*host].revoked_at.is_some()));

    for number in machines {
        for &other in &revoked {
            check_kept(cluster, number, other)?;
            if can_save(cluster, number) && cluster.knows_revocation(number, other) {
                cluster.hosts[number].saved_revocations.entry(other).or_insert_with(Instant::now);
            }
        }
    }
    Ok(())
}

fn check_kept(cluster: &Cluster, number: usize, other: usize) -> anyhow::Result<()> {
    let host = &cluster.hosts[number];
    let revoked = &cluster.hosts[other].id;
    let Some(&saved_at) = host.saved_revocations.get(&other) else { return Ok(()) };
    let Some(state) = host.agent_state() else { return Ok(()) };
    ensure!(
        cluster.knows_revocation(number, other),
        "{} has forgotten that {revoked} is revoked",
        host.label()
    );

    let is_due = saved_at.max(host.resumed_at.unwrap_or(saved_at)).elapsed() > DROP_TIME;
    ensure!(
        !is_due || !state.view.hosts.contains_key(revoked),
        "{} lists {revoked}, although it has its revocation",
        host.label()
    );
    Ok(())
}

/// Whether all revocations that an agent has must be on its disk.
fn can_save(cluster: &Cluster, number: usize) -> bool {
    let host = &cluster.hosts[number];
    let HostState::Running(since) = host.state else { return false };
    !host.disk_is_full && host.disk_freed_at.is_none_or(|at| at.max(since).elapsed() > SAVE_RETRY)
}

/// No agent has a revoked host in its view once the revocation has had time to reach it.
pub fn check_revoked_hosts(cluster: &Cluster) -> anyhow::Result<()> {
    // Skip the check while any host is cut off, because the revocation may not have reached that host.
    let Some(connected) = cluster.conditions.connected_since() else { return Ok(()) };
    let bad_links = cluster.conditions.have_bad_links();
    // Most hosts receive the revocation within milliseconds. Each also syncs with another host every two intervals.
    let limit = if bad_links { 60 } else { 12 } * cluster.interval;
    for (_, host, state) in cluster.agents() {
        let Some(joined) = host.joined else { continue };
        for (number, revoked) in cluster.hosts.iter().enumerate() {
            let Some(revoked_at) = revoked.revoked_at else { continue };
            let Some(spreading) = spreading_since(cluster, number) else { continue };
            let is_due = revoked_at.max(connected).max(joined).max(spreading) + limit < Instant::now();
            let is_known = state.view.hosts.contains_key(&revoked.id);
            ensure!(
                !is_due || !is_known,
                "{} still lists {}, which was revoked",
                host.label(),
                revoked.label()
            );
        }
    }
    Ok(())
}

/// Since when a revocation can spread. None while it is unconfirmed and no running agent has it: its command has not
/// reported success then.
fn spreading_since(cluster: &Cluster, number: usize) -> Option<Instant> {
    let revoked = &cluster.hosts[number];
    if revoked.revoked_agent.is_none() || revoked.is_revocation_confirmed.load(Ordering::Relaxed) {
        return revoked.revoked_at;
    }
    let holders = cluster.agents().filter(|(observer, ..)| cluster.knows_revocation(*observer, number));
    holders.filter_map(|(_, host, _)| host.joined).min()
}

/// Once the Byzantine host is out of all views, it never returns to one.
pub fn check_expelled_host(cluster: &Cluster) -> anyhow::Result<()> {
    let Some(expelled) = cluster.byzantine_host.as_ref().filter(|host| host.is_expelled) else {
        return Ok(());
    };
    for (_, host, state) in cluster.agents() {
        ensure!(
            !state.view.hosts.contains_key(expelled.id()),
            "{} still lists {}",
            host.label(),
            expelled.id()
        );
    }
    Ok(())
}
