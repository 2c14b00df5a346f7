//! Takes in the records of hosts that have changed.

use std::sync::Arc;

use crate::replication::replica::StoredState;
use tokio::time::Instant;

use super::{Accepted, KnownRecords, ParsedRecords, TrackedHost, ViewBuilder};
use crate::records::liveness::LivenessTracker;
use crate::records::owner::shared_node_id;
use crate::records::record::{CERTIFICATE_KEY, Seal};
use crate::records::shared::shared;
use crate::records::view::RecordSource;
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
        let earlier = track.accepted.as_ref().map(|accepted| &*accepted.parsed);
        let parsed = shared_records(node_id, state.key_values(), || {
            self.parser.parse(node_id, state.key_values(), last_host, earlier)
        });
        let accepted = parsed.map(|parsed| Accepted {
            host: parsed.records.host.name.clone(),
            generation: state.generation(),
            version,
            address: state.address(),
            source,
            records: parsed.records.clone(),
            parsed,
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
        let earlier = tracked.and_then(TrackedHost::accepted).map(|accepted| &*accepted.parsed);
        let parsed = shared_records(known.node_id, key_values.clone(), || {
            self.parser.parse(known.node_id, key_values.clone(), None, earlier)
        });
        let Some(parsed) = parsed else { return };
        let node_id = shared_node_id(known.node_id);
        if !self.hosts.contains_key(&node_id) {
            let tracker = self.tracker_for(known, now);
            self.hosts.insert(node_id.clone(), TrackedHost::new(tracker));
        }
        self.accept(&node_id, known.accepted(parsed), now);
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
}

/// The records that `parse` makes of these keys. Malformed ones are not shared, so that each agent counts them.
fn shared_records<'a>(
    node_id: &str,
    key_values: impl Iterator<Item = (&'a str, &'a str)>,
    parse: impl FnOnce() -> Option<ParsedRecords>,
) -> Option<Arc<ParsedRecords>> {
    let result = shared(key_values.map(|key_value| (node_id, key_value)), || match parse() {
        Some(parsed) if parsed.is_clean => Ok(Arc::new(parsed)),
        malformed => Err(malformed.map(Arc::new)),
    });
    match result {
        Ok(parsed) => Some(parsed),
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
}
