//! Time bounds that suit the machine.

use std::time::Duration;

/// Scales a time bound by `WARREN_TEST_PATIENCE`, for slow machines such as emulated ones.
pub fn patience(bound: Duration) -> Duration {
    let times = std::env::var("WARREN_TEST_PATIENCE").ok().and_then(|times| times.parse().ok());
    bound * times.unwrap_or(1)
}
