//! `warren-convergence`: measures how fast a change reaches all hosts, using the same changes, region sizes and CSV
//! columns as NetworkDB's test. `make bench ONLY=convergence` runs it.
//!
//! NetworkDB's test uses zero-delay links and gossips every 200 ms, so the main model also uses zero-delay links. The
//! other models add link delays of 0.3 to 1.5 ms, disable eager push, or both. Without eager push, a change spreads
//! only by gossip, every 500 ms.
//!
//! This is a separate program, because the simulation replaces the random number source for the whole process.

mod cell_watch;
mod cells;
mod change;
mod gossip_cluster;
mod measure;
mod model;
mod networkdb;
mod page;
mod region;
mod sample;
mod samples;
mod statistics;
mod table;
mod targets;

use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use simulation::{runtime, seeds};

use change::TrackedChange;
use measure::Measurement;
use model::{Links, Model};
use region::{Metric, RegionMeasurement};
use sample::COLUMNS;
use samples::SampleSet;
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
    /// What to measure; pass an unknown name to list the measurements
    #[arg(value_parser = Selection::find)]
    measurement: Selection,
    /// Number of hosts; when measuring one kind of change, takes a single sample at this size
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..))]
    hosts: Option<u16>,
    /// Seed for a single sample or a region
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Take samples with all seeds from A to B
    #[arg(long, value_name = "A..B", value_parser = seeds::parse, conflicts_with = "seed")]
    seeds: Option<RangeInclusive<u64>>,
    /// Link delay, for a single sample
    #[arg(long, value_enum, default_value_t = Links::Instant)]
    links: Links,
    /// Measure without eager push
    #[arg(long)]
    no_eager_push: bool,
    /// Members per host, for `region`
    #[arg(long, value_name = "M", default_value_t = 5)]
    members: usize,
    /// Hosts per cell, for `cells`
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(5..=1000))]
    cell_hosts: u16,
    /// Write the samples to FILE, with NetworkDB's columns
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Write an HTML report to FILE
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

/// What to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Selection {
    /// All changes.
    All,
    /// One change.
    One(TrackedChange),
    /// A large region.
    Region,
    /// The prototype of a region that is divided into cells.
    Cells,
    /// Everything that has a target.
    Targets,
}

impl Selection {
    fn find(name: &str) -> Result<Selection, String> {
        match name {
            "all" => Ok(Selection::All),
            "region" => Ok(Selection::Region),
            "cells" => Ok(Selection::Cells),
            "targets" => Ok(Selection::Targets),
            name => TrackedChange::find(name).map(Selection::One).ok_or_else(Selection::list),
        }
    }

    fn list() -> String {
        let changes = change::ALL.map(|change| (change.name(), change.about()));
        let names = [
            ("targets", "everything that has a target, as JSON lines"),
            ("region", "a large region: changes, idle traffic, dead hosts and a new host"),
            ("cells", "the prototype of docs/design/large-regions.md"),
            ("all", "all of the following, compared with NetworkDB"),
        ];
        let lines: Vec<_> =
            names.into_iter().chain(changes).map(|(name, about)| format!("{name:24} {about}")).collect();
        format!("the measurements are\n  {}", lines.join("\n  "))
    }

    fn changes(self) -> Vec<TrackedChange> {
        match self {
            Selection::All | Selection::Targets => change::ALL.to_vec(),
            Selection::One(one) => vec![one],
            Selection::Region | Selection::Cells => Vec::new(),
        }
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    runtime::start_log()?;
    let Arguments { measurement, hosts, seed, members, no_eager_push, links, .. } = arguments;
    let eager_push = !no_eager_push;
    match (measurement, hosts) {
        (Selection::One(change), Some(hosts)) if arguments.seeds.is_none() => {
            let model = Model { links, eager_push };
            runtime::run_seed(seed, move || measure_change(change, hosts.into(), model))
        }
        (Selection::Region, hosts) => {
            let region = RegionMeasurement { hosts: hosts.unwrap_or(1000).into(), members, eager_push };
            runtime::run_seed(seed, move || async move {
                region.measure(metric_printer(region.hosts)).await.map(|()| ExitCode::SUCCESS)
            })
        }
        (Selection::Cells, hosts) => {
            let (hosts, cell_hosts) = (hosts.unwrap_or(1000).into(), arguments.cell_hosts.into());
            runtime::run_seed(seed, move || async move {
                cells::measure(hosts, cell_hosts, metric_printer(hosts)).await.map(|()| ExitCode::SUCCESS)
            })
        }
        _ => measure_all(&arguments),
    }
}

/// Takes one sample and prints it.
async fn measure_change(change: TrackedChange, hosts: usize, model: Model) -> anyhow::Result<ExitCode> {
    let Measurement { sample, bytes_per_host } = measure::measure(change, hosts, model.settings()).await?;
    writeln!(io::stdout(), "{COLUMNS},BytesPerHost\n{sample},{bytes_per_host}")?;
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

/// Takes all samples, prints them next to NetworkDB's, and writes the files.
fn measure_all(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let Arguments { measurement, hosts, seeds, csv, report, .. } = arguments;
    let changes = measurement.changes();
    let samples = SampleSet::take(&changes, seeds.clone())?;
    let for_targets = *measurement == Selection::Targets;
    // With JSON lines on stdout, the table goes to stderr.
    let mut table: Box<dyn io::Write> =
        if for_targets { Box::new(io::stderr()) } else { Box::new(io::stdout()) };
    let never_slower = table::print(&mut *table, &samples, &changes)?;
    if let Some(file) = csv {
        for file in samples.write(file)? {
            writeln!(table, "wrote {}", file.display())?;
        }
    }
    let hosts_max = match measurement {
        Selection::Targets => hosts.map_or(REGION_HOSTS_MAX, usize::from),
        Selection::All if report.is_some() => REGION_HOSTS_MAX,
        _ => 0,
    };
    let regions = targets::regions(hosts_max)?;
    if let Some(file) = report {
        let command: Vec<String> = std::env::args().skip(1).collect();
        page::page(&samples, &regions, &format!("warren-convergence {}", command.join(" ")))?.write(file)?;
        writeln!(table, "wrote {}", file.display())?;
    }
    if for_targets {
        targets::print(&samples, &regions)?;
    }
    Ok(if never_slower || for_targets { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
