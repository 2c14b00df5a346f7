//! What has lately gone wrong in a forward, for its status file and its log.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a fault is reported if nothing shows that it has passed.
const MEMORY: Duration = Duration::from_secs(60);

pub struct RecentFaults {
    /// The name of the forward's member.
    id: String,
    print: fn(&str),
    logged: Mutex<BTreeMap<String, Instant>>,
    targets: Mutex<BTreeMap<String, RecentFault>>,
    refusal: Mutex<Option<RecentFault>>,
}

struct RecentFault {
    text: String,
    at: Instant,
}

impl RecentFault {
    fn new(text: String) -> RecentFault {
        RecentFault { text, at: Instant::now() }
    }

    fn text_if_recent(&self) -> Option<String> {
        (self.at.elapsed() < MEMORY).then(|| self.text.clone())
    }
}

impl RecentFaults {
    pub fn new(id: &str, print: fn(&str)) -> RecentFaults {
        RecentFaults {
            id: id.to_owned(),
            print,
            logged: Mutex::default(),
            targets: Mutex::default(),
            refusal: Mutex::default(),
        }
    }

    /// Writes each text once a minute at most. A stored forward shares the agent's log.
    pub(super) fn log(&self, text: String) {
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < MEMORY);
        if let Entry::Vacant(entry) = logged.entry(text) {
            (self.print)(&format!("{}: {}", self.id, entry.key()));
            entry.insert(Instant::now());
        }
    }

    pub(super) fn note_down(&self, target: &str, reason: String) {
        self.targets.lock().insert(target.to_owned(), RecentFault::new(reason));
    }

    pub(super) fn note_up(&self, target: &str) {
        self.targets.lock().remove(target);
    }

    pub(super) fn note_refusal(&self, limit: String) {
        self.log(format!("refused a client at its limit of {limit}"));
        *self.refusal.lock() = Some(RecentFault::new(limit));
    }

    pub fn down_targets(&self) -> BTreeMap<String, String> {
        self.targets
            .lock()
            .iter()
            .filter_map(|(target, fault)| Some((target.clone(), fault.text_if_recent()?)))
            .collect()
    }

    pub fn refused(&self) -> Option<String> {
        self.refusal.lock().as_ref()?.text_if_recent()
    }
}
