//! Counts queries, replies and their durations since the agent started.

use crate::answer::DropReason;
use crate::message::Transport;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

/// How many networks without containers keep their counters.
const UNUSED_MAX: usize = 64;

/// The response codes that we send, and one entry for all others from upstreams.
const RCODES: [&str; 8] =
    ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED", "BADVERS", "OTHER"];
const TRANSPORTS: [&str; 2] = ["udp", "tcp"];
const FORWARDED: [&str; 3] = ["answered", "failed", "busy"];
const DROPPED: [&str; 5] = ["short", "response", "source", "send", "panic"];
/// Upper bounds of the histogram's buckets, in microseconds.
const DURATION_BOUNDS_US: [u64; 12] =
    [10, 25, 50, 100, 250, 1_000, 5_000, 25_000, 100_000, 500_000, 1_500_000, 5_000_000];

/// Counters for all listeners of a host.
#[derive(Debug, Default)]
pub struct Counters {
    networks: Mutex<BTreeMap<String, Arc<NetworkCounters>>>,
    forwarded: [AtomicU64; FORWARDED.len()],
    dropped: [AtomicU64; DROPPED.len()],
    durations: [AtomicU64; DURATION_BOUNDS_US.len() + 1],
    duration_sum_us: AtomicU64,
}

/// Name and value of a metric's label.
pub type MetricLabel<'l> = (&'static str, &'l str);

/// Number of replies for one network, by transport and response code.
#[derive(Debug, Default)]
pub(crate) struct NetworkCounters([[AtomicU64; RCODES.len()]; TRANSPORTS.len()]);

/// The result of forwarding a query.
#[derive(Clone, Copy)]
pub(crate) enum ForwardOutcome {
    Answered,
    Failed,
    Busy,
}

/// Time from receiving a query to having its reply, including time spent waiting for upstreams.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    /// Upper bound of each bucket in seconds, and the number of replies up to it. Cumulative, as in OpenMetrics; the
    /// last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
    /// Sum of all durations in seconds.
    pub sum_s: f64,
}

impl Counters {
    /// Calls `f` with the name (without `warren_`), the labels and the value of every counter.
    ///
    /// A query is counted under the network that its name belongs to. If there is none, it counts under the container's
    /// first network, or under `""` if the container has no network yet.
    pub fn each(&self, f: &mut dyn FnMut(&'static str, &[MetricLabel<'_>], u64)) {
        for (network, counters) in self.networks.lock().iter() {
            for (transport, row) in TRANSPORTS.iter().zip(&counters.0) {
                for (rcode, value) in RCODES.iter().zip(row) {
                    let labels = [("network", network.as_str()), ("rcode", rcode), ("transport", transport)];
                    match value.load(Relaxed) {
                        0 => {}
                        value => f("dns_queries_total", &labels, value),
                    }
                }
            }
        }
        for (outcome, value) in FORWARDED.iter().zip(&self.forwarded) {
            f("dns_queries_forwarded_total", &[("outcome", outcome)], value.load(Relaxed));
        }
        for (reason, value) in DROPPED.iter().zip(&self.dropped) {
            f("dns_queries_dropped_total", &[("reason", reason)], value.load(Relaxed));
        }
    }

    /// The durations of all replies.
    pub fn durations(&self) -> Histogram {
        let bounds_s = DURATION_BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
        let mut total = 0;
        let cumulative = self.durations.iter().map(|bucket| {
            total += bucket.load(Relaxed);
            total
        });
        Histogram {
            buckets: bounds_s.zip(cumulative).collect(),
            sum_s: self.duration_sum_us.load(Relaxed) as f64 / 1e6,
        }
    }

    /// Returns the counters of a network. A counter that restarts from 0 looks like a restarted process, so those of
    /// networks without containers are dropped only when there are many.
    pub(crate) fn network(&self, network: &str) -> Arc<NetworkCounters> {
        let mut networks = self.networks.lock();
        match networks.get(network) {
            Some(counters) => Arc::clone(counters),
            None => {
                if networks.values().filter(|counters| Arc::strong_count(counters) == 1).count() >= UNUSED_MAX
                {
                    networks.retain(|_, counters| Arc::strong_count(counters) > 1);
                }
                Arc::clone(networks.entry(network.to_owned()).or_default())
            }
        }
    }

    pub(crate) fn count_forwarded(&self, outcome: ForwardOutcome) {
        self.forwarded[outcome as usize].fetch_add(1, Relaxed);
    }

    pub(crate) fn count_dropped(&self, reason: DropReason) {
        let index = match reason {
            DropReason::Short => 0,
            DropReason::Response => 1,
            DropReason::Source => 2,
            DropReason::Send => 3,
            DropReason::Panic => 4,
        };
        self.dropped[index].fetch_add(1, Relaxed);
    }

    /// Counts `replies` that each took `duration`.
    pub(crate) fn count_durations(&self, duration: Duration, replies: usize) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = DURATION_BOUNDS_US.partition_point(|bound| *bound < us);
        self.durations[bucket].fetch_add(replies as u64, Relaxed);
        self.duration_sum_us.fetch_add(us.saturating_mul(replies as u64), Relaxed);
    }
}

impl NetworkCounters {
    pub(crate) fn count(&self, transport: Transport, rcode: u16) {
        let column = match rcode {
            0..=5 => usize::from(rcode),
            16 => 6,
            _ => 7,
        };
        let row = match transport {
            Transport::Udp => 0,
            Transport::Tcp => 1,
        };
        self.0[row][column].fetch_add(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_reported_with_their_labels() {
        let counters = Counters::default();
        counters.network("pn-1").count(Transport::Udp, 3);
        counters.network("pn-1").count(Transport::Udp, 3);
        counters.network("pn-2").count(Transport::Tcp, 16);
        counters.network("pn-2").count(Transport::Tcp, 23);
        counters.count_forwarded(ForwardOutcome::Busy);
        counters.count_dropped(DropReason::Send);
        let mut lines = Vec::new();
        counters.each(&mut |name, labels, value| {
            let labels: Vec<_> = labels.iter().map(|(key, label)| format!("{key}={label}")).collect();
            lines.push(format!("{name} {} {value}", labels.join(",")));
        });
        let expected = [
            "dns_queries_total network=pn-1,rcode=NXDOMAIN,transport=udp 2",
            "dns_queries_total network=pn-2,rcode=BADVERS,transport=tcp 1",
            "dns_queries_total network=pn-2,rcode=OTHER,transport=tcp 1",
            "dns_queries_forwarded_total outcome=answered 0",
            "dns_queries_forwarded_total outcome=failed 0",
            "dns_queries_forwarded_total outcome=busy 1",
            "dns_queries_dropped_total reason=short 0",
            "dns_queries_dropped_total reason=response 0",
            "dns_queries_dropped_total reason=source 0",
            "dns_queries_dropped_total reason=send 1",
            "dns_queries_dropped_total reason=panic 0",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let counters = Counters::default();
        for us in [10, 11, 6_000_000] {
            counters.count_durations(Duration::from_micros(us), 1);
        }
        let durations = counters.durations();
        assert_eq!(durations.buckets[0], (0.000_01, 1));
        assert_eq!(durations.buckets[1], (0.000_025, 2));
        assert_eq!(durations.buckets[11], (5.0, 2));
        assert_eq!(durations.buckets[12], (f64::INFINITY, 3));
        assert!((durations.sum_s - 6.000_021).abs() < 1e-9);
    }
}
