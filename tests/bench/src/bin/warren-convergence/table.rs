//! Prints all samples next to NetworkDB's.

use std::io;

use super::change::TrackedChange;
use super::model::MODELS;
use super::networkdb::{self, is_faster};
use super::samples::SampleSet;
use super::statistics::percentile;

/// Prints all rows next to NetworkDB's. Returns whether warren is faster at p50, p90 and max in every row. A tie at 0
/// counts as faster.
///
/// # Errors
/// NetworkDB's file is invalid, or `out` cannot be written.
pub fn print(
    out: &mut dyn io::Write,
    samples: &SampleSet,
    changes: &[TrackedChange],
) -> anyhow::Result<bool> {
    writeln!(out, "virtual milliseconds until all hosts have the change: p50 / p90 / max")?;
    writeln!(out, "NetworkDB: zero-delay links, gossip every 200 ms. warren: gossip every 500 ms.")?;
    writeln!(
        out,
        "{:<25}{:>3}  {:>21}  {:>17}  {:>17}  {:>21}  {:>9} {:>7}",
        "", "N", "NetworkDB", "warren, no delay", "0.3-1.5 ms", "no eager push", "B/host", "no push"
    )?;
    let mut never_slower = true;
    for &change in changes {
        for &nodes in change.sizes() {
            let peer = networkdb::row(change, nodes)?;
            let rows = MODELS.map(|model| samples.row(change, nodes, model));
            let bytes = [MODELS[0], MODELS[2]].map(|model| samples.bytes_per_host(change, nodes, model));
            let holds = is_faster(&rows[0], &peer);
            never_slower &= holds;
            writeln!(
                out,
                "{:<25}{nodes:>3}  {:>21}  {:>17}  {:>17}  {:>21}  {:>9.0} {:>7.0}  {}",
                change.name(),
                three(&peer),
                three(&rows[0]),
                three(&rows[1]),
                three(&rows[2]),
                bytes[0],
                bytes[1],
                if holds { "" } else { "SLOWER" }
            )?;
        }
    }
    Ok(never_slower)
}

fn three(sorted: &[f64]) -> String {
    let [p50, p90, max] = [50, 90, 100].map(|at| percentile(sorted, at));
    format!("{p50:.0} / {p90:.0} / {max:.0}")
}
