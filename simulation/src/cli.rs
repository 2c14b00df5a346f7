//! Runs seeds and scenarios on the command line.

mod arguments;
mod checked_run;
mod rehearse;
mod shrink;

use std::io::{self, Write as _};
use std::process::ExitCode;

use anyhow::bail;
use clap::Parser as _;

use self::arguments::Arguments;
use crate::rehearsal::plan::Plan;
use crate::runtime;
use crate::scenario::script::Script;
use crate::scenario::{self, Scenario};
use crate::seeds::SeedBatch;
use crate::trace::Fingerprint;

/// The exit code for a mistake in the arguments or in a file, as clap has it.
const USAGE: u8 = 2;
/// The defaults of `--seed` and `--members`.
const SEED: u64 = 1;
const MEMBERS: usize = 5;

/// What the arguments ask for.
enum Job {
    Print(String),
    Check(Script),
    Rehearse(Plan),
}

/// Runs the command.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match prepare(&arguments) {
        Ok(job) => run(arguments, job).unwrap_or_else(|error| fail(&error, ExitCode::FAILURE)),
        Err(error) => fail(&error, USAGE.into()),
    }
}

fn fail(error: &anyhow::Error, code: ExitCode) -> ExitCode {
    // The error may be that the pipe of both outputs is closed, and `eprintln!` would then abort.
    let _ = writeln!(std::io::stderr(), "error: {error:#}");
    code
}

fn prepare(arguments: &Arguments) -> anyhow::Result<Job> {
    if arguments.list {
        return Ok(Job::Print(scenario::list()?));
    }
    if let Some(name) = &arguments.print {
        let Scenario::File(source) = scenario::find(name)? else {
            bail!("{name} is computed for the size of its region, and has no file");
        };
        return Ok(Job::Print(source.text));
    }
    // Earlier releases printed this option in the command that repeats any scenario, so it is no error.
    if arguments.members.is_some() && arguments.scenario() != Some("large-region") {
        eprintln!("warning: --members has no effect: only the scenario large-region uses it");
    }

    let seed = arguments.seed.unwrap_or(SEED);
    match arguments.scenario().map(scenario::find).transpose()? {
        Some(Scenario::File(source)) if !Script::is_in(&source) => {
            rehearse::prepare(arguments, &source).map(Job::Rehearse)
        }
        _ if arguments.json => bail!("--json is for rehearsals, such as zone-outage"),
        None => Ok(Job::Check(checked_run::random_region(arguments, seed))),
        Some(Scenario::Computed(computed)) => {
            let members = arguments.members.unwrap_or(MEMBERS);
            runtime::with_seed(seed, || computed.script(arguments.hosts, members)).map(Job::Check)
        }
        Some(Scenario::File(source)) => Script::parse(&source, arguments.hosts)
            .map(Job::Check)
            .map_err(|mistake| source.explain(&mistake)),
    }
}

fn run(mut arguments: Arguments, job: Job) -> anyhow::Result<ExitCode> {
    runtime::start_log()?;
    if matches!(job, Job::Rehearse(_)) && arguments.report.is_none() && !arguments.json {
        arguments.report = Some(rehearse::default_report(&arguments));
    }

    if let Some(seeds) = arguments.seeds.clone() {
        let batch = SeedBatch {
            identity: identity(&arguments)?,
            resume: arguments.resume.as_deref(),
            report: arguments.report.as_deref(),
        };
        return batch.run(seeds, |seed| arguments.of_seed(seed));
    }

    match job {
        Job::Print(text) => {
            writeln!(io::stdout(), "{}", text.trim_end())?;
            Ok(ExitCode::SUCCESS)
        }
        Job::Rehearse(plan) => {
            let seed = arguments.seed.unwrap_or(SEED);
            runtime::run_seed(seed, move || rehearse::run(arguments, plan, seed))
        }
        Job::Check(script) => {
            let seed = arguments.seed.or(script.seed).unwrap_or(SEED);
            if let Some(folder) = arguments.save.take() {
                return shrink::run_and_save(&arguments, script, seed, &folder);
            }
            runtime::run_seed(seed, move || checked_run::run(arguments, script, seed))
        }
    }
}

/// What the result of a seed depends on, apart from the binary.
fn identity(arguments: &Arguments) -> anyhow::Result<String> {
    let mut words = arguments.common();
    if let Some(Scenario::File(source)) = arguments.scenario().map(scenario::find).transpose()? {
        let mut content = Fingerprint::default();
        content.add(source.text.as_bytes());
        words.push(format!("{:016x}", content.0));
    }
    Ok(words.join(" "))
}
