//! A network that somebody has created or configured stays until somebody removes it. When its creator is gone or lacks a
//! new setting, another host inherits the network, and hands it back once the creator has caught up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{HostId, NetworkId};
use gossip::record::{MemberState, NetworkRecord};
use gossip::trust::key::VerifyingKey;
use gossip::view::RecordSource;
use gossip::view::{Host, HostRecords};
use gossip::{Liveness, View};
use node_agent::{Handle, TICK, interval};
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::allocation::networks::Networks;
use tokio::time::Instant;

use super::capacity::can_inherit;
use super::usage::check_unused_here;

/// How long each host waits for the one before it, which may not know the network.
const TURN: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Succession {
    /// The view of the last update.
    view: Arc<View>,
    orphans: BTreeMap<NetworkId, OrphanedNetwork>,
}

/// A network whose keeper is gone.
struct OrphanedNetwork {
    record: NetworkRecord,
    former_keeper: HostId,
    since: Instant,
}

impl OrphanedNetwork {
    /// When these hosts have had their turns. A new machine with the keeper's name has never seen the network, and gets none.
    fn turn_after(&self, earlier: &[HostId]) -> Instant {
        let turns = earlier.iter().filter(|host| **host != self.former_keeper).count();
        self.since + TURN * turns as u32
    }
}

pub(super) async fn keep_networks(handle: Handle) -> Result<(), Error> {
    let mut succession = Succession::default();
    let mut tick = interval(TICK);
    let mut states = handle.state.clone();
    let mut hosts = 0;
    loop {
        // Until a network has its heir, an attach would create it again without its settings.
        tokio::select! {
            biased;
            _ = tick.tick() => {}
            _ = states.wait_for(|state| state.gossiped.remaining_hosts().count() < hosts) => {}
        }

        hosts = states.borrow().gossiped.remaining_hosts().count();
        succession = handle.change(move |local| succession.updated(local)).await?;
    }
}

impl Succession {
    fn updated(mut self, local: &mut HostState) -> Succession {
        if !local.here.limit.is_set() {
            self.find_orphans(local.gossiped().clone(), local.now);
        }
        if local.is_joined() {
            // A withdrawn guest or forward on an old disk would bring its removed network back.
            if local.run().has_compared_access {
                apply_removals(local);
            }
            self.adopt_orphans(local);
            hand_back(local);
        }
        self
    }

    /// Notes the networks of hosts that were removed, revoked, forgotten or replaced, or that have lost their state.
    fn find_orphans(&mut self, view: Arc<View>, now: Instant) {
        for change in view.host_changes_since(&self.view) {
            let is_replaced =
                change.old.zip(change.new).is_some_and(|(old, new)| may_have_lost_state(old, new));
            let last_view = match change.new {
                Some(_) if view.removed_hosts.contains_key(change.host) => &view,
                Some(_) if !is_replaced => continue,
                _ => &self.view,
            };

            let host = &last_view.hosts[change.host];
            // A host that was down has to fetch the removals first.
            let since = if is_replaced && host.source == RecordSource::Disk { now + TURN } else { now };
            let records: &HostRecords = last_view.removed_hosts.get(change.host).unwrap_or(&host.records);
            for network in
                host.records.networks.keys().filter(|network| !host.is_limited() && records.keeps(**network))
            {
                let is_still_kept = is_replaced
                    && change
                        .new
                        .is_some_and(|new| keeps_latest(new, *network, &host.records.networks[network]));
                if !is_still_kept && let Some(record) = Networks::settings(last_view, *network) {
                    let former_keeper = change.host.clone();
                    self.orphans.insert(*network, OrphanedNetwork { record, former_keeper, since });
                }
            }
        }
        self.view = view;
    }

