//! Parses the records of hosts that have changed.
//!
//! All records of another host are parsed again. Per-record versions cannot be used to find the changes: seals do not
//! cover those versions, so a relaying host can lower them. This host's own versions are reliable, so its unchanged
//! member records are reused.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::replication::replica::StoredState;
use tokio::time::Instant;

use super::{Accepted, KnownRecords, TrackedHost, ViewBuilder};
use crate::records::liveness::LivenessTracker;
use crate::records::owner::shared_node_id;
use crate::records::record::{
    CERTIFICATE_KEY, HostRecord, Key, MEMBERS_MAX, MalformedRecord, Record, SEAL_KEY, Seal,
};
use crate::records::shared::shared;
use crate::records::view::{HostRecords, RecordSource};
use crate::trust::key::VerifyingKey;

impl ViewBuilder {
    /// Reads a state that [`changed_states`](Self::changed_states) returned or that was just written.
    pub(crate) fn read_state(&mut self, state: StoredState<'_>, source: RecordSource, now: Instant) {
        let (node_id, version) = (&**state.node_id(), state.version());
        if self.is_foreign_self(state) {
            return;
        }
        if !self.hosts.contains_key(node_id) {
            let track = TrackedHost::new(LivenessTracker::new(state.generation(), now));
            self.hosts.insert(state.node_id().clone(), track);
        }
        let Some(track) = self.hosts.get(node_id) else { return };
        if !track.misses(state.generation(), version) {
            return;
        }
        let same = track.accepted.as_ref().filter(|accepted| accepted.generation == state.generation());
        let last_host = same.map(|accepted| &accepted.records.host);
        let own = same.filter(|_| *node_id == *self.own_node_id);
        let unchanged = |key: &str| own?.unchanged_member(key, state);
        let records = shared_records(node_id, state.key_values(), || {
            self.read(node_id, state.key_values(), last_host, unchanged)
        });
        let accepted = records.map(|records| Accepted {
            host: records.host.name.clone(),
            generation: state.generation(),
            version,
            address: state.address(),
            source,
            records,
        });
        match accepted {
            Some(accepted) => {
                self.forget_predecessors_liveness(node_id, &accepted, now);
                self.accept(state.node_id(), accepted, now);
            }
            None => self.defer(state),
        }
    }

    /// A new machine starts as alive, like any new host, even if it has the name of a dead one.
    fn forget_predecessors_liveness(&mut self, node_id: &str, accepted: &Accepted, now: Instant) {
        let Some(track) = self.hosts.get_mut(node_id) else { return };
        if track.accepted().is_some_and(|before| accepted.is_successor_of(before)) {
            tracing::debug!(host = %node_id, "a new machine has taken the name of a host");
            track.tracker = LivenessTracker::new(accepted.generation, now);
        }
    }

