//! Applies deltas from frames, pulls and snapshots to chitchat's state.
//!
//! A stored state is complete up to one of its host's seals. A delta is applied only if it leaves no gap: the receiver
//! must have every version up to the delta's `from`, and every deletion whose tombstone the sender has
//! garbage-collected. [`decide`] checks both conditions. The seal at the end of the delta must then match the merged
//! state.

use std::collections::BTreeMap;

use chitchat::{Chitchat, NodeState, VersionedValue};
use tokio::time::Instant;

use crate::records::delta::{
    Delta, KeyValue, MalformedDelta, STATE_BYTES_MAX, Status, VersionRange, record_bytes,
};
use crate::records::seal::{InvalidSeal, SealedRecords};

/// The highest version and the last garbage-collected version of a host's stored state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StoredVersion {
    pub(crate) version: u64,
    pub(crate) gc: u64,
}

/// What to do with a delta.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApplyOutcome {
    /// The delta is the host's whole state and replaces the stored state.
    Replace { gc: u64 },
    /// The delta's newer records are merged into the stored state.
    Merge,
    /// The stored state already contains everything in the delta.
    Duplicate,
    /// Versions between the stored state and the delta are missing.
    Gap,
    /// The delta's seal does not match the merged state. Either the host has published two histories, or the delta is
    /// forged. Telling these cases apart requires the whole state.
    Mismatch,
    /// chitchat has removed the delta's host, and accepts its records again only after its next heartbeat.
    Removed,
}

impl StoredVersion {
    fn of(state: &NodeState) -> Self {
        Self { version: state.max_version(), gc: state.last_gc_version() }
    }
}

/// Decides how to apply a delta, so that the stored version never decreases and no version is skipped.
pub(crate) fn decide(range: VersionRange, held: StoredVersion) -> ApplyOutcome {
    let VersionRange { from, to, gc } = range;
    match from {
        _ if to <= held.version => ApplyOutcome::Duplicate,
        0 => ApplyOutcome::Replace { gc: gc.max(held.gc) },
        _ if from <= held.version && gc <= held.version => ApplyOutcome::Merge,
        _ => ApplyOutcome::Gap,
    }
}

/// Applies a delta if it leaves no gap and `verify` accepts the result. Must not be called for this host's own state or
/// for superseded generations.
pub(crate) fn apply(
    chitchat: &mut Chitchat,
    delta: &Delta<'_>,
    verify: impl FnOnce(&SealedRecords<'_>) -> Result<(), InvalidSeal>,
) -> Result<ApplyOutcome, MalformedDelta> {
    let state = chitchat.node_state(&delta.owner);
    let held = state.map_or(StoredVersion::default(), StoredVersion::of);
    let outcome = decide(delta.range, held);
    let (kept, gc) = match outcome {
        ApplyOutcome::Replace { gc } => (None, gc),
        ApplyOutcome::Merge => (state, held.gc),
        _ => return Ok(outcome),
    };
    delta.check()?;
    let merged = merge(delta, kept, gc);
    if merged.iter().map(|(key, merged)| record_bytes(key, merged.value())).sum::<usize>() > STATE_BYTES_MAX {
        return Err(MalformedDelta::State);
    }
    let live = merged.iter().filter_map(|(key, merged)| Some((*key, merged.live()?)));
    match verify(&SealedRecords::new(&delta.owner, delta.range.to, live)) {
        Err(InvalidSeal::Signature) if outcome == ApplyOutcome::Merge => return Ok(ApplyOutcome::Mismatch),
        verified => verified?,
    }
    let now = Instant::now();
    let key_values: Vec<_> =
        merged.into_iter().map(|(key, merged)| (key.to_owned(), merged.versioned(now))).collect();
    if matches!(outcome, ApplyOutcome::Replace { .. }) && state.is_some() {
        // The versions of individual keys are not sealed, and chitchat keeps keys whose version seems newer, so first
        // reset the state to an empty one at version `to - 1`. That version is newer than the stored one, because every
        // batch of changes uses at least two versions.
        let emptied = StoredVersion { version: delta.range.to - 1, gc };
        if (emptied.gc, emptied.version) <= (held.gc, held.version) {
            return Err(MalformedDelta::Version { version: delta.range.to });
        }
        chitchat.reset_node_state_if_update(&delta.owner, std::iter::empty(), emptied.version, gc);
    }
    chitchat.reset_node_state_if_update(&delta.owner, key_values.into_iter(), delta.range.to, gc);
    let taken = chitchat.node_state(&delta.owner).is_some_and(|s| s.max_version() == delta.range.to);
    Ok(if taken { outcome } else { ApplyOutcome::Removed })
}

/// A key of the merged state.
enum Merged<'a> {
    New(KeyValue<'a>),
    Stored(&'a VersionedValue),
}

/// The state after a delta: the `kept` state plus the newer records, or the delta's records alone.
fn merge<'a>(delta: &Delta<'a>, kept: Option<&'a NodeState>, gc: u64) -> BTreeMap<&'a str, Merged<'a>> {
    let held = kept.map_or(0, NodeState::max_version);
    let stored = kept.into_iter().flat_map(NodeState::key_values_including_deleted);
    let stored = stored.map(|(key, value)| (key, Merged::Stored(value)));
    let news = delta.key_values.iter().filter(|kv| kv.version > held);
    let news = news.filter(|kv| kv.status == Status::Set || kv.version > gc);
    stored.chain(news.map(|kv| (kv.key, Merged::New(*kv)))).collect()
}

impl<'a> Merged<'a> {
    /// The value, even if the record is deleted.
    fn value(&self) -> &'a str {
        match self {
            Merged::New(kv) => kv.value,
            Merged::Stored(value) => &value.value,
        }
    }

    /// The value, unless it is deleted.
    fn live(&self) -> Option<&'a str> {
        match self {
            Merged::New(kv) => (kv.status == Status::Set).then_some(kv.value),
            Merged::Stored(value) => (!value.is_deleted()).then_some(&value.value),
        }
    }

    /// The value in chitchat's form. Stored values are left empty, because chitchat keeps its own copy.
    fn versioned(&self, now: Instant) -> VersionedValue {
        match self {
            Merged::New(kv) => kv.versioned(now),
            Merged::Stored(known) => {
                VersionedValue { value: String::new(), version: known.version, status: known.status }
            }
        }
    }
}

#[cfg(test)]
mod tests;
