//! The options of the command.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use clap::Parser;
use node::text::shell_word;

use crate::scenario::script::HOSTS_MAX;
use crate::seeds;

#[derive(Parser, Clone)]
#[command(name = "warren-sim", version, about = "Run real warren agents in a simulated region, with faults")]
pub struct Arguments {
    /// A scenario file, or a name from --list [default: random faults, which test warren's invariants]
    #[arg(value_name = "SCENARIO", conflicts_with = "scenario")]
    file: Option<String>,
    /// The same as SCENARIO
    #[arg(long, value_name = "NAME")]
    scenario: Option<String>,
    /// List the built-in scenarios
    #[arg(long, exclusive = true)]
    pub list: bool,
    /// Print the file of a built-in scenario
    #[arg(long, value_name = "NAME", exclusive = true)]
    pub print: Option<String>,
    /// Random seed for the run [default: 1]
    #[arg(long)]
    pub seed: Option<u64>,
    /// Run all seeds from A to B on all cores
    #[arg(long, value_name = "A..B", value_parser = seeds::parse, conflicts_with = "seed")]
    pub seeds: Option<RangeInclusive<u64>>,
    /// Write an HTML report to FILE. With --seeds, it links to a report for each seed [default for a rehearsal: NAME.report.html]
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Print the result of a rehearsal as JSON, and write a report only with --report
    #[arg(long, conflicts_with = "seeds")]
    pub json: bool,
    /// How long a scenario lasts at least, or how long random faults do [default: 60 for random faults]
    #[arg(long, value_name = "T", value_parser = clap::value_parser!(u64).range(..=u64::from(u32::MAX)))]
    pub virtual_seconds: Option<u64>,
    /// With --seeds: save results in FILE, and skip seeds that have passed with the same binary
    #[arg(long, value_name = "FILE", requires = "seeds")]
    pub resume: Option<PathBuf>,

    /// Number of hosts [default: the scenario's own size, or 5 to 50 depending on the seed]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(HOSTS_MAX)), help_heading = TESTS)]
    pub hosts: Option<u16>,
    /// Members per host in the large-region scenario [default: 5]
    #[arg(long, value_name = "M", help_heading = TESTS)]
    pub members: Option<usize>,
    /// Maximum number of events to print for a failed run [default: 60]
    #[arg(long, value_name = "N", help_heading = TESTS)]
    pub events: Option<usize>,
    /// Shrink each failed run, and save it as a scenario file in DIR
    #[arg(long, value_name = "DIR", help_heading = TESTS)]
    pub save: Option<PathBuf>,
    /// Write each operation to FILE before it runs
    #[arg(long, value_name = "FILE", hide = true)]
    pub record: Option<PathBuf>,
    /// Print to stderr what a random run has drawn
    #[arg(long, hide = true)]
    pub drawn: bool,
}

const TESTS: &str = "Tests of the invariants";

impl Arguments {
    pub fn scenario(&self) -> Option<&str> {
        self.file.as_deref().or(self.scenario.as_deref())
    }

    /// The arguments that a run depends on, except for its seed.
    pub fn common(&self) -> Vec<String> {
        [
            option("--hosts", self.hosts),
            option("--scenario", self.scenario()),
            option("--members", self.members),
            option("--virtual-seconds", self.virtual_seconds),
        ]
        .concat()
    }

    /// The arguments for a process that runs one seed.
    pub fn of_seed(&self, seed: u64) -> Vec<String> {
        let report = match &self.seeds {
            Some(_) => self.report.as_deref().map(|index| seeds::report_path(index, seed)),
            None => self.report.clone(),
        };
        let mut arguments = [
            option("--seed", Some(seed)),
            self.common(),
            option("--events", self.events),
            option("--save", self.save.as_deref().map(Path::display)),
            option("--report", report.as_deref().map(Path::display)),
        ]
        .concat();

        if self.drawn || self.seeds.is_some() {
            arguments.push("--drawn".to_owned());
        }
        arguments
    }

    /// The command that repeats a run.
    pub fn command(&self, seed: u64) -> String {
        let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let mut command = format!("{} --seed {seed}", path.file_name().unwrap_or_default().display());
        for argument in self.common() {
            command = format!("{command} {}", shell_word(&argument));
        }
        command
    }
}

/// An option with its value, or nothing.
pub fn option(name: &str, value: Option<impl ToString>) -> Vec<String> {
    value.map_or_else(Vec::new, |value| vec![name.to_owned(), value.to_string()])
}
