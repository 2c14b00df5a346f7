//! Stores what the view will forget about other hosts, and tells gossip.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::HostId;
use gossip::view::RegionMemory;
use gossip::{Liveness, View};
use tokio::time::Instant;

use crate::agent::{Handle, TICK, interval};
use crate::error::Error;
use crate::host::HostState;

#[derive(Default)]
struct HostHistory {
    /// The view of the last update.
    view: Arc<View>,
    /// Since when each removed host has been alive again.
    alive_since: BTreeMap<HostId, Instant>,
}

pub(super) async fn keep(handle: Handle) -> Result<(), Error> {
    let mut history = HostHistory::default();
    let mut told = RegionMemory::default();
    handle.state.clone().wait_for(|state| state.not_joined.is_none()).await.map_err(|_| Error::stopping())?;

    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        history = handle.change(move |local| history.updated(local)).await?;

        let memory = handle.change(|local| for_gossip(local)).await?;
        if memory != told
            && let Some(gossip) = handle.gossip()
        {
            gossip.remember(memory.clone()).await;
            told = memory;
        }
    }
}

impl HostHistory {
    fn updated(mut self, local: &mut HostState) -> HostHistory {
        let view = local.gossiped.clone();
        self.note_removals(local, &view);
        self.undo_removals(local, &view);
        HostHistory { view, ..self }
    }

    /// Adds the hosts that have left, or that an older agent has removed.
    fn note_removals(&self, local: &mut HostState, view: &View) {
        for id in view.removed_hosts.keys().filter(|id| !self.view.removed_hosts.contains_key(id)) {
            let Some(host) = view.hosts.get(id) else { continue };
            let removed = &local.journal.host.removals.hosts;
            if removed.get(id) < Some(host.generation) && !removed.knows(id, host.generation) {
                local.journal_mut().host.removals.hosts.add(id.clone(), host.generation);
            }
        }
    }

    /// Ends the removal of hosts that were only cut off. Their next outage would otherwise remove them again.
    fn undo_removals(&mut self, local: &mut HostState, view: &View) {
        let mut alive_since = BTreeMap::new();
        for (id, generation) in local.journal.host.removals.hosts.clone().iter() {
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
                local.journal_mut().host.removals.hosts.undo(id.clone());
            } else {
                alive_since.insert(id.clone(), since);
            }
        }
        self.alive_since = alive_since;
    }
}

fn for_gossip(local: &HostState) -> RegionMemory {
    let removals = &local.journal.host.removals;
    RegionMemory {
        removed_hosts: removals.hosts.iter().map(|(host, generation)| (host.node_id(), generation)).collect(),
        removed_networks: removals.networks.iter().map(|(network, _)| *network).collect(),
        absent_hosts: Vec::new(),
    }
}
