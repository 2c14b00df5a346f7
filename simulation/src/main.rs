//! Runs seeds and scenarios on the command line.

use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use simulation::cluster::{Cluster, RegionPlan, Timers};
use simulation::operation::Operation;
use simulation::report::{self, Page};
use simulation::run_log::RunLog;
use simulation::runner::Runner;
use simulation::scenario::{self, Scenario, Size, random};
use simulation::trace::Trace;
use simulation::{failure, runtime, seeds};

/// Replaces libc's allocator, which took a fifth of the run time because simulated hosts allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "Simulate a region of real agents and check its invariants")]
struct Arguments {
    /// Number of hosts [default: the scenario's own size, or 5 to 50 depending on the seed]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    hosts: Option<u16>,
    /// Random seed for the run
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run all seeds from A to B on all cores
    #[arg(long, value_name = "A..B", value_parser = seeds::parse, conflicts_with = "seed")]
    seeds: Option<RangeInclusive<u64>>,
    /// Run a named scenario instead of a random one; pass an unknown name to list the scenarios
    #[arg(long, value_name = "NAME", value_parser = find_scenario)]
    scenario: Option<&'static Scenario>,
    /// Members per host in the large-region scenario
    #[arg(long, value_name = "M", default_value_t = 5)]
    members: usize,
    /// How long a random scenario injects faults, in virtual seconds
    #[arg(long, value_name = "T", default_value_t = 60)]
    virtual_seconds: u64,
    /// With --seeds: save results in FILE, and skip seeds that have passed with the same binary
    #[arg(long, value_name = "FILE", requires = "seeds")]
    resume: Option<PathBuf>,
    /// Maximum number of events to print for a failed run
    #[arg(long, value_name = "N", default_value_t = 60)]
    events: usize,
    /// Write an HTML report to FILE
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

fn find_scenario(name: &str) -> Result<&'static Scenario, String> {
    scenario::find(name).ok_or_else(|| {
        let names: Vec<_> =
            scenario::SCENARIOS.iter().map(|s| format!("{:24} {}", s.name, s.about)).collect();
        format!("the scenarios are\n  {}", names.join("\n  "))
    })
}

impl Arguments {
    /// The arguments that a run depends on, except for its seed.
    fn common(&self) -> Vec<String> {
        let hosts = self.hosts.map(|hosts| ["--hosts".to_owned(), hosts.to_string()]);
        let scenario = self.scenario.map(|scenario| ["--scenario".to_owned(), scenario.name.to_owned()]);
        let members = self.scenario.map(|_| ["--members".to_owned(), self.members.to_string()]);
        let virtual_seconds = ["--virtual-seconds".to_owned(), self.virtual_seconds.to_string()];
        hosts.into_iter().chain(scenario).chain(members).chain([virtual_seconds]).flatten().collect()
    }

    /// The command that repeats the run.
    fn command(&self) -> String {
        format!("simulation --seed {} {}", self.seed, self.common().join(" "))
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    runtime::start_log()?;
    match arguments.seeds.clone() {
        Some(seeds) => seeds::run_all(seeds, &arguments.common(), arguments.resume.as_deref()),
        None => runtime::run_seed(arguments.seed, move || run(arguments)),
    }
}

async fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let seed = arguments.seed;
    let mut rng = SmallRng::seed_from_u64(seed);
    let random_hosts = random::hosts(&mut rng);
    let scenario = arguments.scenario;
    let hosts = arguments.hosts.unwrap_or_else(|| scenario.map_or(random_hosts, |scenario| scenario.hosts));
    // Wall clocks start after 2023, at a different time for each seed.
    let epoch_ns = (1_700_000_000 + seed % 100_000_000) * 1_000_000_000;
    let size = Size { hosts: hosts.into(), members: arguments.members };
    let operations = scenario.map(|scenario| (scenario.operations)(size));
    let cluster =
        Cluster::new(RegionPlan::numbered(hosts, Timers::Short, epoch_ns)?, Trace::begin(KEPT_EVENTS))?;
    let mut runner = Runner::new(cluster);
    let report = arguments.report.as_deref();
    runner.run_log = report.map(|_| RunLog::begin());
    let result = match operations {
        Some(operations) => {
            runner.planned = operations.iter().map(Operation::wait_time).sum();
            runner.run_all(operations).await
        }
        None => {
            let duration = Duration::from_secs(arguments.virtual_seconds);
            runner.planned = duration;
            random::run(&mut runner, &mut rng, duration, &mut Default::default()).await
        }
    };
    runner.progress.end();
    runner.cluster.hash_traffic();
    if let Some(file) = report {
        page(&runner, &arguments, result.as_ref().err()).write(file)?;
    }
    let mut out = io::stdout().lock();
    if let Err(error) = &result {
        let failure = failure::describe(seed, error, &runner.cluster, arguments.events);
        writeln!(out, "{failure}  repeat with: {}", arguments.command())?;
        writeln!(out, "  commit {}, binary {}", report::COMMIT, report::binary_hash())?;
    }
    writeln!(out, "{}", summary(&runner, seed)).context("stdout")?;
    Ok(if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Number of events that are kept for a failure or a report.
const KEPT_EVENTS: usize = 20_000;

/// The HTML report of a run.
fn page(runner: &Runner, arguments: &Arguments, error: Option<&anyhow::Error>) -> Page {
    let seed = arguments.seed;
    let (trace, model) = (&runner.cluster.trace, &runner.cluster.model);
    let scenario = arguments.scenario.map_or("random scenario", |scenario| scenario.name);
    let mut page = Page::new(&format!("Seed {seed}: {scenario}"), &arguments.command());
    if let Some(error) = error {
        page.error(&failure::describe(seed, error, &runner.cluster, 0));
    }
    let headline = |figure: String, label: &str| (figure, label.to_owned());
    page.headlines(&[
        headline(if error.is_none() { "passed" } else { "failed" }.into(), "result"),
        headline(runner.cluster.hosts.len().to_string(), "hosts"),
        headline(format!("{:.1} s", trace.elapsed().as_secs_f64()), "virtual time"),
        headline(model.attached.to_string(), "successful attaches"),
        headline(
            format!("{:016x}", trace.hash()),
            "trace hash, identical for the same seed, binary and arguments",
        ),
    ]);
    if let Some(run_log) = &runner.run_log {
        run_log.add_charts(&mut page);
    }
    page.section("Events", "The last events by virtual time, oldest first. Operations are blue.");
    page.timeline(&trace.last());
    page
}

fn summary(runner: &Runner, seed: u64) -> String {
    let (trace, model) = (&runner.cluster.trace, &runner.cluster.model);
    let rules = runner
        .rules_took
        .iter()
        .max()
        .map(|took| format!("rules in force within {} ms, ", took.as_millis()))
        .unwrap_or_default();
    let settled_after = runner.settled_after.iter().max().copied().unwrap_or_default();
    format!(
        "seed {seed}: {:.1} virtual s, {} hosts, {} attaches ({} failed, slowest {:.1} s), settled within {:.1} s, \
         {rules}{} events, trace {:016x}",
        trace.elapsed().as_secs_f64(),
        runner.cluster.hosts.len(),
        model.attached,
        model.failed_attaches.len(),
        model.slowest_attach.as_secs_f64(),
        settled_after.as_secs_f64(),
        trace.count(),
        trace.hash()
    )
}
