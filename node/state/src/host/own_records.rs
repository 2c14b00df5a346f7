//! The records that this host publishes, derived from its journal. Pure.

use std::sync::Arc;

use gossip::id::NetworkId;
use gossip::record::{HostRecord, Keeper, NetworkRecord, Record};
use gossip::view::{Host, HostRecords, RecordSource, TunnelState};
use gossip::{Liveness, View};

use super::HostState;
use super::allocation::ChangedNetworks;
use super::model::Journal;

/// This host's records, with what they were last derived from.
#[derive(Default)]
pub(super) struct OwnRecords {
    pub(super) journal: Arc<Journal>,
    gossiped: Arc<View>,
    /// That view with this host's current records in place of those that it has published.
    pub(super) merged: Arc<View>,
}

/// Follows the journal and gossip. Returns the networks in which the journal has changed.
pub(super) fn update(local: &mut HostState) -> ChangedNetworks {
    let old_journal = std::mem::replace(&mut local.own.journal, local.journal.clone());
    let old_gossiped = std::mem::replace(&mut local.own.gossiped, local.gossiped.clone());
    let mut records = next_records(local);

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
            records.members.set((network, change.key.clone()), record);
        }
    }
    for network in changed.listed() {
        records.networks.set(network, network_record(local, network));
    }

    // Readers of an unchanged view have nothing to do.
    let is_same = local.own_records().is_some_and(|last| **last == records);
    if !is_same || !Arc::ptr_eq(&old_gossiped, &local.gossiped) {
        local.own.merged = Arc::new(view_with(local, records));
    }
    changed
}

/// The last records of members and networks, with the current record of the host.
fn next_records(local: &HostState) -> HostRecords {
    let last = local.own_records();
    let published = local.own_host().map(|own| &own.records);

    // The region's clock is published only together with other changes.
    let mut host = host_record(local);
    host.counter = published.map_or(host.counter, |published| published.host.counter);

    HostRecords {
        host,
        networks: last.map(|last| last.networks.clone()).unwrap_or_default(),
        members: last.map(|last| last.members.clone()).unwrap_or_default(),
        seal: published.and_then(|published| published.seal.clone()),
        limit: local.here.limit.clone(),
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
        source: RecordSource::Gossip,
        records: Arc::new(records),
    };

    let mut view = View::clone(&local.gossiped);
    view.hosts.insert(local.here.host.clone(), own);
    view
}

/// This host's record about itlocal.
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
    .with_stopped_services(&journal.host.inventories.stopped_services(journal.live()))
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
