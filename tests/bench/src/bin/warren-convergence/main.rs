//! `warren-convergence`: measures how fast a change reaches all hosts of a simulated region.
//! `make bench ONLY=convergence` runs it.
//!
//! This is a separate program, because the simulation replaces the random number source for the whole process.

mod cell_watch;
mod cells;
mod gossip_cluster;
mod region;
mod startup;
mod statistics;
mod targets;

use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use simulation::runtime;

use region::{Metric, RegionMeasurement};
use statistics::percentile;

/// Replaces libc's allocator, which took a fifth of the run time because simulated hosts allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Size of the largest region measured by default. Larger regions take up to an hour, so `targets` measures them only
/// with `--hosts`.
const REGION_HOSTS_MAX: usize = 100;

#[derive(Parser)]
#[command(about = "Measure how fast a change reaches all hosts")]
struct Arguments {
    /// What to measure
    measurement: Measurement,
    /// Number of hosts; for `targets`, that of the largest region
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..))]
    hosts: Option<u16>,
    /// Seed, for `region` and `cells`
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Measure without eager push, for `region`
    #[arg(long)]
    no_eager_push: bool,
    /// Members per host, for `region`
    #[arg(long, value_name = "M", default_value_t = 5)]
    members: usize,
    /// Hosts per cell, for `cells`
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(5..=1000))]
    cell_hosts: u16,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Measurement {
    /// A large region: changes, idle traffic, dead hosts and a new host
    Region,
    /// The prototype of docs/design/large-regions.md
    Cells,
    /// Regions of several sizes beside their targets, as JSON lines
    Targets,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    runtime::start_log()?;

    runtime::run_seed(arguments.seed, move || measure(arguments))
}

async fn measure(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let hosts = arguments.hosts.map(usize::from);
    match arguments.measurement {
        Measurement::Region => {
            let region = RegionMeasurement {
                hosts: hosts.unwrap_or(1000),
                members: arguments.members,
                eager_push: !arguments.no_eager_push,
            };
            region.measure(metric_printer(region.hosts)).await?;
        }
        Measurement::Cells => {
            let hosts = hosts.unwrap_or(1000);
            cells::measure(hosts, arguments.cell_hosts.into(), metric_printer(hosts)).await?;
        }
        Measurement::Targets => targets::print(&targets::regions(hosts.unwrap_or(REGION_HOSTS_MAX))?)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns a function that prints the metrics of a region as JSON lines.
fn metric_printer(hosts: usize) -> impl Fn(&Metric) -> anyhow::Result<()> {
    #[expect(clippy::disallowed_methods, reason = "progress is in real time")]
    let began = std::time::Instant::now();
    move |metric| {
        let (name, unit) = (metric.name, metric.unit);
        let [p50, p99, max] = [50, 99, 100].map(|at| percentile(&metric.values, at));
        let elapsed = began.elapsed().as_secs_f64();
        eprintln!("{elapsed:>6.0} s  {hosts} hosts, {name}: p50 {p50:.1}, p99 {p99:.1}, max {max:.1} {unit}");
        Ok(writeln!(io::stdout(), "{}", metric.json())?)
    }
}
