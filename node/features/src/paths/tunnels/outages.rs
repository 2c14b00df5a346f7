//! Which tunnels have been silent for long enough to report it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::id::HostId;
use tokio::time::Instant;

use crate::paths::report::LineDetail;

/// The results of the latest tunnel probes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tunnels {
    /// Live hosts that have not answered the latest probe.
    pub(crate) silent: BTreeMap<HostId, Silence>,
    /// Live hosts that have answered only pings, at least twice in a row. Only a port probe can tell whether UDP is lost.
    pub(crate) without_udp: BTreeSet<HostId>,
    /// Since when each host has had networks in which no packets pass.
    pub(crate) partly_silent: BTreeMap<HostId, Instant>,
    pub(crate) lines: BTreeMap<HostId, LineDetail>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Silence {
    since: Instant,
    is_reported: bool,
}

/// A change to report.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TunnelChange {
    Down(HostId),
    Up(HostId),
}

impl Tunnels {
    /// The hosts whose tunnel was reported as down, each with the time of the first failed probe.
    pub(crate) fn broken(&self) -> BTreeMap<HostId, Instant> {
        let broken = self.silent.iter().filter(|(_, silence)| silence.is_reported);
        broken.map(|(host, silence)| (host.clone(), silence.since)).collect()
    }

    /// Records which hosts responded. A tunnel is reported as down once its probes have been failing for `tolerance`.
    pub(super) fn record(
        &mut self,
        probed: Vec<(HostId, bool)>,
        now: Instant,
        tolerance: Duration,
    ) -> Vec<TunnelChange> {
        let mut changes = Vec::new();
        for (host, responds) in probed {
            if responds {
                let silence = self.silent.remove(&host);
                changes.extend(silence.filter(|silence| silence.is_reported).map(|_| TunnelChange::Up(host)));
                continue;
            }
            let silence =
                self.silent.entry(host.clone()).or_insert(Silence { since: now, is_reported: false });
            if !silence.is_reported && now >= silence.since + tolerance {
                silence.is_reported = true;
                changes.push(TunnelChange::Down(host));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_tunnel_is_reported_after_a_while_and_not_for_one_lost_packet() {
        let (start, tolerance) = (Instant::now(), Duration::from_secs(30));
        let host = |name: &str| name.parse::<HostId>().unwrap();
        let mut tunnels = Tunnels::default();
        let mut record = |second, responds| {
            let now = start + Duration::from_secs(second);
            let changes = tunnels.record(vec![(host("b"), responds), (host("c"), true)], now, tolerance);
            (changes, tunnels.broken().into_keys().collect::<Vec<_>>())
        };
        assert_eq!(record(0, false), (vec![], vec![]));
        assert_eq!(record(12, true), (vec![], vec![]));
        assert_eq!(record(24, false), (vec![], vec![]));
        assert_eq!(record(48, false), (vec![], vec![]));
        assert_eq!(record(54, false), (vec![TunnelChange::Down(host("b"))], vec![host("b")]));
        assert_eq!(record(66, false), (vec![], vec![host("b")]));
        assert_eq!(record(78, true), (vec![TunnelChange::Up(host("b"))], vec![]));
    }
}
