//! Reports a full neighbour table. The kernel then drops packets to new neighbours, which looks like a firewall.

use std::sync::Arc;
use std::time::Duration;

use netplumb::netlink::NeighbourTable;
use node_agent::{FindingSlot, interval};
use node_state::config::Config;
use node_state::finding::Finding;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long an overflow is reported, unless the limit is raised. It comes and goes with the traffic.
const REPORT_TIME: Duration = Duration::from_secs(600);

/// The recent history of one table.
struct WatchedTable {
    is_ipv6: bool,
    last: Option<NeighbourTable>,
    overflowed_at: Option<Instant>,
}

pub(super) async fn watch(config: Arc<Config>, findings: FindingSlot) {
    let mut tables = [false, true].map(|is_ipv6| WatchedTable { is_ipv6, last: None, overflowed_at: None });
    let mut tick = interval(CHECK_INTERVAL);
    loop {
        tick.tick().await;
        for table in &mut tables {
            match NeighbourTable::read(table.is_ipv6) {
                Ok(Some(read)) => table.update(read, Instant::now()),
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "cannot read the neighbour table"),
            }
        }
        findings.set(tables.iter().filter_map(|table| table.finding(config.host.as_str())));
    }
}

impl WatchedTable {
    fn update(&mut self, read: NeighbourTable, now: Instant) {
        let Some(last) = self.last.replace(read) else { return };

        if read.limit > last.limit {
            self.overflowed_at = None;
        } else if read.overflows > last.overflows {
            self.overflowed_at = Some(now);
        }
        self.overflowed_at.take_if(|at| now - *at >= REPORT_TIME);
    }

    fn finding(&self, host: &str) -> Option<Finding> {
        self.overflowed_at?;
        let limit = u64::from(self.last?.limit);
        let settings = if self.is_ipv6 { "net.ipv6.neigh.default" } else { "net.ipv4.neigh.default" };

        let what = format!(
            "the kernel's neighbour table has overflowed at {limit} entries, so this host has dropped packets to other hosts \
             or to containers, as a firewall would"
        );
        let command =
            format!("sysctl -w {settings}.gc_thresh2={} {settings}.gc_thresh3={}", 4 * limit, 8 * limit);
        let fix = format!("run `{command}`, and add both settings to a file in /etc/sysctl.d");
        Some(Finding::warning("neighbours-full", host, what, fix).repaired_by(host, command))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_overflow_is_reported_until_the_limit_is_raised_or_it_is_old() {
        let start = Instant::now();
        let mut table = WatchedTable { is_ipv6: false, last: None, overflowed_at: None };

        for (seconds, limit, overflows, is_reported) in [
            (0, 1024, 7, false),
            (5, 1024, 8, true),
            (600, 1024, 8, true),
            (605, 1024, 8, false),
            (610, 1024, 9, true),
            (615, 8192, 10, false),
            (620, 8192, 11, true),
        ] {
            table.update(NeighbourTable { limit, overflows }, start + Duration::from_secs(seconds));
            assert_eq!(table.finding("a").is_some(), is_reported, "after {seconds} s");
        }
    }
}
