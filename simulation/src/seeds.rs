//! Runs many seeds in parallel, and records in a file which of them passed.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Output};
use std::sync::{Mutex, PoisonError};

use anyhow::Context as _;

use crate::processes;
use crate::report::{COMMIT, Page, binary_hash};
use crate::scenario::random;

/// Parses `A..B`. The range includes both ends.
pub fn parse(text: &str) -> Result<RangeInclusive<u64>, String> {
    let numbers = text.split_once("..").and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
    match numbers {
        Some((first, last)) if first <= last => Ok(first..=last),
        _ => Err("expected two seeds in ascending order, such as 1..200".into()),
    }
}

/// How the line begins in which a random run lists what it has drawn.
pub const DRAWN: &str = "drawn: ";

/// The runs of many seeds.
pub struct SeedBatch<'p> {
    /// What their results depend on, apart from the seed and the binary.
    pub identity: String,
    /// The file with the seeds that have passed, which are skipped.
    pub resume: Option<&'p Path>,
    /// The page that links to their reports.
    pub report: Option<&'p Path>,
}

impl SeedBatch<'_> {
    /// Runs each seed with its `arguments`, which begin with `--seed`. Prints, in order, a summary for each seed that
    /// passes and the complete output for each seed that fails.
    pub fn run(
        &self,
        seeds: RangeInclusive<u64>,
        arguments: impl Fn(u64) -> Vec<String>,
    ) -> anyhow::Result<ExitCode> {
        let binary = binary_hash();
        let results = self.resume.map(|path| ResultsFile::open(path, &binary, &self.identity)).transpose()?;
        let passed = results.as_ref().map_or_else(BTreeSet::new, |results| results.passed.clone());
        let remaining: Vec<u64> = seeds.clone().filter(|seed| !passed.contains(seed)).collect();

        let runs: Vec<Vec<String>> = remaining.iter().copied().map(arguments).collect();
        let outputs = processes::run("seeds", &runs, |arguments, output| {
            if let Some(results) = &results {
                results.add(&arguments[1], output.status.success())?;
            }
            // Prints failures immediately, because a long run may be aborted before its report.
            if let Some(failure) = failure(&output) {
                eprintln!("{failure}");
            }
            Ok(output)
        })?;

        let mut out = io::stdout().lock();
        writeln!(out, "commit {COMMIT}, binary {binary}")?;
        if runs.len() < seeds.clone().count() {
            writeln!(out, "{} already passed", seeds.count() - runs.len())?;
        }
        let code = report(&remaining, &outputs, &mut out)?;
        report_undrawn(&outputs);
        if let Some(index) = self.report {
            write_index(index, &remaining, &outputs)?;
            eprintln!("all reports: {}", index.display());
        }
        Ok(code)
    }
}

/// Where the report of one seed goes: `run.html` links to `run-7.html`.
pub fn report_path(index: &Path, seed: u64) -> PathBuf {
    index.with_file_name(format!("{}-{seed}.html", index.file_stem().unwrap_or_default().display()))
}

fn write_index(index: &Path, seeds: &[u64], outputs: &[Output]) -> anyhow::Result<()> {
    let mut page = Page::new("Seeds", &Vec::from_iter(std::env::args()).join(" "));
    for (seed, output) in seeds.iter().zip(outputs) {
        let result = if output.status.success() { "passed" } else { "failed" };
        page.link(&format!("Seed {seed} {result}"), &report_path(index, *seed));
    }
    page.write(index)
}

/// Says which faults these random runs have not tested.
fn report_undrawn(outputs: &[Output]) {
    let mut undrawn = None;
    for output in outputs {
        for drawn in
            String::from_utf8_lossy(&output.stderr).lines().filter_map(|line| line.strip_prefix(DRAWN))
        {
            undrawn
                .get_or_insert_with(random::repertoire)
                .retain(|name| !drawn.split(' ').any(|of| of == *name));
        }
    }

    if let Some(undrawn) = undrawn.filter(|undrawn| !undrawn.is_empty()) {
        eprintln!("never drawn: {}", Vec::from_iter(undrawn).join(", "));
    }
}

/// The line of a failed run that names the violated invariant.
pub fn failure(output: &Output) -> Option<String> {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text);
    let mut summaries = text.lines().filter(|line| line.starts_with("seed "));
    if output.status.success() { None } else { summaries.next().map(str::to_owned) }
}

fn report(seeds: &[u64], outputs: &[Output], out: &mut impl io::Write) -> anyhow::Result<ExitCode> {
    let mut failed = Vec::new();
    for (seed, output) in seeds.iter().zip(outputs) {
        out.write_all(&output.stdout)?;
        if !output.status.success() {
            failed.push(seed);
            out.write_all(&output.stderr)?;
        }
    }
    if failed.is_empty() {
        writeln!(out, "{} passed", seeds.len())?;
        return Ok(ExitCode::SUCCESS);
    }
    writeln!(out, "{} of {} seeds failed: {failed:?}", failed.len(), seeds.len())?;
    Ok(ExitCode::FAILURE)
}

/// A file with the results of all runs. Each line has the binary's hash, the arguments, the seed and the result.
struct ResultsFile {
    /// The beginning of each line for the current binary and arguments.
    run: String,
    /// Seeds that have passed with the current binary and arguments.
    passed: BTreeSet<u64>,
    file: Mutex<File>,
}

impl ResultsFile {
    fn open(path: &Path, binary: &str, identity: &str) -> anyhow::Result<ResultsFile> {
        let run = format!("{binary} {identity}");
        let text = if path.exists() { fs::read_to_string(path) } else { Ok(String::new()) };
        let text = text.with_context(|| path.display().to_string())?;
        let file = OpenOptions::new().create(true).append(true).open(path);
        let file = Mutex::new(file.with_context(|| path.display().to_string())?);
        Ok(ResultsFile { passed: passed(&text, &run), run, file })
    }

    fn add(&self, seed: &str, passed: bool) -> io::Result<()> {
        let result = if passed { "passed" } else { "failed" };
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        writeln!(file, "{} {seed} {result}", self.run)
    }
}

/// The seeds that have passed with this binary and these arguments. Ignores incomplete lines.
fn passed(text: &str, run: &str) -> BTreeSet<u64> {
    let lines = text.lines().filter_map(|line| line.strip_prefix(run)?.strip_prefix(' '));
    lines.filter_map(|line| line.strip_suffix(" passed")?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_ranges_are_parsed() {
        for (text, read) in [
            ("1..8", Some(1..=8)),
            ("7..7", Some(7..=7)),
            ("8..1", None),
            ("1", None),
            ("a..b", None),
            ("", None),
        ] {
            assert_eq!(parse(text).ok(), read, "{text}");
        }
    }

    #[test]
    fn a_seed_counts_only_if_the_same_run_has_passed() {
        let text = "aa --hosts 5 1 passed\naa --hosts 5 2 failed\nbb --hosts 5 3 passed\naa --hosts 50 4 passed\naa --hosts 5 5";
        assert_eq!(passed(text, "aa --hosts 5"), BTreeSet::from([1]));
        assert_eq!(passed(text, "bb --hosts 5"), BTreeSet::from([3]));
    }
}
