//! Results of NetworkDB's own test; `tests/bench/peers/README.md` describes them.

use super::change::TrackedChange;
use super::sample::{self, Sample};
use super::statistics::{ms, percentile, sorted};

const QUIET: &str = include_str!("../../../peers/networkdb-quiet.csv");
const CHURN: &str = include_str!("../../../peers/networkdb-churn.csv");

/// The sorted durations of all samples of a change, in milliseconds.
///
/// # Errors
/// The file is invalid.
pub fn row(change: TrackedChange, nodes: usize) -> anyhow::Result<Vec<f64>> {
    let samples = sample::parse(if change.is_churned() { CHURN } else { QUIET })?;
    let of_row = |sample: &&Sample| sample.perturbation == change.name() && sample.nodes == nodes;
    Ok(sorted(samples.iter().filter(of_row).map(|sample| ms(sample.elapsed))))
}

/// Whether `ours` is lower than `peer` at p50, p90 and the maximum. A tie at 0 counts as lower.
pub fn is_faster(ours: &[f64], peer: &[f64]) -> bool {
    [50, 90, 100].iter().all(|&at| {
        let (ours, peer) = (percentile(ours, at), percentile(peer, at));
        ours < peer || (ours == 0.0 && peer == 0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::super::change;
    use super::*;

    #[test]
    fn networkdbs_files_have_all_rows() {
        for change in change::ALL {
            for &nodes in change.sizes() {
                let row = row(change, nodes).unwrap();
                let name = change.name();
                assert_eq!(row.len() as u64, change.repetitions(), "{name} {nodes}");
                let is_instant = change == TrackedChange::JoinPopulatedNetwork;
                assert!(row.iter().all(|ms| (*ms == 0.0) == is_instant), "{name} {nodes}");
            }
        }
    }

    #[test]
    fn zero_counts_as_fast_as_zero() {
        for (ours, peer, expected) in [
            (&[6.0, 7.0][..], &[200.0, 400.0][..], true),
            (&[0.0], &[0.0], true),
            (&[1.0], &[0.0], false),
            (&[200.0], &[200.0], false),
            (&[1.0, 500.0], &[200.0, 400.0], false),
        ] {
            assert_eq!(is_faster(ours, peer), expected, "{ours:?} {peer:?}");
        }
    }
}
