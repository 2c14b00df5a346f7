//! A sample, and NetworkDB's file format.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, ensure};

/// The columns of NetworkDB's files.
pub const COLUMNS: &str =
    "Perturbation,Nodes,Converged,VirtualConvergence(ns),Polls,GossipDeliveries,BulkSyncDeliveries";

/// One convergence measurement, which is one row of a CSV file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    /// The change's name in NetworkDB's test.
    pub perturbation: String,
    /// Number of hosts.
    pub nodes: usize,
    /// Number of measured hosts.
    pub converged: usize,
    /// Time until all measured hosts had the change.
    pub elapsed: Duration,
    /// Number of checks, one per millisecond.
    pub polls: usize,
    /// Number of other hosts that received the change by eager push. In NetworkDB's files, this column counts
    /// deliveries by gossip.
    pub pushed: usize,
    /// Number of other hosts that received the change by gossip or in a snapshot. In NetworkDB's files, this column
    /// counts deliveries by bulk sync.
    pub repaired: usize,
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sample { perturbation, nodes, converged, elapsed, polls, pushed, repaired } = self;
        write!(f, "{perturbation},{nodes},{converged},{},{polls},{pushed},{repaired}", elapsed.as_nanos())
    }
}

impl FromStr for Sample {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Sample> {
        let fields: Vec<&str> = line.trim_end().split(',').collect();
        ensure!(
            fields.len() == COLUMNS.split(',').count(),
            "`{line}` has the wrong number of columns: {}",
            fields.len()
        );
        let number =
            |at: usize| fields[at].parse::<u64>().with_context(|| format!("column {} of `{line}`", at + 1));
        let count = |at: usize| number(at).map(|number| number as usize);
        Ok(Sample {
            perturbation: fields[0].to_owned(),
            nodes: count(1)?,
            converged: count(2)?,
            elapsed: Duration::from_nanos(number(3)?),
            polls: count(4)?,
            pushed: count(5)?,
            repaired: count(6)?,
        })
    }
}

/// Parses a CSV file of samples.
///
/// # Errors
/// The header or a row is invalid.
pub fn parse(text: &str) -> anyhow::Result<Vec<Sample>> {
    let mut lines = text.lines();
    let columns = lines.next().unwrap_or_default();
    ensure!(columns == COLUMNS, "unexpected columns: `{columns}`");
    lines.filter(|line| !line.is_empty()).map(str::parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parsed_sample_is_written_unchanged() {
        let line = "create-entry-under-churn,25,24,1581000000,1582,3,20";
        let sample: Sample = line.parse().unwrap();
        assert_eq!((sample.converged, sample.elapsed), (24, Duration::from_millis(1581)));
        assert_eq!(sample.to_string(), line);
        for wrong in ["create-entry,2,2,1,1,1", "create-entry,2,2,x,1,1,0", ""] {
            assert!(wrong.parse::<Sample>().is_err(), "{wrong}");
        }
    }
}
