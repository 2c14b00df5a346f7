//! Builds and applies frames, the messages that carry records between hosts.
//!
//! Eager push: a host pushes a [`Delta`] of its own records to a few random hosts. Each host that applies it forwards
//! the same bytes once, with the same fan-out. Later copies are duplicates and are not forwarded, so each host receives
//! only a few copies of a change.
//!
//! Repairs: chitchat compares the digests of two hosts, and each host sends the records that the other lacks.

pub(crate) mod frame;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use std::time::Duration;

use bytes::Bytes;

use tokio::time::Instant;

use super::apply::{ApplyOutcome, apply};
use super::replica::{States, StoredState};
use crate::records::delta::{Delta, KeyValue, MalformedDelta, check_owner};
use crate::records::owner::{Owner, shared_node_id};
use crate::records::seal::{InvalidSeal, SealVerifier};
use frame::{Frame, Header, encode, key_values};

/// How long a push is delayed, so that later changes can share its frame.
pub(crate) const COALESCE: Duration = Duration::from_millis(5);
/// How long a change is repeated in later frames, for hosts that missed it.
const WINDOW: Duration = Duration::from_secs(2);
/// Minimum number of recent versions in a frame.
const WINDOW_VERSIONS: u64 = 8;
/// Size limit for the changes that a frame repeats. At high write rates, longer frames would exceed the bandwidth
/// limit.
const WINDOW_BYTES: usize = 4 * 1024;
/// Maximum size of a state that is always pushed whole. A whole state never leaves the receiver with a gap.
const WHOLE_BYTES_MAX: usize = 4 * 1024;
/// Maximum size of the records in a frame. Larger deltas are only announced, and the receivers pull the records.
const FRAME_BYTES_MAX: usize = 32 * 1024;
/// Rate limit for forwarded frames, in bytes per second. Also the burst size.
const FORWARD_BYTES: f64 = 1e6;
/// Rate limit for pulls after a gap, per second. Also the burst size.
const PULLS: f64 = 5.0;
/// Maximum number of concurrent generations per host. chitchat removes them when they are dead.
const GENERATIONS_MAX: usize = 64;

/// A token bucket. It starts full.
#[derive(Debug)]
struct Bucket {
    per_second: f64,
    tokens: f64,
    at: Option<Instant>,
}

impl Bucket {
    fn of(per_second: f64) -> Self {
        Self { per_second, tokens: per_second, at: None }
    }

    /// Takes tokens if there are enough.
    fn take(&mut self, tokens: f64, now: Instant) -> bool {
        let since = self.at.map_or(0.0, |at| (now - at).as_secs_f64());
        self.tokens = (self.tokens + since * self.per_second).min(self.per_second);
        self.at = Some(now);
        let enough = self.tokens >= tokens;
        if enough {
            self.tokens -= tokens;
        }
        enough
    }

    /// Takes tokens even if there are too few, which delays the next [`take`](Self::take).
    fn force(&mut self, tokens: f64, now: Instant) {
        if !self.take(tokens, now) {
            self.tokens -= tokens;
        }
    }
}

/// The state of eager push on one host.
#[derive(Debug)]
pub(crate) struct EagerPush {
    /// The time of each change to this host's records, and the version before that change.
    changes: VecDeque<(Instant, u64)>,
    /// When the pending changes must be pushed.
    due: Option<Instant>,
    forwards: Bucket,
    pulls: Bucket,
    /// When a host's missing records were last pulled.
    pulled: BTreeMap<Owner, Instant>,
    /// Minimum time between pulls of one host's records.
    interval: Duration,
}

/// The result of a received frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PushOutcome {
    /// The frame's changes to `owner` were applied. If `is_news` is set, the frame must be forwarded.
    Applied { owner: Owner, is_news: bool },
    /// All records in the frame are already stored.
    Duplicate,
    /// The frame contains this host's own records.
    Own,
    /// The frame's generation is superseded, or its host has too many generations.
    Old,
    /// Earlier versions are missing, or the frame's seal does not match the merged state. `pull` specifies what to
    /// request from the sender.
    Gap { owner: Owner, pull: Option<Pull> },
    /// chitchat has removed the frame's generation, and accepts it again only after a new heartbeat.
    Removed(Owner),
    /// The frame's seal is invalid.
    Rejected(InvalidSeal),
    /// The frame cannot be parsed, or would make chitchat panic.
    Malformed,
}

