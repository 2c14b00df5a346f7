//! The trace of a run: all events in order. Every event is hashed, and the most recent are kept for printing.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// FNV-1a, 64 bits.
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01b3;

/// The events of one run. Clones share them.
#[derive(Clone)]
pub struct Trace(Arc<Mutex<Events>>);

struct Events {
    began: Instant,
    hash: u64,
    count: u64,
    kept_max: usize,
    last: VecDeque<String>,
    /// Events waiting to be merged into the main trace. `None` in the main trace itself.
    unmerged: Option<Vec<(Duration, String)>>,
}

impl Trace {
    /// Starts a trace at the current virtual time. Keeps the last `kept_max` events for printing.
    pub fn begin(kept_max: usize) -> Trace {
        let (began, last) = (Instant::now(), VecDeque::new());
        Trace::with(Events { began, hash: FNV_OFFSET, count: 0, kept_max, last, unmerged: None })
    }

    /// Creates a trace for another thread. Its events are hashed only when they are [merged](Self::merge).
    pub fn for_thread(&self) -> Trace {
        let (began, last, unmerged) = (self.events().began, VecDeque::new(), Some(Vec::new()));
        Trace::with(Events { began, hash: FNV_OFFSET, count: 0, kept_max: 0, last, unmerged })
    }

    fn with(events: Events) -> Trace {
        Trace(Arc::new(Mutex::new(events)))
    }

    /// Adds the new events of another thread's trace.
    pub fn merge(&self, other: &Trace) {
        let new = other.events().unmerged.as_mut().map(std::mem::take);
        let mut events = self.events();
        new.into_iter().flatten().for_each(|(at, event)| events.add(at, &event));
    }

    /// Adds an event at the current virtual time.
    pub fn add(&self, event: impl Display) {
        let mut events = self.events();
        let at = events.began.elapsed();
        match &mut events.unmerged {
            Some(unmerged) => unmerged.push((at, event.to_string())),
            None => events.add(at, &event),
        }
    }

    /// Adds data to the hash without recording an event.
    pub fn add_to_hash(&self, value: impl Display) {
        let mut events = self.events();
        events.hash = fnv(events.hash, value.to_string().as_bytes());
    }

    /// Virtual time since the start of the run.
    pub fn elapsed(&self) -> Duration {
        self.events().began.elapsed()
    }

    /// A hash of all events. Two runs with the same events have the same hash.
    pub fn hash(&self) -> u64 {
        self.events().hash
    }

    /// Number of events.
    pub fn count(&self) -> u64 {
        self.events().count
    }

    /// The events that were kept, oldest first.
    pub fn last(&self) -> Vec<String> {
        self.events().last.iter().cloned().collect()
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Events {
    fn add(&mut self, at: Duration, event: &impl Display) {
        let line = format!("{:>12.6} s  {event}", at.as_secs_f64());
        self.hash = fnv(fnv(self.hash, &at.as_nanos().to_be_bytes()), line.as_bytes());
        self.count += 1;
        self.last.push_back(line);
        if self.last.len() > self.kept_max {
            self.last.pop_front();
        }
    }
}

/// An incremental hash that is the same in every process.
pub struct Fingerprint(pub u64);

impl Default for Fingerprint {
    fn default() -> Fingerprint {
        Fingerprint(FNV_OFFSET)
    }
}

impl Fingerprint {
    /// Adds bytes.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0 = fnv(self.0, bytes);
    }

    /// Adds a number. Faster than adding its bytes.
    pub fn add_number(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(FNV_PRIME).rotate_left(29);
    }
}

fn fnv(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME))
}
