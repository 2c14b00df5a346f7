//! Stores what the view will forget about other hosts, and tells gossip.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::HostId;
use gossip::view::RegionMemory;
use gossip::{Identity, Liveness, View};
use node_agent::{Handle, TICK, interval};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::model::AbsentHost;
use tokio::time::Instant;

use crate::certificates::clocks::accepted_time_s;

/// How many absent hosts are remembered, and for how long after their certificates have expired, in seconds.
const ABSENT_MAX: usize = 256;
const ABSENT_KEPT_S: i64 = 365 * 86_400;

#[derive(Default)]
struct HostHistory {
    /// The view of the last update.
    view: Arc<View>,
    /// Since when each removed host has been alive again.
    alive_since: BTreeMap<HostId, Instant>,
}

pub(super) async fn keep(handle: Handle, identity: Arc<Identity>) -> Result<(), Error> {
    let mut history = HostHistory::default();
    let mut told = None;
    let mut tick = interval(TICK);
    handle.state.clone().wait_for(|state| state.not_joined.is_none()).await.map_err(|_| Error::stopping())?;

    loop {
        tick.tick().await;
        let identity = identity.clone();
        history = handle.change(move |local| history.updated(local, &identity)).await?;

        let memory = handle.change(|local| for_gossip(local)).await?;
        if told.as_ref() != Some(&memory)
            && let Some(gossip) = handle.gossip()
        {
            gossip.remember(memory.clone()).await;
            told = Some(memory);
        }
    }
}

impl HostHistory {
    fn updated(mut self, local: &mut HostState, identity: &Identity) -> HostHistory {
        let view = local.gossiped().clone();
        self.note_removals(local, &view);
        self.undo_removals(local, &view);
        self.note_absent(local, &view);
        drop_absent(local, identity);
        HostHistory { view, ..self }
    }

    /// Adds the hosts that have expired. After a suspension, a host may leave the view without having expired in it.
    fn note_absent(&self, local: &mut HostState, view: &View) {
        for change in view.host_changes_since(&self.view) {
            let silent = match change.new {
                Some(new) => Some(new).filter(|new| new.liveness == Liveness::Expired),
                None => change.old.filter(|old| !old.liveness.is_up()),
            };
            let Some(host) = silent.filter(|host| !host.records.host.ephemeral).and_then(AbsentHost::of)
            else {
                continue;
            };
            if local.journal.region.absent.get(change.host) != Some(&host) {
                local.absent_hosts_mut().insert(change.host.clone(), host);
            }
        }
    }

    /// Adds the hosts that have left, or that an older agent has removed.
    fn note_removals(&self, local: &mut HostState, view: &View) {
        for id in view.removed_hosts.keys().filter(|id| !self.view.removed_hosts.contains_key(id)) {
            let Some(host) = view.hosts.get(id).filter(|host| !host.records.host.ephemeral) else { continue };
            let removed = &local.journal.region.removals.hosts;
            if removed.get(id) < Some(host.generation) && !removed.knows(id, host.generation) {
                local.removals_mut().hosts.add(id.clone(), host.generation);
            }
        }
    }

    /// Ends the removal of hosts that were only cut off. Their next outage would otherwise remove them again.
    fn undo_removals(&mut self, local: &mut HostState, view: &View) {
        let mut alive_since = BTreeMap::new();
        for (id, generation) in local.journal.region.removals.hosts.clone().iter() {
            if !view
                .hosts
                .get(id)
                .is_some_and(|host| host.liveness == Liveness::Alive && host.generation <= generation)
            {
                continue;
            }

            // A dead host looks alive for a while to an agent that has just started.
            let since = self.alive_since.get(id).copied().unwrap_or(local.now);
            if self.view.removed_hosts.contains_key(id)
                || local.now >= since + 2 * local.settings.timings.detection
            {
                tracing::debug!(host = %id, "a removed host is back");
                local.removals_mut().hosts.undo(id.clone());
            } else {
                alive_since.insert(id.clone(), since);
            }
        }
        self.alive_since = alive_since;
    }
}

/// Drops the absent hosts that are back, or will not come back.
fn drop_absent(local: &mut HostState, identity: &Identity) {
    let absent = local.journal.region.absent.clone();
    let mut latest_first = Vec::from_iter(absent.iter());
    latest_first.sort_by_key(|(_, host)| Reverse(host.expires));

    // Without an issuer, no certificate is renewed, so its age says nothing about its host.
    let lost_s = local.journal.host.issuer_contact.grace.as_ref().map(|period| period.since_s);
    let time_s = lost_s.or(accepted_time_s(local));

    for (position, (id, host)) in latest_first.into_iter().enumerate() {
        let is_back = local.gossiped().hosts.get(id).is_some_and(|host| host.liveness.is_up());
        let is_revoked = identity.trust.current().revoked().contains_key(&host.key);
        let is_removed = local.journal.region.removals.hosts.get(id) >= Some(host.generation);
        let is_old = time_s.is_some_and(|time_s| time_s > host.expires + ABSENT_KEPT_S);
        if !(is_back || is_revoked || is_removed || is_old || position >= ABSENT_MAX) {
            continue;
        }

        local.absent_hosts_mut().remove(id);
        if !is_back && (is_removed || is_old) {
            local.paths_mut().called.remove(id);
            // An issuer's name stays taken until its key is revoked.
            if !host.issues && local.journal.host.invitations.owner(id) == Some(&host.key) {
                local.invitations_mut().free_name(id.clone());
            }
        }
    }
}

fn for_gossip(local: &HostState) -> RegionMemory {
    let removals = &local.journal.region.removals;
    let forgotten =
        local.journal.region.absent.iter().filter(|(id, _)| !local.gossiped().hosts.contains_key(*id));
    RegionMemory {
        removed_hosts: removals.hosts.iter().map(|(host, generation)| (host.node_id(), generation)).collect(),
        removed_networks: removals.networks.iter().map(|(network, _)| *network).collect(),
        absent_hosts: forgotten.map(|(_, host)| host.address).collect(),
    }
}
