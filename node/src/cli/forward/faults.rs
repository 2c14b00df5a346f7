//! What has lately gone wrong in a forward, for its status file.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a fault is reported if nothing shows that it has passed.
const MEMORY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct RecentFaults {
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
    pub(super) fn note_down(&self, target: &str, reason: String) {
        self.targets.lock().insert(target.to_owned(), RecentFault::new(reason));
    }

    pub(super) fn note_up(&self, target: &str) {
        self.targets.lock().remove(target);
    }

    pub(super) fn note_refusal(&self, limit: String) {
        *self.refusal.lock() = Some(RecentFault::new(limit));
    }

    pub(super) fn down_targets(&self) -> BTreeMap<String, String> {
        self.targets
            .lock()
            .iter()
            .filter_map(|(target, fault)| Some((target.clone(), fault.text_if_recent()?)))
            .collect()
    }

    pub(super) fn refused(&self) -> Option<String> {
        self.refusal.lock().as_ref()?.text_if_recent()
    }
}
