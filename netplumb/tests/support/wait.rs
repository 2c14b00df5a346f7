//! Waiting for conditions.

use std::time::Duration;

use tokio::time::Instant;

use crate::patience::patience;

/// Waits up to five seconds until `holds` returns true.
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + patience(Duration::from_secs(5));
    while !holds() {
        assert!(Instant::now() < end, "timed out: {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}