    fn adopt_orphans(&mut self, local: &mut HostState) {
        self.orphans.retain(|network, orphan| {
            let is_removed =
                local.journal.region.removals.networks.get(network) == Some(orphan.record.counter);
            let mut keepers = local.view().hosts_up().filter(|(_, host)| !host.is_limited());
            !is_removed && !keepers.any(|(_, host)| keeps_latest(host, *network, &orphan.record))
        });
        if self.orphans.is_empty() {
            return;
        }

        let earlier = earlier_heirs(local);
        let now = local.now;
        // An orphan stays on the list until it has a keeper, because this host may have room only later.
        for (network, orphan) in self.orphans.iter().filter(|(_, orphan)| now >= orphan.turn_after(&earlier))
        {
            inherit(local, *network, orphan.record.clone());
        }
    }
}

/// Whether a network that the `new` records lack is lost, unless a removal says otherwise. Older agents list no removals.
fn may_have_lost_state(old: &Host, new: &Host) -> bool {
    let lists_removals = old.records.host.removals.is_some();
    old.generation != new.generation && (lists_removals || key(old) != key(new))
}

/// Whether a host keeps a network with the settings of `known`, or has created it again since. An old disk has neither.
fn keeps_latest(host: &Host, network: NetworkId, known: &NetworkRecord) -> bool {
    let kept = host.records.networks.get(&network).filter(|_| host.records.keeps(network));
    kept.is_some_and(|kept| kept.has_settings_of(known) || kept.counter > known.counter)
}

fn key(host: &Host) -> Option<VerifyingKey> {
    host.records.seal.as_ref()?.key()
}

/// Whether a host that is up keeps a network.
pub(super) fn has_live_keeper(view: &View, network: NetworkId) -> bool {
    view.hosts_up().any(|(_, host)| !host.is_limited() && host.records.keeps(network))
}

/// Whether any host keeps a network.
pub(super) fn has_keeper(view: &View, network: NetworkId) -> bool {
    view.hosts.values().any(|host| !host.is_limited() && host.records.keeps(network))
}

/// Keeps a network that has settings and no keeper. They would end with its last member.
pub(super) fn keep_settings(local: &mut HostState, network: NetworkId, record: NetworkRecord) {
    if record.settings_counter() > 0 && !has_keeper(local.view(), network) {
        inherit(local, network, NetworkRecord { created: record.created.or(Some(false)), ..record });
    }
}

/// The hosts that inherit before this one. They go by name, and ephemeral ones last.
fn earlier_heirs(local: &HostState) -> Vec<HostId> {
    let able = local
        .live_hosts()
        .filter(|(_, host)| host.liveness == Liveness::Alive && host.records.host.removals.is_some());
    let before = able.filter(|(id, host)| {
        (host.records.host.ephemeral, *id) < (local.settings.is_ephemeral, &local.here.host)
    });
    before.map(|(id, _)| id.clone()).collect()
}

/// Starts keeping a network, if this host has room for it.
pub(super) fn inherit(local: &mut HostState, network: NetworkId, record: NetworkRecord) {
    let kept = local.journal.created_networks();
    if kept.contains_key(&network) || !can_inherit(&local.journal) || local.here.limit.is_set() {
        return;
    }

    tracing::info!(%network, name = ?record.name, "keeping a network that this host has not created");
    local.networks_mut().create(network, record);
    local.networks_mut().set_inherited(network, true);
}

/// Leaves each inherited network to its creator, or to an heir with a lower name, once that host has its latest settings.
fn hand_back(local: &mut HostState) {
    for network in local.journal.host.inherited.clone() {
        let latest = local.journal.created_networks().get(&network);
        let mut others =
            local.live_hosts().filter(|(_, host)| host.liveness == Liveness::Alive && !host.is_limited());
        let has_better_keeper = others.any(|(id, host)| {
            let is_better =
                host.records.has_created(network) || (*id < local.here.host && host.records.keeps(network));
            is_better && latest.is_none_or(|latest| host.records.networks[&network].has_settings_of(latest))
        });
        drop(others);

        if has_better_keeper && local.gossiped().is_conclusive() {
            tracing::debug!(%network, "another host keeps the network again");
            local.networks_mut().stop_keeping(network);
        }
    }
}

