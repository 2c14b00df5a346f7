//! The wall clock.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How far another host's clock may be ahead of this host's. A host whose clock was wrong by less keeps its high
/// generation, which does no harm.
const CLOCK_SKEW: Duration = Duration::from_secs(365 * 86_400);

/// The highest valid generation. Generations are times in nanoseconds. Without this limit, a forged record could use
/// generation 2^64−1, and the real host could never supersede it.
pub(crate) fn generation_max(now_ns: u64) -> u64 {
    now_ns.saturating_add(u64::try_from(CLOCK_SKEW.as_nanos()).unwrap_or(u64::MAX))
}

/// A wall clock: nanoseconds since 1970.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The machine's wall clock.
pub fn unix_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// The machine's wall clock in seconds since 1970, the unit that certificates use.
pub fn unix_s() -> i64 {
    i64::try_from(unix_ns() / 1_000_000_000).unwrap_or(i64::MAX)
}
