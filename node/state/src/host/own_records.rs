//! The records that this host publishes, derived from its journal. Pure.

use std::sync::Arc;

use gossip::id::NetworkId;
use gossip::record::{HostRecord, Keeper, NetworkRecord, Record, Services};
use gossip::view::{Host, HostRecords, RecordSource, TunnelState};
use gossip::{Liveness, SharedMap, View};

use super::HostState;
use super::allocation::ChangedNetworks;
use super::model::Journal;

/// This host's records, with what they were last derived from.
#[derive(Default)]
pub(super) struct OwnRecords {
    pub(super) journal: Arc<Journal>,
    /// All of them, even if the host's record has no room for some.
    stopped_services: Services,
    gossiped: Arc<View>,
    /// That view with this host's current records in place of those that it has published.
    pub(super) merged: Arc<View>,
}

/// Follows the journal and gossip. Returns the networks in which the journal has changed.
pub(super) fn update(local: &mut HostState) -> ChangedNetworks {
    let old_journal = std::mem::replace(&mut local.own.journal, local.journal.clone());
    let old_gossiped = std::mem::replace(&mut local.own.gossiped, local.gossiped.clone());
    let last = local.own_records();
    let mut members = last.map_or_else(SharedMap::new, |last| last.members.clone());
    let mut networks = last.map_or_else(SharedMap::new, |last| last.networks.clone());

    let mut changed = ChangedNetworks::default();
    for network in local.journal.networks_changed_since(&old_journal) {
        changed.add_network(network);
    }
    for change in local.journal.changes_since(&old_journal) {
        for member in change.values() {
            let network = member.entry.network;
            changed.add_addresses(network, [member.entry.address]);

            let current = change.new.filter(|new| new.entry.network == network);
            let record = current.filter(|_| local.here.limit.allows(network)).map(|new| new.record());
            members.set((network, change.key.clone()), record);
        }
    }
    for network in changed.listed() {
        networks.set(network, network_record(local, network));
    }
    update_stopped_services(local, &old_journal, &changed);

    let published = local.own_host().map(|own| &own.records);
    let mut host = host_record(local);
    // The region's clock is published only together with other changes.
    host.counter = published.map_or(host.counter, |published| published.host.counter);
    let seal = published.and_then(|published| published.seal.clone());
    let records = HostRecords { host, networks, members, seal, limit: local.here.limit.clone() };

    // Readers of an unchanged view have nothing to do.
    let is_same = local.own_records().is_some_and(|last| **last == records);
    if !is_same || !Arc::ptr_eq(&old_gossiped, &local.gossiped) {
        local.own.merged = Arc::new(view_with(local, records));
    }
    changed
}

fn update_stopped_services(local: &mut HostState, old_journal: &Journal, changed: &ChangedNetworks) {
    let journal = &local.journal;
    let inventories = &journal.host.inventories;
    if !Arc::ptr_eq(&journal.host, &old_journal.host) && *inventories != old_journal.host.inventories {
        local.own.stopped_services = inventories.stopped_services(journal);
        return;
    }

    for network in changed.listed() {
        inventories.update_stopped_services(&mut local.own.stopped_services, journal, network);
    }
}

fn view_with(local: &HostState, records: HostRecords) -> View {
    let published = local.own_host();
    let own = Host {
        generation: published.map_or(0, |host| host.generation),
        version: published.map_or(0, |host| host.version),
        address: published.map_or(local.settings.advertise, |host| host.address),
        liveness: Liveness::Alive,
        down_since: None,
        tunnel: TunnelState::Unknown,
        line: None,
        source: RecordSource::Gossip,
        records: Arc::new(records),
    };

    let mut view = View::clone(&local.gossiped);
    view.hosts.insert(local.here.host.clone(), own);
    view
}

/// This host's record about itself.
pub(super) fn host_record(local: &HostState) -> HostRecord {
    let journal = &local.journal;
    let relay = &local.settings.relay;
    HostRecord {
        counter: local.resources.ledger.counter_max,
        draining: journal.host.draining,
        ephemeral: local.settings.is_ephemeral,
        issues: local.facts.issues,
        links: local.here.links.is_on.then(|| relay.with_learned(&journal.host.paths.reached_at)),
        removed_networks: local.run.removed_networks(&journal.host).collect(),
        removed_hosts: journal.host.removed_hosts.clone(),
        removals: Some(local.run.removal_changes),
        rules: journal.region.rules.digest(),
        ..HostRecord::new(local.here.host.clone(), local.settings.vtep, local.here.underlay_mtu)
    }
    .if_fitting(|record| record.tcp_port = relay.tcp_port)
    .if_fitting(|record| record.relay_name = journal.host.paths.name.clone().filter(|_| relay.enabled))
    .if_fitting(|record| record.engine_down = local.is_engine_down)
    .with_version(env!("CARGO_PKG_VERSION"))
    .with_reserved(&local.reserved)
    .with_stopped_services(&local.own.stopped_services)
    .within(&local.here.limit)
}

pub(super) fn journal_records(local: &HostState) -> Vec<Record> {
    let mut records = Vec::new();
    let networks = local.journal.networks();
    for network in networks.iter().copied() {
        records.extend(network_record(local, network).map(|record| Record::Network(network, record)));
    }
    for network in networks.into_iter().filter(|network| local.here.limit.allows(*network)) {
        for member in local.journal.in_network(network) {
            records.push(Record::Member(network, member.entry.member.clone(), member.record()));
        }
    }
    records
}

fn network_record(local: &HostState, network: NetworkId) -> Option<NetworkRecord> {
    let stored = local.journal.network_record(network)?;
    let record = NetworkRecord { keeper: keeper(local, network), ..stored.clone() };
    match Record::Network(network, record).within(&local.here.limit) {
        Some(Record::Network(_, record)) => Some(record),
        _ => None,
    }
}

/// Why this host publishes a network even without members, if it does.
fn keeper(local: &HostState, network: NetworkId) -> Option<Keeper> {
    local.journal.created_networks().get(&network)?;
    let own = local.here.host.node_id();
    Some(if local.journal.has_created(network) { Keeper::Creator(own) } else { Keeper::Heir(own) })
}
