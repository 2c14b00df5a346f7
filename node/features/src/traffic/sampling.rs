//! Decides what fraction of a member's requests is captured, to limit the agent's work during a flood. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The longest time between two decisions while sampling.
const WINDOW: Duration = Duration::from_millis(250);
/// The time over which the load is averaged before sampling begins, so that short bursts are counted exactly.
const BURST_WINDOW: Duration = Duration::from_millis(625);
/// All segments are captured up to this rate. A request and its response count as two segments, and closing a
/// connection counts as one.
const EXACT_PER_S: f64 = 4000.0;
/// The maximum number of segments captured per second while sampling.
const SAMPLED_PER_S: f64 = 1000.0;
const ONE_IN_MAX: u32 = 1024;

/// The sampling rate of one capture.
pub(super) struct Sampling {
    /// One in this many requests is captured. A power of two.
    pub one_in: u32,
    since: Instant,
    segments: f64,
}

impl Sampling {
    pub fn new(now: Instant) -> Sampling {
        Sampling { one_in: 1, since: now, segments: 0.0 }
    }

    /// Counts segments that have passed the filter. Returns whether the sampling rate has changed.
    pub fn update(&mut self, segments: u32, now: Instant) -> bool {
        self.segments += f64::from(segments);
        let elapsed = now - self.since;
        let window = if self.one_in == 1 { BURST_WINDOW } else { WINDOW };
        if elapsed < window && self.segments <= EXACT_PER_S * window.as_secs_f64() {
            return false;
        }
        let per_s = self.segments * f64::from(self.one_in) / elapsed.as_secs_f64();
        let needed = |per_s: f64| {
            let one_in = if per_s <= EXACT_PER_S { 1 } else { (per_s / SAMPLED_PER_S).ceil() as u32 };
            one_in.min(ONE_IN_MAX).next_power_of_two()
        };
        // Raise the sampling rate only if the new rate would stay within the limits at twice the current load. This
        // margin keeps the rate from flapping under steady load.
        let before = self.one_in;
        *self = Sampling { one_in: before.min(needed(2.0 * per_s)).max(needed(per_s)), ..Sampling::new(now) };
        self.one_in != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sampling_rate_follows_the_load() {
        let mut now = Instant::now();
        let mut sampling = Sampling::new(now);
        for (per_s, one_in) in
            [(4000, 1), (5000, 8), (3000, 8), (200_000, 256), (u32::MAX, 1024), (50_000, 128), (0, 1)]
        {
            for _ in 0..40 {
                now += Duration::from_millis(50);
                sampling.update(per_s / 20 / sampling.one_in, now);
            }
            assert_eq!(sampling.one_in, one_in, "at {per_s} segments per second");
        }
    }
}
