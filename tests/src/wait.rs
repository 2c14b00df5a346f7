//! Waiting for conditions. Only this module sleeps or reads the clock: the lab runs in real time, whereas production
//! crates use a clock that the simulation controls.

#![expect(clippy::disallowed_methods, reason = "real packets take real time")]

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// The shortest and the longest pause between two polls of a condition.
const POLL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(400));

/// A duration of this many seconds.
pub const fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Scales a timeout by `WARREN_TEST_PATIENCE`, for slow machines such as emulated ones.
pub fn patience(timeout: Duration) -> Duration {
    let times = std::env::var("WARREN_TEST_PATIENCE").ok().and_then(|times| times.parse().ok());
    timeout * times.unwrap_or(1)
}

/// Polls until `check` succeeds. After `timeout`, scaled by [`patience`], panics with `what` and the last error.
#[track_caller]
pub fn eventually<T>(timeout: Duration, what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let timeout = patience(timeout);
    let deadline = Instant::now() + timeout;
    loop {
        let (result, took) = timed(&mut check);
        match result {
            Ok(found) => return found,
            Err(seen) if Instant::now() >= deadline => {
                panic!("timed out after {timeout:?}: {what}; last seen: {seen}")
            }
            // Most checks start processes. Without longer pauses, waiting tests would take the cores from the others.
            Err(_) => pause((4 * took).clamp(POLL.0, POLL.1)),
        }
    }
}

/// Turns a condition into a result for [`eventually`], with `seen` as the error.
pub fn want(holds: bool, seen: impl Debug) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("{seen:?}")) }
}

/// The current time.
pub fn clock() -> Instant {
    Instant::now()
}

/// Runs `work` and returns its result and duration.
pub fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let started = Instant::now();
    let result = work();
    (result, started.elapsed())
}

/// Calls `work` once per `period` until it returns false.
pub fn paced(period: Duration, mut work: impl FnMut() -> bool) {
    let mut next = Instant::now();
    while work() {
        next += period;
        pause(next.saturating_duration_since(Instant::now()));
    }
}

/// Sleeps. Use it only when the delay is part of the test, such as pacing traffic or keeping a process suspended. To
/// wait for a condition, use [`eventually`].
pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}
