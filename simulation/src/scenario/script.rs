//! A scenario that lists its operations, and its form as a file.

use std::fmt::Write as _;

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use toml::Spanned;

use super::scripts;
use crate::cluster::Timers;
use crate::operation::Operation;
use crate::source::{Mistake, Source};

/// The largest region that a script or a random run can have.
pub const HOSTS_MAX: u16 = 2000;
const STEPS_MAX: usize = 100_000;

/// Operations for a region, whose invariants are checked.
#[derive(Clone)]
pub struct Script {
    /// The number of hosts.
    pub hosts: u16,
    /// Their time limits.
    pub timers: Timers,
    /// The seed, unless the command line has one.
    pub seed: Option<u64>,
    /// The operations.
    pub steps: Vec<Operation>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScriptFile {
    #[serde(default, rename = "about")]
    _about: String,
    hosts: Spanned<u64>,
    #[serde(default)]
    timers: Timers,
    seed: Option<u64>,
    steps: Vec<Spanned<Value>>,
}

impl Script {
    /// Whether a file is a script, and not a rehearsal.
    pub fn is_in(source: &Source) -> bool {
        source.parse::<toml::Table>().is_ok_and(|table| table.contains_key("steps"))
    }

    /// Reads a file. `hosts` replaces its number of hosts.
    pub fn parse(source: &Source, hosts: Option<u16>) -> Result<Script, Mistake> {
        let file: ScriptFile = source.parse()?;
        let own_hosts =
            u16::try_from(*file.hosts.get_ref()).ok().filter(|hosts| (1..=HOSTS_MAX).contains(hosts));
        let Some(own_hosts) = own_hosts else {
            let hint = format!("use 1 to {HOSTS_MAX} hosts");
            return Err(Mistake::new(file.hosts.span(), "no region of this size can be simulated", hint));
        };
        let hint = match hosts {
            Some(hosts) if hosts < own_hosts => format!("this scenario is written for --hosts {own_hosts}"),
            _ => "simulation/README.md describes the steps".to_owned(),
        };

        let hosts = hosts.unwrap_or(own_hosts);
        let mut expansion = Expansion { hosts: hosts.into(), machines: hosts.into(), steps: Vec::new() };
        for step in &file.steps {
            expansion.add(step.get_ref(), None).map_err(|error| Mistake::new(step.span(), error, &hint))?;
        }
        Ok(Script { hosts, timers: file.timers, seed: file.seed, steps: expansion.steps })
    }

    /// The file that [`parse`](Self::parse) reads.
    pub fn to_toml(&self, about: &str) -> anyhow::Result<String> {
        let mut text = format!("about = {}\nhosts = {}\n", toml::Value::from(about), self.hosts);
        if self.timers == Timers::Short {
            writeln!(text, "timers = \"short\"")?;
        }
        if let Some(seed) = self.seed {
            writeln!(text, "seed = {seed}")?;
        }

        writeln!(text, "steps = [")?;
        for step in &self.steps {
            writeln!(text, "  {},", toml::Value::try_from(serde_json::to_value(step)?)?)?;
        }
        writeln!(text, "]")?;
        Ok(text)
    }
}

/// Turns a file's steps, which fit any number of hosts, into operations.
struct Expansion {
    hosts: usize,
    /// The hosts, with the machines that the steps so far have added.
    machines: usize,
    steps: Vec<Operation>,
}

impl Expansion {
    /// `each` is the host of the enclosing `for-each`.
    fn add(&mut self, step: &Value, each: Option<usize>) -> anyhow::Result<()> {
        ensure!(self.steps.len() < STEPS_MAX, "the scenario has more than {STEPS_MAX} steps");
        if step == "populate" {
            self.steps.extend(scripts::region(self.hosts));
        } else if let Some(steps) = step.get("for-each") {
            for host in 0..self.hosts {
                self.add_all(steps, Some(host))?;
            }
        } else if let Some(count) = step.get("repeat") {
            for _ in 0..count.as_u64().context("`repeat` needs a number")? {
                self.add_all(&step["steps"], each)?;
            }
        } else {
            let operation: Operation = serde_json::from_value(self.with_numbers(step, each))?;
            self.machines = operation.check_bounds(self.machines)?;
            self.steps.push(operation);
        }
        Ok(())
    }

    fn add_all(&mut self, steps: &Value, each: Option<usize>) -> anyhow::Result<()> {
        for step in
            steps.as_array().filter(|steps| !steps.is_empty()).context("a loop needs a list of steps")?
        {
            self.add(step, each)?;
        }
        Ok(())
    }

    /// Replaces the words that stand for hosts.
    fn with_numbers(&self, value: &Value, each: Option<usize>) -> Value {
        let half = self.hosts / 2;
        match value {
            Value::String(word) if word == "each" && each.is_some() => json!(each),
            Value::String(word) if word == "last" => json!(self.machines - 1),
            Value::String(word) if word == "halves" => {
                json!([Vec::from_iter(0..half), Vec::from_iter(half..self.hosts)])
            }
            Value::Array(items) => items.iter().map(|item| self.with_numbers(item, each)).collect(),
            Value::Object(fields) => {
                fields.iter().map(|(key, of)| (key, self.with_numbers(of, each))).collect()
            }
            other => other.clone(),
        }
    }
}
