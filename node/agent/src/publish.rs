//! Publishes the changes of this host's records.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::record::{HostRecord, Key, Record};
use gossip::view::HostRecords;
use gossip::{Change, Gossip, MapChange, PublishErrors, SharedMap};
use node_state::host::HostState;

/// What this host has published in the region.
#[derive(Default)]
pub(super) struct Publisher {
    /// The records that gossip was given last.
    last: Option<Arc<HostRecords>>,
    /// This host's records that gossip refused, with the reasons.
    pub(super) unpublished: BTreeMap<Key, String>,
}

impl Publisher {
    /// Publishes the records that have changed. A record that gossip refuses does not hold up the others.
    pub(super) async fn publish(&mut self, gossip: &Gossip, local: &HostState) {
        let Some(records) = local.own_records() else { return };
        let last = self.last.replace(records.clone());
        let mut changes = changes(last.as_deref(), records);

        let last_host = last.as_ref().or(local.own_host().map(|own| &own.records)).map(|last| &last.host);
        if last_host.is_none_or(|last| without_counter(last) != without_counter(&records.host)) {
            changes.push(Change::Put(Record::Host(local.host_record())));
        }
        if changes.is_empty() {
            return;
        }

        for change in &changes {
            self.unpublished.remove(&change.key());
        }
        if let Err(PublishErrors(refused)) = gossip.publish(changes).await {
            for (key, error) in refused {
                tracing::error!("failed to publish {key}: {error}");
                self.unpublished.insert(key, error.to_string());
            }
        }
    }
}

/// Networks come before their members, and deletions last. So other hosts never see a member whose network has no record.
pub(crate) fn changes(last: Option<&HostRecords>, records: &HostRecords) -> Vec<Change> {
    let last_networks = last.map_or_else(SharedMap::new, |last| last.networks.clone());
    let last_members = last.map_or_else(SharedMap::new, |last| last.members.clone());

    let mut puts = Vec::new();
    let mut deletions = Vec::new();
    for MapChange { key: network, new, .. } in records.networks.changes_since(&last_networks) {
        match new {
            Some(record) => puts.push(Record::Network(*network, record.clone())),
            None => deletions.push(Key::Network(*network)),
        }
    }
    for MapChange { key: (network, member), new, .. } in records.members.changes_since(&last_members) {
        match new {
            Some(record) => puts.push(Record::Member(*network, member.clone(), record.clone())),
            None => deletions.push(Key::Member(*network, member.clone())),
        }
    }
    puts.into_iter().map(Change::Put).chain(deletions.into_iter().map(Change::Delete)).collect()
}

/// The region's clock alone is no reason to publish.
fn without_counter(host: &HostRecord) -> HostRecord {
    HostRecord { counter: 0, ..host.clone() }
}
