//! What a limited host may publish. Every agent applies this to the records of the others after their seal has been checked,
//! and an honest host to its own. Pure.

use super::record::{COUNTER_LAST, HostRecord, NetworkRecord, Record};
use super::view::HostRecords;
use crate::trust::limit::Limit;

impl Record {
    /// The part of the record that a host with this limit may publish.
    pub fn within(self, limit: &Limit) -> Option<Record> {
        match self {
            Record::Host(record) => Some(Record::Host(record.within(limit))),
            Record::Network(id, record) if limit.is_set() => {
                limit.allows(id).then(|| Record::Network(id, yielding(record)))
            }
            Record::Network(network, _) | Record::Member(network, ..) => {
                limit.allows(network).then_some(self)
            }
        }
    }
}

impl HostRecord {
    /// The part of the record that a host with this limit may publish. A field has its default unless it is listed here.
    #[must_use]
    pub fn within(self, limit: &Limit) -> HostRecord {
        if !limit.is_set() {
            return self;
        }
        let own = self.name.node_id();
        HostRecord {
            counter: self.counter,
            format_max: self.format_max,
            version: self.version,
            restart_window_s: self.restart_window_s,
            draining: self.draining,
            engine_down: self.engine_down,
            ephemeral: self.ephemeral,
            links: self.links,
            // A host leaves by removing itself.
            removed_hosts: self.removed_hosts.into_iter().filter(|(host, _)| *host == own).collect(),
            removed_networks: self.removed_networks.into_iter().filter(|id| limit.allows(*id)).collect(),
            stopped_services: self.stopped_services.iter().filter(|(id, ..)| limit.allows(*id)).collect(),
            unknown: self.unknown,
            ..HostRecord::new(self.name, (self.vtep, self.port).into(), self.mtu)
        }
    }
}

impl HostRecords {
    /// Removes what exceeds the host's limit. Returns whether anything did.
    pub fn confine(&mut self) -> bool {
        if !self.limit.is_set() {
            return false;
        }
        let (before, limit) = ((self.host.clone(), self.networks.clone(), self.members.len()), &self.limit);
        self.host = self.host.clone().within(limit);
        self.members.retain(|(network, _), _| limit.allows(*network));
        self.networks.retain(|network, _| limit.allows(*network));
        for (network, record) in &self.networks.clone() {
            self.networks.set(*network, Some(yielding(record.clone())));
        }
        (&before.0, &before.1, before.2) != (&self.host, &self.networks, self.members.len())
    }
}

/// A limited host's claim to a VNI and a subnet loses every conflict, or it could take those of another network.
fn yielding(record: NetworkRecord) -> NetworkRecord {
    NetworkRecord { counter: COUNTER_LAST, ..record }
}
