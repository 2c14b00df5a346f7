//! Runs one seed of a script or of random faults, checks the invariants, and prints the result.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::arguments::Arguments;
use crate::cluster::{Cluster, RegionPlan, Timers};
use crate::operation::Operation;
use crate::report::{self, Page};
use crate::run_log::RunLog;
use crate::runner::Runner;
use crate::scenario::random;
use crate::scenario::script::Script;
use crate::trace::Trace;
use crate::{failure, runtime, seeds};

/// Number of events that are kept for a failure or a report.
const KEPT_EVENTS: usize = 20_000;
/// The defaults of `--events` and `--virtual-seconds`.
const EVENTS: usize = 60;
const RANDOM_SECONDS: u64 = 60;

/// The region of a random run, as a script without steps.
pub fn random_region(arguments: &Arguments, seed: u64) -> Script {
    // The faults have a generator of their own.
    let hosts = arguments.hosts.unwrap_or_else(|| random::hosts(&mut SmallRng::seed_from_u64(!seed)));
    Script { hosts, timers: Timers::Short, seed: None, steps: Vec::new() }
}

pub async fn run(arguments: Arguments, script: Script, seed: u64) -> anyhow::Result<ExitCode> {
    let region = RegionPlan::numbered(script.hosts, script.timers, runtime::epoch_ns(seed))?;
    let mut runner = Runner::new(Cluster::new(region, Trace::begin(KEPT_EVENTS))?);
    runner.run_log = arguments.report.is_some().then(RunLog::begin);
    runner.record =
        arguments.record.as_ref().map(File::create).transpose().context("cannot record the steps")?;

    let result = match arguments.scenario() {
        Some(_) => run_steps(&mut runner, &arguments, script.steps).await,
        None => run_random(&mut runner, &arguments, seed).await,
    };
    runner.progress.end();
    runner.cluster.hash_traffic();

    if let Some(file) = &arguments.report {
        page(&runner, &arguments, seed, result.as_ref().err()).write(file)?;
    }
    let mut out = io::stdout().lock();
    if let Err(error) = &result {
        let failure = failure::describe(seed, error, &runner.cluster, arguments.events.unwrap_or(EVENTS));
        writeln!(out, "{failure}  repeat with: {}", arguments.command(seed))?;
        if arguments.record.is_none() {
            writeln!(out, "  add --save DIR to shrink this run into a scenario file")?;
        }
        writeln!(out, "  commit {}, binary {}", report::COMMIT, report::binary_hash())?;
    }
    writeln!(out, "{}", summary(&runner, seed)).context("stdout")?;
    Ok(if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn run_steps(runner: &mut Runner, arguments: &Arguments, steps: Vec<Operation>) -> anyhow::Result<()> {
    let shortest = Duration::from_secs(arguments.virtual_seconds.unwrap_or(0));
    runner.planned = shortest.max(steps.iter().map(Operation::wait_time).sum());
    runner.run_all(steps).await?;
    runner.run_all(shortest.checked_sub(runner.cluster.trace.elapsed()).map(Operation::Wait)).await
}

async fn run_random(runner: &mut Runner, arguments: &Arguments, seed: u64) -> anyhow::Result<()> {
    let duration = Duration::from_secs(arguments.virtual_seconds.unwrap_or(RANDOM_SECONDS));
    runner.planned = duration;

    let mut drawn = BTreeSet::new();
    let result = random::run(runner, seed, duration, &mut drawn).await;
    if arguments.drawn {
        eprintln!("{}{}", seeds::DRAWN, Vec::from_iter(drawn).join(" "));
    }
    result
}

/// The HTML report of a run.
fn page(runner: &Runner, arguments: &Arguments, seed: u64, error: Option<&anyhow::Error>) -> Page {
    let (trace, model) = (&runner.cluster.trace, &runner.cluster.model);
    let scenario = arguments.scenario().unwrap_or("random scenario");
    let mut page = Page::new(&format!("Seed {seed}: {scenario}"), &arguments.command(seed));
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
         {rules}{} short digests matched and {} did not, {} events, trace {:016x}",
        trace.elapsed().as_secs_f64(),
        runner.cluster.hosts.len(),
        model.attached,
        model.failed_attaches.len(),
        model.slowest_attach.as_secs_f64(),
        settled_after.as_secs_f64(),
        runner.cluster.short_digests("matched"),
        runner.cluster.short_digests("mismatched"),
        trace.count(),
        trace.hash()
    )
}
