//! Runs one seed of a rehearsal, and prints the result.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;

use super::arguments::Arguments;
use crate::rehearsal::plan::Plan;
use crate::rehearsal::{self, file, page, summary};
use crate::report::Page;
use crate::runtime;
use crate::source::Source;

pub fn prepare(arguments: &Arguments, source: &Source) -> anyhow::Result<Plan> {
    let name = &source.name;
    let shortest = Duration::from_secs(arguments.virtual_seconds.unwrap_or(0));
    ensure!(shortest <= file::DURATION_MAX, "--virtual-seconds is too high: a rehearsal lasts at most 2h");
    let plan = file::parse(source, shortest).map_err(|mistake| source.explain(&mistake))?;

    ensure!(arguments.hosts.is_none(), "--hosts does not apply to {name}\nhint: change `hosts` in its zones");
    ensure!(
        arguments.events.is_none() && arguments.save.is_none(),
        "--events and --save are for tests of the invariants, and {name} is a rehearsal"
    );
    if let Some(report) = &arguments.report {
        check_report_path(report, arguments.scenario())?;
    }
    Ok(plan)
}

/// `NAME.report.html` in the current directory.
pub fn default_report(arguments: &Arguments) -> PathBuf {
    let name = Path::new(arguments.scenario().unwrap_or_default()).file_stem().unwrap_or_default();
    format!("{}.report.html", name.display()).into()
}

pub async fn run(arguments: Arguments, plan: Plan, seed: u64) -> anyhow::Result<ExitCode> {
    let outcome = rehearsal::run(&plan, runtime::epoch_ns(seed)).await?;
    let is_met = outcome.verdicts(&plan).iter().all(|verdict| verdict.is_met);

    let mut out = io::stdout().lock();
    if arguments.json {
        writeln!(out, "{}", summary::json(&plan, &outcome))?;
    } else {
        let result = if is_met { "" } else { ", and an expectation is not met" };
        writeln!(out, "seed {seed}: {}{result}", summary::size(&plan))?;
        writeln!(out, "{}", summary::lines(&plan, &outcome).join("\n"))?;
    }

    if let Some(path) = &arguments.report {
        let title =
            if plan.about.is_empty() { arguments.scenario().unwrap_or_default() } else { &plan.about };
        let mut page = Page::new(title, &arguments.command(seed));
        page::fill(&mut page, &plan, &outcome);
        page.write(path)?;
        if !arguments.json {
            writeln!(out, "report: {}", path.display())?;
        }
    }
    Ok(if is_met { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Finds the usual mistakes before a long run.
fn check_report_path(report: &Path, scenario: Option<&str>) -> anyhow::Result<()> {
    let name = report.display();
    ensure!(!report.is_dir(), "cannot write {name}: it is a directory");
    ensure!(report.with_file_name(".").is_dir(), "cannot write {name}: its directory does not exist");

    let scenario = scenario.and_then(|path| Path::new(path).canonicalize().ok());
    ensure!(
        scenario.is_none() || scenario != report.canonicalize().ok(),
        "--report would overwrite the scenario {name}"
    );
    Ok(())
}
