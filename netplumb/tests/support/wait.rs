//! Waiting for conditions.

use std::time::Duration;

use tokio::time::Instant;

/// Waits up to five seconds until `holds` returns true.
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(5);
    while !holds() {
        assert!(Instant::now() < end, "timed out after 5 s: {what}");
        std::thread::park_timeout(Duration::from_millis(10));
    }
}
