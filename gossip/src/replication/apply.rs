//! Applies deltas from frames, pulls and snapshots to the stored states.
//!
//! A stored state is complete up to one of its host's seals. A delta is applied only if it leaves no gap: the receiver
//! must have every version up to the delta's `from`, and every deletion whose tombstone the sender has
//! garbage-collected. [`decide`] checks both conditions. The seal at the end of the delta must then match the merged
//! state.

use std::collections::BTreeMap;

use super::replica::{States, StoredState};

use crate::records::delta::{Delta, KeyValue, MalformedDelta, STATE_BYTES_MAX, Status, VersionRange};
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
    fn of(state: StoredState<'_>) -> Self {
        Self { version: state.version(), gc: state.gc() }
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
    states: &mut States,
    delta: &Delta<'_>,
    verify: impl FnOnce(&SealedRecords<'_>) -> Result<(), InvalidSeal>,
) -> Result<ApplyOutcome, MalformedDelta> {
    let state = states.get(&delta.owner);
    let held = state.map_or(StoredVersion::default(), StoredVersion::of);
    let outcome = decide(delta.range, held);
    let (kept, gc) = match outcome {
        ApplyOutcome::Replace { gc } => (None, gc),
        ApplyOutcome::Merge => (state, held.gc),
        _ => return Ok(outcome),
    };
    delta.check()?;
    let after = kept.map_or(0, StoredState::version);
    let is_news = |kv: &KeyValue<'_>| kv.version > after && (kv.status == Status::Set || kv.version > gc);
    let news: Vec<_> = delta.key_values.iter().copied().filter(is_news).collect();
    let stored = kept.into_iter().flat_map(StoredState::entries);
    let merged: BTreeMap<_, _> = stored.chain(news.iter().copied()).map(|kv| (kv.key, kv)).collect();
    if merged.values().map(KeyValue::bytes).sum::<usize>() > STATE_BYTES_MAX {
        return Err(MalformedDelta::State);
    }
    let live = merged.values().filter(|kv| kv.status == Status::Set).map(|kv| (kv.key, kv.value));
    match verify(&SealedRecords::new(&delta.owner, delta.range.to, live)) {
        Err(InvalidSeal::Signature) if outcome == ApplyOutcome::Merge => return Ok(ApplyOutcome::Mismatch),
        verified => verified?,
    }
    // If the delta lists a key twice, only the value that was verified may be stored.
    let news: Vec<_> = news.into_iter().filter(|kv| merged[kv.key] == *kv).collect();
    if matches!(outcome, ApplyOutcome::Replace { .. }) && state.is_some() {
        // The versions of individual keys are not sealed, and chitchat keeps keys whose version seems newer, so first
        // reset the state to an empty one at version `to - 1`. That version is newer than the stored one, because every
        // batch of changes uses at least two versions.
        let emptied = StoredVersion { version: delta.range.to - 1, gc };
        if (emptied.gc, emptied.version) <= (held.gc, held.version) {
            return Err(MalformedDelta::Version { version: delta.range.to });
        }
        states.replace(&delta.owner, &[], emptied.version, gc);
    }
    states.extend(&delta.owner, &news, delta.range.to, gc);
    let taken = states.get(&delta.owner).is_some_and(|s| s.version() == delta.range.to);
    Ok(if taken { outcome } else { ApplyOutcome::Removed })
}

#[cfg(test)]
mod tests;