    /// Restores a host's last known records. Records from chitchat take precedence.
    pub(crate) fn restore<'a>(
        &mut self,
        known: &KnownRecords<'_>,
        key_values: impl Iterator<Item = (&'a str, &'a str)> + Clone,
        now: Instant,
    ) {
        self.restore_liveness(known, now);
        let tracked = self.hosts.get(known.node_id);
        if tracked.is_some_and(|track| !track.misses(known.generation, known.version)) {
            return;
        }
        let read = || self.read(known.node_id, key_values.clone(), None, |_| None);
        let Some(records) = shared_records(known.node_id, key_values.clone(), read) else { return };
        let node_id = shared_node_id(known.node_id);
        if !self.hosts.contains_key(&node_id) {
            let tracker = self.tracker_for(known, now);
            self.hosts.insert(node_id.clone(), TrackedHost::new(tracker));
        }
        self.accept(&node_id, known.accepted(records), now);
    }

    /// Restores a known host's liveness, even if its records have not changed. Does nothing if this agent has
    /// received a heartbeat from the host. Once gossip has started, only the "down" state is restored.
    fn restore_liveness(&mut self, known: &KnownRecords<'_>, now: Instant) {
        let tracker = self.tracker_for(known, now);
        let gossips = self.published.is_some();
        let Some(track) = self.hosts.get_mut(known.node_id) else { return };
        let outdated = known.generation < track.tracker.generation();
        // A snapshot's sender may have lost contact with the host long before this agent did.
        let was_seen_later = known.generation == track.tracker.generation()
            && known.down_since.is_some_and(|since| track.silent_since() > Some(since));
        if outdated
            || was_seen_later
            || track.tracker.has_heartbeat()
            || (gossips && known.down_since.is_none())
        {
            return;
        }
        track.tracker = tracker;
        self.changed.insert(shared_node_id(known.node_id));
    }

    fn tracker_for(&self, known: &KnownRecords<'_>, now: Instant) -> LivenessTracker {
        // This host is up, whatever happened to its previous agent.
        match known.down_since.filter(|_| known.node_id != self.own_node_id) {
            Some(since) => LivenessTracker::down(known.generation, since, now, &self.timings),
            None => LivenessTracker::new(known.generation, now),
        }
    }

    fn accept(&mut self, node_id: &Arc<str>, accepted: Accepted, now: Instant) {
        let Some(track) = self.hosts.get_mut(node_id) else { return };
        track.pending = track.pending.split_off(&(accepted.generation + 1));
        let before = track.accepted.replace(accepted.clone());
        self.changed.insert(node_id.clone());
        if let Some(before) = before {
            if before.host != accepted.host {
                self.dropped.insert(before.host.clone());
            }
            // The members of a replaced machine are not coming back.
            if !accepted.is_successor_of(&before) {
                self.note_vanished(&before, &accepted.records, now);
            }
        }
    }

    /// Notes a generation without a valid `host` record. It is read again when its version changes.
    fn defer(&mut self, state: StoredState<'_>) {
        if let Some(track) = self.hosts.get_mut(state.node_id()) {
            track.pending.insert(state.generation(), state.version());
            track.is_awaited = state.get(CERTIFICATE_KEY).is_none_or(|of| !Seal::limit_in(of).is_set());
        }
    }

    /// Parses one host's records. Falls back to `last_host` if there is no `host` record, and returns `None` if both
    /// are missing. Does not parse a record that `unchanged` returns for its key.
    pub(super) fn read<'a>(
        &self,
        node_id: &str,
        key_values: impl Iterator<Item = (&'a str, &'a str)>,
        last_host: Option<&HostRecord>,
        unchanged: impl Fn(&str) -> Option<Record>,
    ) -> Option<Read> {
        let (mut host, mut networks, mut members) = (None, BTreeMap::new(), BTreeMap::new());
        let (mut certificate, mut signature) = (None, None);
        let mut clean = true;
        for (key, value) in key_values {
            match key {
                CERTIFICATE_KEY => {
                    certificate = Some(value.to_owned());
                    continue;
                }
                SEAL_KEY => {
                    signature = Some(value.to_owned());
                    continue;
                }
                _ => {}
            }
            let record = if members.len() >= MEMBERS_MAX && key.starts_with("mem/") {
                Err(MalformedRecord::TooManyMembers)
            } else if let Some(record) = unchanged(key) {
                Ok(record)
            } else {
                Record::decode(node_id, key, value)
                    .and_then(|record| record.check_name(&self.region).map(|()| record))
            };
            match record {
                Ok(Record::Host(record)) => host = Some(record),
                Ok(Record::Network(network, record)) => _ = networks.insert(network, record),
                Ok(Record::Member(network, member, record)) => _ = members.insert((network, member), record),
                Err(error) => {
                    clean = false;
                    self.counters.quarantined(node_id, &error);
                }
            }
        }
        // Use `collect` to save memory: it fills the B-tree's nodes, whereas inserting in order leaves them half empty.
        let members = members.into_iter().collect();
        clean &= host.is_some();
        let limit = certificate.as_deref().map(Seal::limit_in).unwrap_or_default();
        let host = host.or_else(|| last_host.cloned())?;
        let mut records = HostRecords { host, networks, members, seal: None, limit };
        clean &= !records.confine();
        // Drop the signature if malformed records were skipped, because it would no longer verify.
        let signature = signature.filter(|_| clean);
        records.seal = certificate.map(|certificate| Seal { certificate, signature });
        Some(Read { records, clean })
    }
}

/// The records that `read` parses from these keys. Malformed ones are not shared, so that each agent counts them.
fn shared_records<'a>(
    node_id: &str,
    key_values: impl Iterator<Item = (&'a str, &'a str)>,
    read: impl FnOnce() -> Option<Read>,
) -> Option<Arc<HostRecords>> {
    let parse = || match read() {
        Some(Read { records, clean: true }) => Ok(Arc::new(records)),
        malformed => Err(malformed.map(|read| Arc::new(read.records))),
    };
    match shared(key_values.map(|key_value| (node_id, key_value)), parse) {
        Ok(records) => Some(records),
        Err(malformed) => malformed,
    }
}

impl Accepted {
    /// Whether this is another machine with the same name. A host keeps its key when it restarts or is restored.
    fn is_successor_of(&self, before: &Accepted) -> bool {
        self.generation != before.generation && self.key() != before.key()
    }

    fn key(&self) -> Option<VerifyingKey> {
        self.records.seal.as_ref()?.key()
    }

    /// The accepted member record with this key, if its version in `state` shows that it has not been written since.
    fn unchanged_member(&self, key: &str, state: StoredState<'_>) -> Option<Record> {
        state.version_of(key).filter(|version| *version <= self.version)?;
        let Key::Member(network, member) = key.parse().ok()? else { return None };
        let record = self.records.members.get(&(network, member.clone()))?;
        Some(Record::Member(network, member, record.clone()))
    }
}

/// Parsed records, and whether all of them were valid.
pub(super) struct Read {
    pub(super) records: HostRecords,
    clean: bool,
}
