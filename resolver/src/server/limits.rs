//! Limits on each container's use of the host's resources.

use crate::slots::SharedSlots;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Default limit on queries per second for one container. A CPU core can answer ten times as many.
const QUERIES_PER_S: u32 = 20_000;
/// The burst allowance, as a duration: an idle container may send as many queries at once as its rate limit permits in
/// this time.
const BURST: Duration = Duration::from_millis(100);
/// Maximum TCP connections across all containers on a host.
const CONNECTIONS_MAX: usize = 2048;

/// Limits for the containers of one host. Clones share the connection limit.
#[derive(Clone, Debug)]
pub struct Limits {
    per_query: Duration,
    pub(super) connections: SharedSlots,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits::per_container(QUERIES_PER_S)
    }
}

impl Limits {
    /// Limits each container to this many queries per second. Further queries wait in the socket's buffer and are lost
    /// when it is full. 0 means no limit.
    pub fn per_container(queries_per_s: u32) -> Limits {
        let per_query = Duration::from_secs(1).checked_div(queries_per_s).unwrap_or_default();
        Limits { per_query, connections: SharedSlots::new(CONNECTIONS_MAX) }
    }

    /// Creates the rate limiter of a new container.
    pub(super) fn rate_limiter(&self) -> RateLimiter {
        RateLimiter { per_query: self.per_query, origin: Instant::now(), spent_ns: Arc::default() }
    }
}

/// Limits the query rate of one container by the generic cell rate algorithm (ITU-T I.371). Clones share the state.
#[derive(Clone, Debug)]
pub(super) struct RateLimiter {
    per_query: Duration,
    origin: Instant,
    /// Time after `origin` at which all queries so far would have arrived at the permitted rate.
    spent_ns: Arc<AtomicU64>,
}

impl RateLimiter {
    /// Counts `queries` that were received at `now`.
    pub(super) fn spend(&self, queries: usize, now: Instant) {
        let now_ns = nanoseconds(now.saturating_duration_since(self.origin));
        let cost_ns = nanoseconds(self.per_query).saturating_mul(queries as u64);
        self.spent_ns.update(Relaxed, Relaxed, |spent| spent.max(now_ns) + cost_ns);
    }

    /// Returns the earliest time at which the next query may be received, or `None` if there is no need to wait.
    pub(super) fn next_query_at(&self, now: Instant) -> Option<Instant> {
        let next = self.origin + Duration::from_nanos(self.spent_ns.load(Relaxed)).saturating_sub(BURST);
        (next > now).then_some(next)
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queries_beyond_a_burst_wait() {
        let limiter = Limits::per_container(1000).rate_limiter();
        let start = Instant::now();
        let ms = |ms| start + Duration::from_millis(ms);
        limiter.spend(100, start);
        assert_eq!(limiter.next_query_at(start), None, "a burst of 100 ms is permitted from the start");
        limiter.spend(1, start);
        assert_eq!(limiter.next_query_at(start), Some(ms(1)));
        limiter.spend(49, start);
        assert_eq!((limiter.next_query_at(start), limiter.next_query_at(ms(50))), (Some(ms(50)), None));
        limiter.spend(100, ms(1000));
        assert_eq!(limiter.next_query_at(ms(1000)), None, "idle time does not extend the burst");
        limiter.spend(5, ms(1000));
        assert_eq!(limiter.next_query_at(ms(1000)), Some(ms(1005)));
        let unlimited = Limits::per_container(0).rate_limiter();
        unlimited.spend(1_000_000, start);
        assert_eq!(unlimited.next_query_at(start), None);
    }
}
