//! Compares the results with their targets and prints them as JSON lines for `make bench`.

use std::io::{self, Write as _};
use std::process::Output;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use simulation::processes;

/// The measured regions: number of hosts, and whether eager push is enabled.
const REGIONS: [(usize, bool); 5] = [(25, true), (100, true), (500, true), (1000, true), (1000, false)];

/// The metrics of a region.
pub struct RegionResult {
    /// Number of hosts.
    pub hosts: usize,
    /// Whether changes were pushed immediately.
    pub eager_push: bool,
    /// The output of [`Metric::json`](super::region::Metric::json).
    pub metrics: Vec<Value>,
}

impl RegionResult {
    /// The metric with this name.
    pub fn metric(&self, name: &str) -> Option<&Value> {
        self.metrics.iter().find(|metric| metric["metric"] == name)
    }
}

/// Measures all regions with at most `hosts_max` hosts, each in its own process.
///
/// # Errors
/// A run failed.
pub fn regions(hosts_max: usize) -> anyhow::Result<Vec<RegionResult>> {
    // Start the longest runs first.
    let regions: Vec<_> = REGIONS.into_iter().rev().filter(|(hosts, _)| *hosts <= hosts_max).collect();
    ensure!(!regions.is_empty(), "the smallest region has {} hosts", REGIONS[0].0);

    let runs: Vec<Vec<String>> =
        regions.iter().map(|&(hosts, eager_push)| arguments(hosts, eager_push)).collect();
    let metrics = processes::run("regions", &runs, read)?;
    let measured = regions.into_iter().zip(metrics);
    let result = |((hosts, eager_push), metrics)| RegionResult { hosts, eager_push, metrics };
    Ok(measured.map(result).rev().collect())
}

/// Prints a JSON object for each result.
///
/// # Errors
/// Stdout is closed.
pub fn print(regions: &[RegionResult]) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    for row in regions.iter().flat_map(region_rows) {
        writeln!(out, "{row}")?;
    }
    Ok(())
}

fn arguments(hosts: usize, eager_push: bool) -> Vec<String> {
    let mut arguments: Vec<String> = ["region", "--hosts"].map(str::to_owned).into();
    arguments.push(hosts.to_string());
    if !eager_push {
        arguments.push("--no-eager-push".into());
    }
    arguments
}

/// Parses the metrics in a region's output.
fn read(arguments: &[String], output: Output) -> anyhow::Result<Vec<Value>> {
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        bail!("{}: {text}{}", arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    }
    text.lines().map(|line| serde_json::from_str(line).context("invalid metric")).collect()
}

fn row(metric: String, value: f64, unit: &str, peer: Option<(&str, f64)>, target: Option<f64>) -> Value {
    let (name, peer_value) = peer.unzip();
    json!({
        "metric": metric, "value": value, "unit": unit,
        "peer": name, "peer_value": peer_value, "target": target,
    })
}

/// Metric, percentile, target, and another product's value.
type MetricTarget = (&'static str, &'static str, Option<f64>, Option<(&'static str, f64)>);

fn region_rows(region: &RegionResult) -> Vec<Value> {
    let RegionResult { hosts, eager_push, .. } = *region;
    let large = hosts == 1000 && eager_push;
    let target_if = |applies: bool, target: f64| applies.then_some(target);
    let (detected, detected_max) = if hosts > 500 { (9_000.0, 12_000.0) } else { (5_000.0, 6_500.0) };
    let memberlist = |at25, at100| match hosts {
        25 => Some(("memberlist", at25)),
        100 => Some(("memberlist", at100)),
        _ => None,
    };
    let plain = |at100, at1000| match hosts {
        100 => Some(("plain chitchat", at100)),
        1000 => Some(("plain chitchat", at1000)),
        _ => None,
    };
    let traffic = match hosts {
        100 => Some(14_000.0),
        1000 => Some(14_400.0),
        _ => None,
    };
    let plain_1000 = |value| (hosts == 1000).then_some(("plain chitchat", value));
    let repeated = "write, 10 % loss repaired after 30 ms";
    let lost = "write, 10 % loss";
    let revoked = "revoked host removed from view";
    let targets: [MetricTarget; 22] = [
        ("write", "p50", None, None),
        ("write", "p99", target_if(large, 30.0), plain_1000(1900.0)),
        ("write", "max", target_if(large, 1000.0), None),
        (repeated, "p99", target_if(large, 30.0), None),
        (repeated, "max", target_if(large, 1000.0), None),
        (lost, "p99", target_if(large, 30.0), None),
        (lost, "max", target_if(large, 1000.0), None),
        ("new host joining", "max", target_if(large, 1000.0), plain_1000(9300.0)),
        ("cold start of all hosts", "max", target_if(large, 30_000.0), None),
        ("dead host removed from DNS", "p50", Some(detected), memberlist(7_000.0, 10_000.0)),
        ("dead host removed from DNS", "max", Some(detected_max), memberlist(9_000.0, 13_000.0)),
        (revoked, "p50", None, None),
        (revoked, "p99", target_if(large, 1000.0), None),
        (revoked, "max", None, None),
        ("live hosts missing from DNS", "max", Some(0.0), None),
        ("live hosts missing from DNS, 10 % loss", "max", Some(0.0), None),
        ("traffic of an idle host", "p50", traffic, plain(24_200.0, 122_000.0)),
        ("write under a load of 400 writes/s", "p99", None, None),
        ("eager push traffic per write", "p50", None, None),
        ("CPU time for 20 idle seconds", "max", None, None),
        ("memory after the cold start", "max", None, None),
        ("memory after the join", "max", None, None),
    ];
    let row = |(metric, percentile, target, peer): MetricTarget| {
        let result = region.metric(metric)?;
        let how = if eager_push { "" } else { ", no eager push" };
        let name = format!("{hosts} hosts × 5{how}, {metric}: {percentile}");
        let unit = result["unit"].as_str().unwrap_or_default();
        // The targets are for regions with eager push.
        Some(self::row(name, result[percentile].as_f64()?, unit, peer, target.filter(|_| eager_push)))
    };
    targets.into_iter().filter_map(row).collect()
}
