//! Saves a failed run as a file, without the steps that the failure does not need.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, ExitCode, Output};

use anyhow::Context as _;

use super::arguments::{Arguments, option};
use crate::cluster::SEEDS;
use crate::operation::Operation;
use crate::progress::Progress;
use crate::scenario::script::Script;
use crate::seeds;

/// How many shorter scripts are tried.
const TRIALS_MAX: usize = 150;

/// Runs a seed in another process, which may panic. If it fails, leaves `seed-N.toml` in `folder`.
pub fn run_and_save(
    arguments: &Arguments,
    region: Script,
    seed: u64,
    folder: &Path,
) -> anyhow::Result<ExitCode> {
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let scratch = folder.join(format!(".trial-{}", std::process::id()));
    let output = run(&[arguments.of_seed(seed), option("--record", Some(scratch.display()))].concat())?;
    io::stdout().write_all(&output.stdout)?;
    io::stderr().write_all(&output.stderr)?;

    let recorded = fs::read_to_string(&scratch).context("the run has recorded no steps")?;
    fs::remove_file(&scratch)?;
    if output.status.success() {
        return Ok(ExitCode::SUCCESS);
    }

    let steps = recorded.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let mut script = Script { steps, seed: Some(seed), ..region };
    let length = script.steps.len();
    let symptom = symptom_of(&output);
    if symptom.is_some() {
        script.steps = shrink(script.steps.clone(), |steps| {
            fs::write(&scratch, Script { steps: steps.to_vec(), ..script.clone() }.to_toml("")?)?;
            let output = run(&option("--scenario", Some(scratch.display())))?;
            fs::remove_file(&scratch)?;
            Ok(symptom_of(&output) == symptom)
        })?;
    }

    let path = folder.join(format!("seed-{seed}.toml"));
    let text = script.to_toml(symptom.as_deref().unwrap_or("the last step failed"))?;
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    writeln!(io::stdout(), "saved {} of {length} steps as {}", script.steps.len(), path.display())?;
    Ok(ExitCode::FAILURE)
}

fn run(arguments: &[String]) -> anyhow::Result<Output> {
    Command::new(std::env::current_exe()?).args(arguments).output().context("cannot run this program")
}

/// The violated invariant, or the panic. None for a failed step or expectation, which leaving steps out causes anyway.
fn symptom_of(output: &Output) -> Option<String> {
    let line = seeds::failure(output)?;
    let start = line.find("violated ").or(line.find("failed with a panic"))?;
    Some(line[start..].to_owned())
}

/// Leaves out ever smaller runs of steps, as long as the rest `fails`.
fn shrink(
    mut steps: Vec<Operation>,
    mut fails: impl FnMut(&[Operation]) -> anyhow::Result<bool>,
) -> anyhow::Result<Vec<Operation>> {
    let mut progress = Progress::begin("shrinking");
    let mut trials = 0;
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut end = steps.len();
        while end > 0 && trials < TRIALS_MAX {
            let start = end.saturating_sub(size);
            let kept = Vec::from_iter(steps[start..end].iter().filter(|step| is_premise(step)).cloned());
            let shorter = [&steps[..start], &kept, &steps[end..]].concat();
            if shorter.len() < steps.len() {
                trials += 1;
                progress.update(trials as f64, TRIALS_MAX as f64, &format!("{} steps", steps.len()));
                if fails(&shorter)? {
                    steps = shorter;
                }
            }
            end = start;
        }
        size /= 2;
    }

    // The steps after the failure have not run, and may not fit any more.
    while steps.last().is_some_and(is_premise) && fails(&steps[..steps.len() - 1])? {
        steps.pop();
    }

    progress.end();
    Ok(steps)
}

/// Whether even correct agents might not settle without this step.
fn is_premise(step: &Operation) -> bool {
    match step {
        Operation::Heal | Operation::Reconnect | Operation::Resume(_) | Operation::FailKernelOps(_, 0) => {
            true
        }
        Operation::Start(host) => *host < SEEDS.into(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operation::Operation::{Crash, Heal};

    #[test]
    fn only_the_causes_and_the_ends_of_faults_remain() {
        let mut steps = Vec::from_iter((0..100).map(Crash));
        steps.insert(50, Heal);

        let left = shrink(steps, |steps| Ok(steps.contains(&Crash(7)) && steps.contains(&Crash(81))));
        assert_eq!(left.unwrap(), [Crash(7), Heal, Crash(81)]);
    }
}
