//! Tracks the periods in which faults blocked traffic between two hosts. Pure.

use std::ops::Range;
use std::time::{Duration, Instant};

/// A time span.
pub type Span = Range<Instant>;

/// Time that a restarted agent needs to rebuild the datapath if the engine was also killed. The agent first waits up to
/// 2 s for the region. If it exits before it has finished, the next agent starts over.
const REBUILD_TIME: Duration = Duration::from_secs(2);

/// The faults so far, by host number.
#[derive(Debug, Default)]
pub struct Outages {
    /// Engines that were killed.
    pub killed: Vec<(usize, Span)>,
    /// Periods in which a host's agent was down and could not restart a killed engine.
    pub agents_down: Vec<(usize, Span)>,
    /// Pairs of hosts with a partition in at least one direction.
    pub partitions: Vec<([usize; 2], Span)>,
}

impl Outages {
    /// The longest part of `span` in which no fault affected the two hosts.
    pub fn longest_healthy(&self, hosts: [usize; 2], span: &Span) -> Duration {
        let mut outages = self.between(hosts);
        outages.sort_by_key(|outage| outage.start);
        let (mut longest, mut from) = (Duration::ZERO, span.start);
        for outage in outages {
            longest = longest.max(outage.start.min(span.end).saturating_duration_since(from));
            from = from.max(outage.end);
        }
        longest.max(span.end.saturating_duration_since(from))
    }

    fn between(&self, hosts: [usize; 2]) -> Vec<Span> {
        let killed = self.killed.iter().filter(|(host, _)| hosts.contains(host));
        let killed = killed.map(|(host, span)| span.start..self.recovered_at(*host, span.end));
        let partitions =
            self.partitions.iter().filter(|(pair, _)| pair.iter().all(|host| hosts.contains(host)));
        killed.chain(partitions.map(|(_, span)| span.clone())).collect()
    }

    /// When forwarding could resume after an engine was killed at `at`: immediately if the agent stayed up, otherwise
    /// once an agent had run long enough to rebuild everything.
    fn recovered_at(&self, host: usize, at: Instant) -> Instant {
        let missed = |at: &Instant| {
            let ends = self
                .agents_down
                .iter()
                .filter(|(of, span)| *of == host && span.start <= *at + REBUILD_TIME && span.end > *at);
            ends.map(|(_, span)| span.end).max()
        };
        let last = std::iter::successors(Some(at), missed).last().unwrap_or(at);
        if last == at { at } else { last + REBUILD_TIME }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::clock;

    #[test]
    fn healthy_periods_exclude_faults_of_either_host() {
        let start = clock();
        let at = |ms| start + Duration::from_millis(ms);
        let outages = Outages {
            killed: vec![(0, at(1000)..at(1100)), (2, at(0)..at(9000)), (1, at(6000)..at(6100))],
            // The engine was killed while the agent was down, and the next agent died before it finished rebuilding.
            agents_down: vec![(1, at(5900)..at(7000)), (1, at(8000)..at(8500)), (1, at(11_000)..at(12_000))],
            partitions: vec![([0, 1], at(1050)..at(3000)), ([1, 2], at(0)..at(9000))],
        };
        for (span, longest) in [
            (0..900, 900),
            (0..5000, 2000),
            (500..3500, 500),
            (1500..2500, 0),
            (2900..6000, 3000),
            (6000..8000, 0),
            (7900..9700, 0),
            (5000..11_500, 1000),
        ] {
            let found = outages.longest_healthy([0, 1], &(at(span.start)..at(span.end)));
            assert_eq!(found, Duration::from_millis(longest), "{span:?}");
        }
    }
}
