//! Takes all samples, each in its own process.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Output;

use anyhow::{Context as _, bail};
use simulation::processes;

use super::change::TrackedChange;
use super::model::{MODELS, Model};
use super::sample::{COLUMNS, Sample};
use super::statistics::{ms, sorted};

/// All samples.
pub struct SampleSet {
    taken: Vec<TakenSample>,
}

/// A sample with its conditions.
pub struct TakenSample {
    change: TrackedChange,
    model: Model,
    seed: u64,
    sample: Sample,
    bytes_per_host: u64,
}

impl SampleSet {
    /// Takes all samples in parallel, each in its own process.
    ///
    /// # Errors
    /// A run failed.
    pub fn take(changes: &[TrackedChange], seeds: Option<RangeInclusive<u64>>) -> anyhow::Result<SampleSet> {
        let mut planned = Vec::new();
        for &change in changes {
            for &hosts in change.sizes() {
                for model in MODELS {
                    let seeds = seeds.clone().unwrap_or(1..=change.repetitions());
                    planned.extend(seeds.map(|seed| (change, hosts, model, seed)));
                }
            }
        }
        let runs: Vec<Vec<String>> = planned.iter().map(|&(p, h, m, s)| arguments(p, h, m, s)).collect();
        let outcomes = processes::run("samples", &runs, read)?;
        let taken = planned.into_iter().zip(outcomes).map(|((change, _, model, seed), (sample, bytes))| {
            TakenSample { change, model, seed, sample, bytes_per_host: bytes }
        });
        Ok(SampleSet { taken: taken.collect() })
    }

    /// Whether there are samples of a change.
    pub fn has(&self, change: TrackedChange) -> bool {
        self.taken.iter().any(|taken| taken.change == change)
    }

    /// The sorted durations of all samples with these conditions, in milliseconds.
    pub fn row(&self, change: TrackedChange, nodes: usize, model: Model) -> Vec<f64> {
        let of_row =
            |taken: &&TakenSample| (taken.change, taken.sample.nodes, taken.model) == (change, nodes, model);
        sorted(self.taken.iter().filter(of_row).map(|taken| ms(taken.sample.elapsed)))
    }

    /// Average number of bytes that a host had sent by the time the change reached all hosts.
    pub fn bytes_per_host(&self, change: TrackedChange, nodes: usize, model: Model) -> f64 {
        let bytes: Vec<f64> = self
            .taken
            .iter()
            .filter(|t| (t.change, t.sample.nodes, t.model) == (change, nodes, model))
            .map(|t| t.bytes_per_host as f64)
            .collect();
        bytes.iter().sum::<f64>() / bytes.len().max(1) as f64
    }

    /// Writes three CSV files and returns their paths. `file` contains the first model's samples, with NetworkDB's
    /// columns. The file with the suffix `-metro` contains the samples with link delays, and the file with the suffix
    /// `-all` contains all samples, with extra columns.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write(&self, file: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let of_model = |model: Model| {
            let lines = self.taken.iter().filter(|t| t.model == model).map(|t| format!("{}\n", t.sample));
            format!("{COLUMNS}\n{}", lines.collect::<String>())
        };
        let all: String = self
            .taken
            .iter()
            .map(|t| {
                let Model { links, eager_push } = t.model;
                format!("{links},{eager_push},{},{},{}\n", t.seed, t.sample, t.bytes_per_host)
            })
            .collect();
        let files = [
            (file.to_owned(), of_model(MODELS[0])),
            (with_suffix(file, "metro"), of_model(MODELS[1])),
            (with_suffix(file, "all"), format!("Links,EagerPush,Seed,{COLUMNS},BytesPerHost\n{all}")),
        ];
        for (file, text) in &files {
            fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(files.map(|(file, _)| file).into())
    }
}

/// The arguments of a run that takes one sample.
fn arguments(change: TrackedChange, hosts: usize, model: Model, seed: u64) -> Vec<String> {
    let mut arguments: Vec<String> = [change.name(), "--links"].map(str::to_owned).into();
    arguments.push(model.links.to_string());
    arguments.extend(["--hosts".into(), hosts.to_string(), "--seed".into(), seed.to_string()]);
    if !model.eager_push {
        arguments.push("--no-eager-push".into());
    }
    arguments
}

/// Parses the sample and the bytes sent per host from a run's output.
fn read(arguments: &[String], output: Output) -> anyhow::Result<(Sample, u64)> {
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().nth(1).filter(|_| output.status.success());
    let Some((sample, bytes)) = line.and_then(|line| line.rsplit_once(',')) else {
        bail!("{}: {text}{}", arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    };
    Ok((sample.parse()?, bytes.parse().context("invalid number of bytes")?))
}

/// Adds a word to a file name: `x.csv` becomes `x-word.csv`.
fn with_suffix(file: &Path, word: &str) -> PathBuf {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let name = match file.extension() {
        Some(ending) => format!("{stem}-{word}.{}", ending.to_string_lossy()),
        None => format!("{stem}-{word}"),
    };
    file.with_file_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_files_get_a_suffix() {
        assert_eq!(with_suffix(Path::new("/x/a.csv"), "metro"), Path::new("/x/a-metro.csv"));
        assert_eq!(with_suffix(Path::new("a"), "all"), Path::new("a-all"));
    }
}
