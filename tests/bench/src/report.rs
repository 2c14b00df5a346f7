//! Prints benchmark results as a table and as JSON lines.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

/// One benchmark result.
pub struct Row {
    /// What was measured.
    pub metric: String,
    /// The measured value.
    pub value: f64,
    /// Half the width of the value's 95 % confidence interval. A target is met only if the whole interval meets it.
    pub margin: Option<f64>,
    /// Its unit.
    pub unit: String,
    /// The baseline's name and value.
    pub peer: Option<(String, f64)>,
    /// Whether the baseline does so much less that any ratio to it is plausible.
    pub is_peer_distant: bool,
    /// Its target, if it has one.
    pub target: Option<Target>,
}

/// A bound that a result should meet.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// An upper bound.
    AtMost(f64),
    /// A lower bound.
    AtLeast(f64),
}

impl Row {
    /// A duration in milliseconds, without a target.
    pub fn millis(metric: impl Into<String>, value: f64) -> Row {
        Row::figure(metric, "ms", value)
    }

    /// A result without a target.
    pub fn figure(metric: impl Into<String>, unit: &str, value: f64) -> Row {
        Row {
            metric: metric.into(),
            value,
            margin: None,
            unit: unit.into(),
            peer: None,
            is_peer_distant: false,
            target: None,
        }
    }

    /// Sets an upper bound.
    pub fn at_most(mut self, target: f64) -> Row {
        self.target = Some(Target::AtMost(target));
        self
    }

    /// Sets a lower bound.
    pub fn at_least(mut self, target: f64) -> Row {
        self.target = Some(Target::AtLeast(target));
        self
    }

    /// Sets the baseline.
    pub fn beside(mut self, peer: &str, value: f64) -> Row {
        self.peer = Some((peer.to_owned(), value));
        self
    }

    /// Sets a baseline that is known to be a hundred times better or worse.
    pub fn beside_distant(self, peer: &str, value: f64) -> Row {
        Row { is_peer_distant: true, ..self.beside(peer, value) }
    }

    fn ratio(&self) -> Option<f64> {
        let (_, beside) = self.peer.as_ref()?;
        (*beside != 0.0).then(|| self.value / beside)
    }

    fn ok(&self) -> Option<bool> {
        self.target.map(|target| match target {
            Target::AtMost(target) => self.value + self.margin.unwrap_or(0.0) <= target,
            Target::AtLeast(target) => self.value - self.margin.unwrap_or(0.0) >= target,
        })
    }
}

/// Durations, sorted.
pub struct Samples(Vec<Duration>);

impl Samples {
    /// Sorts the durations. Panics if there are none.
    pub fn new(mut durations: Vec<Duration>) -> Samples {
        assert!(!durations.is_empty(), "nothing was measured");
        durations.sort();
        Samples(durations)
    }

    /// The percentile by nearest rank, in milliseconds.
    pub fn percentile(&self, percent: usize) -> f64 {
        let rank = (self.0.len() * percent).div_ceil(100).clamp(1, self.0.len());
        ms(self.0[rank - 1])
    }

    /// The median, in milliseconds.
    pub fn p50(&self) -> f64 {
        self.percentile(50)
    }

    /// The 99th percentile, in milliseconds. With fewer than 100 samples, this is the maximum.
    pub fn p99(&self) -> f64 {
        self.percentile(99)
    }
}

/// Converts a duration to milliseconds.
pub fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Describes the machine that ran the benchmark.
pub fn machine(dir: &Path) {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').take(3).collect::<Vec<_>>().join(" ");
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    println!("{cores} cores, load {load}, Linux {}", kernel.trim());
    println!("state_dir below {}", dir.display());
    let tmpfs = rustix::fs::statfs(dir).is_ok_and(|found| found.f_type == TMPFS_MAGIC);
    if tmpfs {
        println!("state_dir is on tmpfs, where fsync is free: put `target` on disk for realistic results");
    }
}

