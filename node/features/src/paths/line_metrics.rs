//! The metrics of the lines to other hosts. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use gossip::id::HostId;
use node_state::metrics::Samples;

use super::report::LineDetail;

/// How many lines have series of their own. Without a limit, a region's series would grow with the square of its hosts.
const SERIES_MAX: usize = 16;

struct SampledLine<'l> {
    peer: &'l HostId,
    line: LineDetail,
    rtt_us: Option<u64>,
}

pub(super) fn sample(
    samples: &mut Samples,
    lines: &BTreeMap<HostId, LineDetail>,
    rtt_us: impl Fn(&HostId) -> Option<u64>,
) {
    let bad = lines.values().filter(|line| line.fault.is_some()).count();
    samples.add("lines", &[("state", "good")], (lines.len() - bad) as f64);
    samples.add("lines", &[("state", "bad")], bad as f64);

    for SampledLine { peer, line, rtt_us } in worst(lines, rtt_us) {
        let labels = [("peer", peer.as_str())];
        samples.add("line_bad", &labels, f64::from(line.fault.is_some()));
        samples.add("line_loss_ratio", &labels, line.loss);
        if let Some(rtt_us) = rtt_us {
            samples.add("line_rtt_seconds", &labels, rtt_us as f64 / 1e6);
        }
    }
}

fn worst(
    lines: &BTreeMap<HostId, LineDetail>,
    rtt_us: impl Fn(&HostId) -> Option<u64>,
) -> Vec<SampledLine<'_>> {
    let mut worst = Vec::new();
    for (peer, line) in lines {
        worst.push(SampledLine { peer, line: *line, rtt_us: rtt_us(peer) });
    }

    // The figures are rounded, so that jitter does not choose other series at each scrape.
    worst.sort_by_key(|of| {
        let loss_percent = (100.0 * of.line.loss) as u32;
        let distance = (of.rtt_us.unwrap_or(0) / 10_000).checked_ilog2();
        Reverse((of.line.fault.is_some(), loss_percent, distance))
    });
    worst.truncate(SERIES_MAX);
    worst
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::report::LineFault;

    #[test]
    fn a_large_region_has_series_for_its_worst_lines_whatever_the_jitter() {
        let good = LineDetail { loss: 0.0, outages: 0, fault: None, avoided: false };
        let mut lines = BTreeMap::<HostId, LineDetail>::new();
        for number in 0..500 {
            lines.insert(format!("h{number:03}").parse().unwrap(), good);
        }
        lines.insert("lossy".parse().unwrap(), LineDetail { loss: 0.04, ..good });
        lines.insert("sick".parse().unwrap(), LineDetail { fault: Some(LineFault::Flapping), ..good });
        lines.insert("remote".parse().unwrap(), good);

        let chosen = worst(&lines, |peer| match peer.as_str() {
            "remote" => Some(80_000),
            "h400" => Some(3_000),
            _ => Some(200),
        });

        let peers = Vec::from_iter(chosen.iter().map(|of| of.peer.as_str()));
        assert_eq!(peers.len(), SERIES_MAX);
        assert_eq!(peers[..5], ["sick", "lossy", "remote", "h000", "h001"]);
    }
}