/// The records to request after a gap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pull {
    /// Only the missing records.
    Missing,
    /// All records.
    Whole,
}

impl PushOutcome {
    /// The label value for this outcome in metrics.
    pub(crate) fn outcome(&self) -> &'static str {
        match self {
            PushOutcome::Applied { is_news: true, .. } => "applied",
            PushOutcome::Applied { is_news: false, .. } => "repaired",
            PushOutcome::Duplicate => "duplicate",
            PushOutcome::Own => "own",
            PushOutcome::Old => "old",
            PushOutcome::Gap { .. } => "gap",
            PushOutcome::Removed(_) => "removed",
            PushOutcome::Rejected(_) => "rejected",
            PushOutcome::Malformed => "malformed",
        }
    }
}

impl EagerPush {
    pub(crate) fn new(interval: Duration) -> Self {
        Self {
            changes: VecDeque::new(),
            due: None,
            forwards: Bucket::of(FORWARD_BYTES),
            pulls: Bucket::of(PULLS),
            pulled: BTreeMap::new(),
            interval,
        }
    }

    /// Schedules an immediate push of the whole state. Call when a new generation starts.
    pub(crate) fn begin(&mut self, now: Instant) {
        self.changes = VecDeque::from([(now, 0)]);
        self.due = Some(now);
    }

    /// Schedules a push after a change. `version` is the state's version before the change.
    pub(crate) fn changed(&mut self, version: u64, now: Instant) {
        self.changes.push_back((now, version));
        self.due = self.due.or(Some(now + COALESCE));
    }

    /// When to push the pending changes.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Builds a frame with the pending changes. `None` if nothing has been written yet.
    pub(crate) fn own_frame(&mut self, state: StoredState<'_>, now: Instant) -> Option<Bytes> {
        self.due = None;
        while self.changes.front().is_some_and(|(at, _)| *at + WINDOW <= now) {
            self.changes.pop_front();
        }
        let oldest = self.changes.front().map_or(state.version(), |(_, before)| *before);
        let mut delta = state.cut(0);
        if bytes(&delta.key_values) > WHOLE_BYTES_MAX {
            delta = delta.since(oldest);
        }
        (delta.range.to > 0).then(|| encode(&delta.or_announcement(), true))
    }

    /// Charges a frame from this host to the rate limit. The frame is always sent, which leaves less budget for
    /// forwarding.
    pub(crate) fn spend(&mut self, bytes: usize, now: Instant) {
        self.forwards.force(bytes as f64, now);
    }

    /// Whether another host's frame may be forwarded now.
    pub(crate) fn may_forward(&mut self, bytes: usize, now: Instant) -> bool {
        self.forwards.take(bytes as f64, now)
    }