/// Drops the networks that were removed while this host kept them, and ends the removal of those that it uses again.
fn apply_removals(local: &mut HostState) {
    let journal = local.journal.clone();
    for network in journal.networks() {
        let Some(removed) = journal.region.removals.networks.get(&network) else { continue };
        let kept = journal.created_networks().get(&network);
        let mut members = journal.in_network(network).map(|member| &member.entry);
        let is_used =
            members.any(|entry| entry.state != MemberState::Released || entry.claim.counter != removed);

        let is_needed = journal.has_created(network) && check_unused_here(local, &network.into()).is_err();

        if is_used || is_needed || kept.is_some_and(|record| record.counter != removed) {
            local.announce_removals().networks.undo(network);
            // The removal has crossed an attach, and its keepers may have let go.
            if let Some(record) =
                local.resources().ledger.networks.get(network).filter(|record| record.counter == removed)
            {
                keep_settings(local, network, record);
            }
        } else if kept.is_some() {
            tracing::info!(%network, "another host has removed a network that this one kept");
            local.networks_mut().follow_removal(network);
        }
    }
}

#[cfg(test)]
mod tests {
    use gossip::testing::MemoryNetwork;
    use node_agent::store::MemoryStore;
    use node_state::host::projection::fixtures::{entry, pn};
    use tokio::time::sleep;

    use super::*;
    use crate::assembly::fixtures::{address, agent, kernel};
    use crate::networks::NetworkChange;

    #[test]
    fn an_heir_does_not_wait_for_the_replacement_of_the_keeper() {
        let earlier: [HostId; 2] = ["host-a", "host-b"].map(|name| name.parse().unwrap());
        let record = entry(1, MemberState::Ready).claim;
        let orphan = OrphanedNetwork { record, former_keeper: earlier[0].clone(), since: Instant::now() };

        assert_eq!(orphan.turn_after(&earlier[..1]), orphan.since);
        assert_eq!(orphan.turn_after(&earlier), orphan.since + TURN);
    }

    #[tokio::test(start_paused = true)]
    async fn an_heir_keeps_its_setting_although_the_creator_has_a_later_one() {
        let wires = MemoryNetwork::new();
        let creator = agent(&wires, 1, &kernel(1), MemoryStore::default(), gossip::unix_ns).await;
        let heir = agent(&wires, 2, &kernel(2), MemoryStore::default(), gossip::unix_ns).await;
        creator.networks.create(pn().into(), None, false, NetworkChange::default()).await.unwrap();
        sleep(TICK * 10).await;

        wires.cut(address(2), address(1));
        heir.networks
            .update(pn().into(), NetworkChange { internal: Some(true), ..NetworkChange::default() })
            .await
            .unwrap();
        creator
            .networks
            .update(pn().into(), NetworkChange { requests: Some(true), ..NetworkChange::default() })
            .await
            .unwrap();
        sleep(TICK * 2).await;
        wires.heal();
        sleep(TICK * 20).await;

        let record = creator.handle.snapshot().networks.get(pn()).unwrap();
        assert!(record.is_internal() && record.observes_requests(), "{record:?}");
        assert!(heir.handle.snapshot().journal.created_networks().is_empty());
    }

    /// In a gap, an attach would create the network again, without its settings.
    #[tokio::test(start_paused = true)]
    async fn an_heir_does_not_wait_for_the_next_tick() {
        for phase in 0..4 {
            let wires = MemoryNetwork::new();
            let creator = agent(&wires, 1, &kernel(1), MemoryStore::default(), gossip::unix_ns).await;
            let heir = agent(&wires, 2, &kernel(2), MemoryStore::default(), gossip::unix_ns).await;
            let closed = NetworkChange { forward: Some(false), ..NetworkChange::default() };
            creator.networks.create(pn().into(), None, false, closed).await.unwrap();
            sleep(TICK * 10).await;

            let lost = creator.handle.host.clone();
            drop(creator);
            sleep(TICK * 30 + TICK * phase / 4).await;
            heir.region.remove_host(lost, true).await.unwrap();
            sleep(TICK / 5).await;

            let journal = heir.handle.snapshot().journal;
            let forwards = journal.created_networks().get(&pn()).map(NetworkRecord::forwards);
            assert_eq!(forwards, Some(false), "phase {phase}");
        }
    }
}
