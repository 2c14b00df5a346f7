//! Removing a dead host from the region: releases its members' resources without waiting for the host to expire.
//! Pure.

use gossip::Identity;
use gossip::id::HostId;
use gossip::liveness::Liveness;
use gossip::record::REMOVED_HOSTS_MAX;
use gossip::view::{Host, RecordSource};
use node_state::error::Error;
use node_state::host::{EventKind, HostState};

use crate::certificates::HostNames;

/// Removes a dead host from the region. Hosts that are unreachable now fetch the removal later.
///
/// # Errors
/// The host is unknown, or may be alive.
pub(super) fn remove_host(
    local: &mut HostState,
    identity: &Identity,
    host: &HostId,
    force: bool,
) -> Result<(), Error> {
    if local.here.limit.is_set() {
        return Err(Error::permission_denied("a limited host cannot remove hosts")
            .hint("run the command on a host without a limit"));
    }
    if let Some(reason) = local.not_joined() {
        return Err(Error::unavailable(reason));
    }
    let view = local.gossiped().clone();
    if view.removed_hosts.contains_key(host) {
        return Ok(());
    }
    let Some(known) = view.hosts.get(host) else {
        return remove_forgotten(local, identity, host);
    };
    let conflict = |message: String, hint: &str| Err(Error::conflict(message).hint(hint));
    if view.isolated && !force {
        let message = format!("no other host is responding, so it is unknown whether {host} is dead");
        return conflict(
            message,
            "run the command on a host that can reach the others; if this is the last host, add --force",
        );
    }
    match known.liveness {
        Liveness::Dead | Liveness::Expired => {}
        Liveness::Restarting => {
            let message =
                format!("the agent on {host} stopped recently; its containers may still be running");
            return conflict(message, "start its agent again, or try again in two minutes");
        }
        Liveness::Alive | Liveness::Suspect => {
            return conflict(
                format!("host {host} is alive"),
                "detach its members, or stop the host first; `warren region revoke` expels a host that you do not trust",
            );
        }
    }

    let members = known.records.members.len();
    tracing::warn!(%host, members, "removing a dead host");
    local.announce_removals().hosts.add(host.clone(), known.generation);

    // The record is faster than the list of removals, and older agents know only the record. One place stays free for
    // this host's own departure.
    let published = local.removed_hosts_mut();
    while published.len() + 1 >= REMOVED_HOSTS_MAX {
        published.pop_first();
    }
    published.insert(host.node_id(), known.generation);
    local.events.add(EventKind::HostRemoved, format!("host {host} removed; members released: {members}"));
    Ok(())
}

/// Removes a host that has left the view, as it does after a day of silence.
fn remove_forgotten(local: &mut HostState, identity: &Identity, host: &HostId) -> Result<(), Error> {
    let absent = local.journal.region.absent.get(host).cloned();
    let is_issuer = HostNames { local, identity }.issuer_key(host).is_some()
        || absent.as_ref().is_some_and(|absent| absent.issues);
    let frees_name = local.journal.host.invitations.owners().contains_key(host) && !is_issuer;
    if absent.is_none() && !frees_name {
        return Err(Error::not_found(format!("the region has no host {host}"))
            .hint("`warren hosts` lists the region's hosts"));
    }

    if let Some(absent) = absent {
        local.announce_removals().hosts.add(host.clone(), absent.generation);
        local.events.add(EventKind::HostRemoved, format!("absent host {host} removed"));
    }
    if frees_name {
        local.invitations_mut().free_name(host.clone());
    }
    Ok(())
}

/// Stops publishing removals of hosts that have returned or that are no longer in the view.
pub(super) fn expire_removed_hosts(local: &mut HostState, is_leaving: bool) {
    // Until then, a host may only be missing from the stored view.
    if !local.is_joined() {
        return;
    }
    let view = local.gossiped();
    let own = is_leaving.then(|| local.here.host.node_id());
    let is_needed = |node_id: &String, newest: u64| {
        if own.as_ref() == Some(node_id) {
            return true;
        }
        let known = view.hosts.iter().find(|(host, _)| host.node_id() == *node_id);
        // After a restart, the stored view may still show the host as up.
        let is_back = |host: &Host| host.liveness.is_up() && host.source != RecordSource::Disk;
        known.is_some_and(|(_, host)| !is_back(host) && host.generation <= newest)
    };
    let removals = local.journal.host.removed_hosts.iter();
    let expired = removals.filter(|(node_id, newest)| !is_needed(node_id, **newest));
    let expired: Vec<String> = expired.map(|(node_id, _)| node_id.clone()).collect();
    for node_id in &expired {
        local.removed_hosts_mut().remove(node_id);
    }
}