/// `f_type` of a tmpfs (linux/magic.h).
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// Prints the rows.
pub fn table(rows: &[Row]) {
    println!("\n{:<68} {:>9} {:<5}  {:>10}  {:<4}  baseline", "", "value", "", "target", "");
    for row in rows {
        let target = row.target.map(|target| match target {
            Target::AtMost(target) => format!("≤ {target:.2}"),
            Target::AtLeast(target) => format!("≥ {target:.2}"),
        });
        let target = target.unwrap_or_default();
        let mark = row.ok().map_or("", |ok| if ok { "ok" } else { "MISS" });
        let ratio = row.ratio().map(|ratio| format!(" (× {ratio:.2})")).unwrap_or_default();
        let peer = row.peer.as_ref().map(|(name, value)| format!("{name} {value:.2}{ratio}"));
        println!(
            "{:<68} {:>9.2} {:<5}  {target:>10}  {mark:<4}  {}",
            row.metric,
            row.value,
            row.unit,
            peer.or(row.margin.map(|margin| format!("± {margin:.2} (95 % confidence)"))).unwrap_or_default()
        );
    }
    let with_target: Vec<bool> = rows.iter().filter_map(Row::ok).collect();
    let met = with_target.iter().filter(|ok| **ok).count();
    if !with_target.is_empty() {
        println!("\n{met} of {} targets met", with_target.len());
    }
}

/// Appends the rows to a file of JSON lines. `binary` is null for the current build, and otherwise `WARREN_BIN`.
pub fn append(file: &Path, bench: &str, rows: &[Row]) -> io::Result<()> {
    let mut out = File::options().create(true).append(true).open(file)?;
    let (binary, unix_s) = (std::env::var("WARREN_BIN").ok(), gossip::unix_ns() / 1_000_000_000);
    for row in rows {
        let line = json!({
            "bench": bench,
            "binary": binary,
            "unix_s": unix_s,
            "metric": row.metric,
            "value": row.value,
            "margin": row.margin,
            "unit": row.unit,
            "peer": row.peer.as_ref().map(|(name, _)| name),
            "peer_value": row.peer.as_ref().map(|(_, value)| value),
            "ratio": row.ratio(),
            "target": row.target.map(|(Target::AtMost(target) | Target::AtLeast(target))| target),
            "ok": row.ok(),
        });
        writeln!(out, "{line}")?;
    }
    Ok(())
}

/// The latest value of each row that [`append`] has written for this `binary`.
pub fn latest(target: &Path, binary: Option<&str>) -> BTreeMap<String, f64> {
    let text = fs::read_to_string(target.join("bench.jsonl")).unwrap_or_default();
    let rows = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let rows = rows.filter(|row| row["binary"].as_str() == binary);
    rows.filter_map(|row| Some((row["metric"].as_str()?.to_owned(), row["value"].as_f64()?))).collect()
}

/// Maximum plausible ratio between a result and its baseline. A larger ratio means that one of the programs
/// malfunctioned.
const RATIO_MAX: f64 = 100.0;

/// Rejects results with an implausible ratio to their baseline. Otherwise, a broken baseline would look like a win.
pub fn check_comparisons(rows: &[Row]) -> io::Result<()> {
    for Row { metric, value, unit, peer, .. } in rows.iter().filter(|row| !row.is_peer_distant) {
        if let Some((name, other)) = peer
            && !(1.0 / RATIO_MAX..=RATIO_MAX).contains(&(value / other))
        {
            let figures = format!("{metric}: {value:.1} {unit}, but {other:.1} for {name}");
            return Err(io::Error::other(format!("{figures}. The ratio is implausible: check both setups")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_does_not_work_is_an_error() {
        let check = |peer| check_comparisons(&[Row::figure("TCP", "Mbit/s", 2500.0).beside("peer", peer)]);
        assert!(check(400.0).is_ok());
        assert!([0.1, 0.0, f64::NAN, f64::INFINITY].into_iter().all(|peer| check(peer).is_err()));
        assert!(check_comparisons(&[Row::figure("joins", "s", 90.0).beside_distant("peer", 0.7)]).is_ok());
    }
}
