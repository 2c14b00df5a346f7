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

impl HostState {
    /// This host's records as of the last update, including the changes that are not published yet.
    pub fn own_records(&self) -> Option<&Arc<HostRecords>> {
        self.own.merged.hosts.get(&self.here.host).map(|host| &host.records)
    }

    /// Follows the journal and gossip. Returns the networks in which the journal has changed.
    pub(super) fn update_own_records(&mut self) -> ChangedNetworks {
        let old_journal = std::mem::replace(&mut self.own.journal, self.journal.clone());
        let old_gossiped = std::mem::replace(&mut self.own.gossiped, self.gossiped.clone());
        let mut records = self.next_records();

        let mut changed = ChangedNetworks::default();
        for network in self.journal.networks_changed_since(&old_journal) {
            changed.add_network(network);
        }
        for change in self.journal.changes_since(&old_journal) {
            for member in change.values() {
                let network = member.entry.network;
                changed.add_addresses(network, [member.entry.address]);

                let current = change.new.filter(|new| new.entry.network == network);
                let record = current.filter(|_| self.here.limit.allows(network)).map(|new| new.record());
                records.members.set((network, change.key.clone()), record);
            }
        }
        for network in changed.listed() {
            records.networks.set(network, self.network_record(network));
        }

        // Readers of an unchanged view have nothing to do.
        let is_same = self.own_records().is_some_and(|last| **last == records);
        if !is_same || !Arc::ptr_eq(&old_gossiped, &self.gossiped) {
            self.own.merged = Arc::new(self.view_with(records));
        }
        changed
    }

    /// The last records of members and networks, with the current record of the host.
    fn next_records(&self) -> HostRecords {
        let last = self.own_records();
        let published = self.own_host().map(|own| &own.records);

        // The region's clock is published only together with other changes.
        let mut host = self.host_record();
        host.counter = published.map_or(host.counter, |published| published.host.counter);

        HostRecords {
            host,
            networks: last.map(|last| last.networks.clone()).unwrap_or_default(),
            members: last.map(|last| last.members.clone()).unwrap_or_default(),
            seal: published.and_then(|published| published.seal.clone()),
            limit: self.here.limit.clone(),
        }
    }

    fn view_with(&self, records: HostRecords) -> View {
        let published = self.own_host();
        let own = Host {
            generation: published.map_or(0, |host| host.generation),
            version: published.map_or(0, |host| host.version),
            address: published.map_or(self.settings.advertise, |host| host.address),
            liveness: Liveness::Alive,
            down_since: None,
            tunnel: TunnelState::Unknown,
            source: RecordSource::Gossip,
            records: Arc::new(records),
        };

        let mut view = View::clone(&self.gossiped);
        view.hosts.insert(self.here.host.clone(), own);
        view
    }

    /// This host's record about itself.
    pub fn host_record(&self) -> HostRecord {
        let (journal, relay) = (&self.journal, &self.settings.relay);
        HostRecord {
            counter: self.resources.ledger.counter_max,
            draining: journal.host.draining,
            ephemeral: self.settings.is_ephemeral,
            issues: self.facts.issues,
            links: self.here.links.is_on.then(|| relay.with_learned(&journal.host.paths.reached_at)),
            removed_networks: self.run.removed_networks(&journal.host).collect(),
            removed_hosts: journal.host.removed_hosts.clone(),
            removals: Some(self.run.removal_changes),
            rules: journal.region.rules.digest(),
            ..HostRecord::new(self.here.host.clone(), self.settings.vtep, self.here.underlay_mtu)
        }
        .if_fitting(|record| record.tcp_port = relay.tcp_port)
        .if_fitting(|record| record.relay_name = journal.host.paths.name.clone().filter(|_| relay.enabled))
        .if_fitting(|record| record.engine_down = self.is_engine_down)
        .with_version(env!("CARGO_PKG_VERSION"))
        .with_reserved(&self.reserved)
        .with_stopped_services(&journal.host.inventories.stopped_services(journal.live()))
        .within(&self.here.limit)
    }

    /// This host's records of its networks and members, from the whole journal. Networks come before their members.
    pub fn journal_records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        let networks = self.journal.networks();
        for network in networks.iter().copied() {
            records.extend(self.network_record(network).map(|record| Record::Network(network, record)));
        }
        for network in networks.into_iter().filter(|network| self.here.limit.allows(*network)) {
            for member in self.journal.in_network(network) {
                records.push(Record::Member(network, member.entry.member.clone(), member.record()));
            }
        }
        records
    }

    fn network_record(&self, network: NetworkId) -> Option<NetworkRecord> {
        let stored = self.journal.network_record(network)?;
        let record = NetworkRecord { keeper: self.keeper(network), ..stored.clone() };
        match Record::Network(network, record).within(&self.here.limit) {
            Some(Record::Network(_, record)) => Some(record),
            _ => None,
        }
    }

    /// Why this host publishes a network even without members, if it does.
    fn keeper(&self, network: NetworkId) -> Option<Keeper> {
        self.journal.created_networks().get(&network)?;
        let own = self.here.host.node_id();
        Some(if self.journal.has_created(network) { Keeper::Creator(own) } else { Keeper::Heir(own) })
    }
}