    /// Applies a frame. `newest` returns a host's current generation.
    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        states: &mut States,
        newest: impl Fn(&str) -> Option<u64>,
        seals: &mut SealVerifier,
        now: Instant,
    ) -> PushOutcome {
        let Ok(frame) = Frame::of(bytes) else { return PushOutcome::Malformed };
        let Header { node_id, generation, address, range, is_news } = frame.header;
        let own = states.own();
        if (node_id, generation, address) == (own.node_id(), own.generation(), own.address()) {
            return PushOutcome::Own;
        }
        if newest(node_id).is_some_and(|newest| generation < newest) {
            return PushOutcome::Old;
        }
        let owner = Owner::new(shared_node_id(node_id), generation, address);
        // Most frames are duplicates and are dropped here, after parsing only the header.
        let stored = states.get(&owner);
        if stored.is_some_and(|state| range.to <= state.version()) {
            return PushOutcome::Duplicate;
        }
        if range.check().is_err() || check_owner(node_id, generation, seals.generation_max()).is_err() {
            return PushOutcome::Malformed;
        }
        if stored.is_none() && states.of_host(node_id).count() >= GENERATIONS_MAX {
            return PushOutcome::Old;
        }
        let outcome = match take(&frame, &owner, states, seals) {
            Ok(outcome) => outcome,
            Err(MalformedDelta::Seal(error)) => return PushOutcome::Rejected(error),
            Err(error) => {
                tracing::debug!(owner = &*owner.node_id, %error, "frame rejected");
                return PushOutcome::Malformed;
            }
        };
        match outcome {
            ApplyOutcome::Replace { .. } | ApplyOutcome::Merge => PushOutcome::Applied { owner, is_news },
            ApplyOutcome::Duplicate => PushOutcome::Duplicate,
            ApplyOutcome::Removed => PushOutcome::Removed(owner),
            ApplyOutcome::Gap | ApplyOutcome::Mismatch => {
                let wanted = if outcome == ApplyOutcome::Gap { Pull::Missing } else { Pull::Whole };
                let pull = self.may_pull(owner.clone(), now).then_some(wanted);
                PushOutcome::Gap { owner, pull }
            }
        }
    }

    fn may_pull(&mut self, owner: Owner, now: Instant) -> bool {
        self.pulled.retain(|_, at| *at + self.interval > now);
        if self.pulled.contains_key(&owner) || !self.pulls.take(1.0, now) {
            return false;
        }
        self.pulled.insert(owner, now);
        true
    }
}

/// A host's changes after `version`, or its whole state if newer tombstones have been garbage-collected.
fn since(state: StoredState<'_>, version: u64) -> Delta<'_> {
    state.cut(if state.gc() <= version { version } else { 0 })
}

/// Builds a repair frame for a host whose copy of `state` is at `version`.
pub(crate) fn repair(state: StoredState<'_>, version: u64) -> Bytes {
    encode(&since(state, version).or_announcement(), false)
}

/// The response to a host that requests the records after a version.
pub(crate) fn pulled(state: StoredState<'_>, version: u64) -> Bytes {
    encode(&since(state, version), false)
}

fn bytes(key_values: &[KeyValue<'_>]) -> usize {
    key_values.iter().map(KeyValue::bytes).sum()
}

impl Delta<'_> {
    /// Reduces a whole state to the changes after version `oldest`. Omits the oldest changes if the result is too
    /// large.
    fn since(mut self, oldest: u64) -> Self {
        let to = self.range.to;
        self.key_values.sort_unstable_by_key(|kv| Reverse(kv.version));
        let mut length = 0;
        let fitting = self.key_values.iter().take_while(|kv| {
            length += kv.bytes();
            length <= WINDOW_BYTES
        });
        // The receiver must already have every version up to that of the newest key that does not fit.
        let bound = self.key_values.get(fitting.count()).map_or(0, |kv| kv.version);
        self.range.from = oldest.max(bound).min(to.saturating_sub(WINDOW_VERSIONS));
        self.key_values.retain(|kv| kv.version > self.range.from);
        self
    }

    /// Removes the records if they are too large for a frame. A receiver that lacks them detects a gap and pulls them.
    fn or_announcement(mut self) -> Self {
        if bytes(&self.key_values) > FRAME_BYTES_MAX {
            self.range.from = self.range.to;
            self.key_values.clear();
        }
        self
    }
}

fn take(
    frame: &Frame<'_>,
    owner: &Owner,
    states: &mut States,
    seals: &mut SealVerifier,
) -> Result<ApplyOutcome, MalformedDelta> {
    let body = frame.body().map_err(|_| MalformedDelta::Body)?;
    let key_values = key_values(&body).map_err(|_| MalformedDelta::Body)?;
    let delta = Delta { owner: owner.clone(), range: frame.header.range, key_values };
    apply(states, &delta, |records| seals.verify(records))
}
