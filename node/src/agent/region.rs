//! The region as gossip reports it, and what this host has published there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::HostId;
use gossip::record::{HostRecord, Key, Record};
use gossip::view::Host;
use gossip::{Change, Gossip, PublishErrors, View};
use tokio::time::Instant;

use crate::model::Journal;
use crate::projection::LocalHost;

/// How often to repeat the warning that no other host is responding.
const ISOLATION_WARNING: Duration = Duration::from_secs(60);

/// This host's gossip state: its view of the region, and the records that it has published.
pub(super) struct Region {
    own: HostId,
    /// None until this host has joined.
    pub(super) gossip: Option<Gossip>,
    pub(super) joined_at: Option<Instant>,
    /// Why this host has not joined.
    pub(super) not_joined: Option<String>,
    /// The region's records as gossip merged them.
    pub(super) view: Arc<View>,
    published: Option<Published>,
    /// This host's records that gossip refused, with the reasons.
    pub(super) unpublished: BTreeMap<Key, String>,
    pub(super) seeds: Vec<String>,
    isolation_warned: Option<Instant>,
}

/// The records that this host last published.
struct Published {
    journal: Arc<Journal>,
    records: BTreeMap<Key, Record>,
    /// The host record, without its counter.
    host: HostRecord,
}

impl Region {
    pub(super) fn new(own: HostId, view: Arc<View>, seeds: Vec<String>, not_joined: &str) -> Region {
        Region {
            own,
            gossip: None,
            joined_at: None,
            not_joined: Some(not_joined.to_owned()),
            view,
            published: None,
            unpublished: BTreeMap::new(),
            seeds,
            isolation_warned: None,
        }
    }

    /// This host's name.
    pub(super) fn own(&self) -> &HostId {
        &self.own
    }

    /// This host's own entry in the gossip view.
    pub(super) fn own_host(&self) -> Option<&Host> {
        self.view.hosts.get(&self.own)
    }

    /// The other hosts whose agents respond.
    pub(super) fn live_hosts(&self) -> impl Iterator<Item = (&HostId, &Host)> {
        self.view.hosts.iter().filter(|(host, h)| **host != self.own && h.liveness.is_up())
    }

    /// Hosts that have removed themselves; see [`leave`](super::EventLoop::leave).
    pub(super) fn hosts_that_left(&self) -> impl Iterator<Item = &HostId> {
        let removed = self.view.removed_hosts.iter();
        let left = removed.filter(|(host, last)| last.host.removed_hosts.contains_key(&host.node_id()));
        left.map(|(host, _)| host)
    }

    /// Publishes all records again at the next [`publish`](Self::publish). Gossip does not send what has not changed.
    pub(super) fn republish(&mut self) {
        self.published = None;
    }

    /// Publishes the records that have changed. A record that gossip refuses does not hold up the others.
    pub(super) async fn publish(&mut self, journal: &Arc<Journal>, host: HostRecord) {
        let Some(gossip) = self.gossip.clone() else { return };
        let none = BTreeMap::new();
        let without_counter = |host: &HostRecord| HostRecord { counter: 0, ..host.clone() };
        let new_host = without_counter(&host);
        let (old, old_host) = match &self.published {
            Some(last) if Arc::ptr_eq(&last.journal, journal) && last.host == new_host => return,
            Some(last) => (&last.records, Some(last.host.clone())),
            None => (&none, self.own_host().map(|own| without_counter(&own.records.host))),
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

    /// Warns once a minute for as long as no other host is responding.
    pub(super) fn warn_if_isolated(&mut self, hold: Duration) {
        let now = Instant::now();
        let has_others = self.view.hosts_up().any(|(host, _)| *host != self.own);
        let is_early = self.joined_at.is_none_or(|joined| now - joined < hold);
        if has_others || is_early || self.seeds.is_empty() {
            self.isolation_warned = None;
        } else if self.isolation_warned.is_none_or(|warned| now - warned >= ISOLATION_WARNING) {
            self.isolation_warned = Some(now);
            let seeds = self.seeds.join(", ");
            tracing::warn!(
                "no other host is responding, will retry the seeds ({seeds}); containers on this host keep running"
            );
        }
    }
}

/// This host's record about itself.
pub(super) fn host_record(
    here: &LocalHost,
    vtep: SocketAddr,
    issues: bool,
    journal: &Journal,
    counter: u64,
) -> HostRecord {
    HostRecord {
        counter,
        draining: journal.draining(),
        issues,
        removed_networks: journal.removed_networks().collect(),
        removed_hosts: journal.removed_hosts().clone(),
        ..HostRecord::new(here.host.clone(), vtep, here.underlay_mtu)
    }
    .with_version(env!("CARGO_PKG_VERSION"))
    .with_stopped_services(&journal.inventories.stopped_services(journal.live()))
}
