//! Counters and histograms that can be added up. They saturate, because containers and other hosts control the values.
//! Pure.

use std::collections::BTreeMap;
use std::num::Saturating;

use serde::{Deserialize, Serialize};

pub(super) type Count = Saturating<u64>;

/// The number of histogram buckets per doubling of the duration. A bucket's midpoint is within 2.2 % of every value in
/// the bucket.
const STEPS: u16 = 16;
/// The index of the last bucket, which ends at 2^32 µs, about an hour.
const BUCKET_MAX: u16 = 32 * STEPS;

/// The cumulative counters of an edge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Totals {
    pub connections: Count,
    pub refused: Count,
    pub in_bytes: Count,
    pub out_bytes: Count,
    /// Requests by the first digit of their status; index 0 counts those without a response.
    pub statuses: [Count; 6],
}

impl Totals {
    pub fn add(&mut self, other: &Totals) {
        self.connections += other.connections;
        self.refused += other.refused;
        self.in_bytes += other.in_bytes;
        self.out_bytes += other.out_bytes;
        self.statuses.iter_mut().zip(other.statuses).for_each(|(own, other)| *own += other);
    }

    pub fn requests(&self) -> Count {
        self.statuses.iter().fold(Saturating(0), |sum, count| sum + count)
    }

    pub fn errors(&self) -> Count {
        self.statuses[5]
    }
}

/// Request and error counts, with a histogram of request durations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Latencies {
    pub requests: Count,
    pub errors: Count,
    pub sum_us: Count,
    /// Request counts by bucket index. Bucket `n` ends at 2^(n / STEPS) µs.
    buckets: BTreeMap<u16, Count>,
}

impl Latencies {
    /// Adds the requests in `totals`, which all have this duration.
    pub fn record(&mut self, duration_us: Option<u64>, totals: &Totals) {
        let requests = totals.requests();
        self.requests += requests;
        self.errors += totals.errors();
        if let Some(us) = duration_us {
            let bucket = ((us.max(1) as f64).log2() * f64::from(STEPS)).ceil() as u16;
            *self.buckets.entry(bucket.min(BUCKET_MAX)).or_default() += requests;
            self.sum_us += Saturating(us) * requests;
        }
    }

    pub fn add(&mut self, other: &Latencies) {
        self.requests += other.requests;
        self.errors += other.errors.min(other.requests);
        self.sum_us += other.sum_us;
        for (bucket, count) in &other.buckets {
            *self.buckets.entry(BUCKET_MAX.min(*bucket)).or_default() += count;
        }
    }

    /// A percentile, by the nearest-rank method.
    pub fn percentile_us(&self, percent: u8) -> Option<u64> {
        let rank = (u128::from(self.count_up_to(BUCKET_MAX)) * u128::from(percent)).div_ceil(100).max(1);
        let mut seen = 0;
        let (bucket, _) = self.buckets.iter().find(|(_, count)| {
            seen += u128::from(count.0);
            seen >= rank
        })?;
        Some(((f64::from(*bucket) - 0.5) / f64::from(STEPS)).exp2().round() as u64)
    }

    /// Each bucket's upper bound in seconds, and its cumulative count. The bounds are 256 µs to 17 s, and infinity.
    pub fn cumulative(&self) -> Vec<(f64, u64)> {
        let bounded = (8..=24).map(|power| (f64::from(1 << power) / 1e6, self.count_up_to(power * STEPS)));
        bounded.chain([(f64::INFINITY, self.count_up_to(BUCKET_MAX))]).collect()
    }

    fn count_up_to(&self, bucket: u16) -> u64 {
        self.buckets.range(..=bucket).fold(0, |sum, (_, count)| sum.saturating_add(count.0))
    }
}
