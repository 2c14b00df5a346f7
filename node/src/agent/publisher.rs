//! Publishes this host's records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::record::{HostRecord, Key, Record};
use gossip::{Change, Gossip, PublishErrors};

use crate::host::HostState;
use crate::host::model::Journal;

/// What this host has published in the region.
#[derive(Default)]
pub(super) struct Publisher {
    published: Option<Published>,
    /// This host's records that gossip refused, with the reasons.
    pub(super) unpublished: BTreeMap<Key, String>,
}

/// The records that this host last published.
struct Published {
    journal: Arc<Journal>,
    records: BTreeMap<Key, Record>,
    /// The host record, without its counter.
    host: HostRecord,
}

impl Publisher {
    /// Publishes the records that have changed. A record that gossip refuses does not hold up the others.
    pub(super) async fn publish(&mut self, gossip: &Gossip, local: &HostState) {
        let (journal, host) = (&local.journal, local.host_record());
        let none = BTreeMap::new();
        let without_counter = |host: &HostRecord| HostRecord { counter: 0, ..host.clone() };
        let new_host = without_counter(&host);
        let (old, old_host) = match &self.published {
            Some(last) if Arc::ptr_eq(&last.journal, journal) && last.host == new_host => return,
            Some(last) => (&last.records, Some(last.host.clone())),
            None => (&none, local.own_host().map(|own| without_counter(&own.records.host))),
        };
        let records: BTreeMap<Key, Record> =
            journal.initial_records().into_iter().map(|record| (record.key(), record)).collect();
        // Key order puts networks before their members, and deletions go last. Other hosts therefore never see a member
        // whose network has no record.
        let deleted = old.keys().filter(|k| !records.contains_key(k)).cloned().map(Change::Delete);
        let new = records.iter().filter(|(k, r)| old.get(k) != Some(r));
        let host = (old_host.as_ref() != Some(&new_host)).then_some(Change::Put(Record::Host(host)));
        let changes: Vec<Change> =
            new.map(|(_, r)| Change::Put(r.clone())).chain(deleted).chain(host).collect();
        let changed: BTreeSet<Key> = changes.iter().map(Change::key).collect();
        self.unpublished.retain(|key, _| records.contains_key(key) && !changed.contains(key));
        if !changes.is_empty()
            && let Err(PublishErrors(refused)) = gossip.publish(changes).await
        {
            for (key, error) in refused {
                tracing::error!("failed to publish {key}: {error}");
                self.unpublished.insert(key, error.to_string());
            }
        }
        self.published = Some(Published { journal: journal.clone(), records, host: new_host });
    }
}
