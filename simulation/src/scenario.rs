//! Named and randomly generated scenarios.

mod byzantine_host;
pub mod random;
pub mod script;
mod scripts;

use std::path::Path;

use anyhow::{bail, ensure};

use self::script::Script;
use crate::cluster::Timers;
use crate::operation::Operation;
use crate::source::Source;

/// What `--scenario` names.
pub enum Scenario {
    /// A file, which may be built in.
    File(Source),
    /// A function.
    Computed(&'static ComputedScenario),
}

/// A named scenario whose operations depend on the size of its region.
pub struct ComputedScenario {
    name: &'static str,
    about: &'static str,
    hosts_min: u16,
    /// The default number of hosts.
    hosts: u16,
    operations: fn(Size) -> Vec<Operation>,
}

struct BuiltInFile {
    name: &'static str,
    text: &'static str,
}

/// The size of a scenario's region.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of hosts.
    pub hosts: usize,
    /// Number of members per host. Most scenarios ignore it.
    pub members: usize,
}

macro_rules! files {
    ($folder:literal: $($name:literal)*) => {
        &[$(BuiltInFile { name: $name, text: include_str!(concat!("../", $folder, "/", $name, ".toml")) },)*]
    };
}

macro_rules! computed {
    ($($name:literal, $hosts_min:literal, $hosts:literal, $script:path, $about:literal;)*) => {
        &[$(ComputedScenario { name: $name, about: $about, hosts_min: $hosts_min, hosts: $hosts, operations: $script },)*]
    };
}

const REHEARSALS: &[BuiltInFile] = files!["scenarios":
    "zone-outage" "split-zones" "rolling-upgrade" "frozen-agent" "dead-relay" "power-cut"
    "brown-out" "flapping-link"
];

const SCRIPTS: &[BuiltInFile] = files!["scripts":
    "lifecycle" "rolling-restart" "flapping-host" "replaced-machine" "replaced-offline" "kernel-faults"
    "replaced-members" "rules" "withheld-rules" "suspended-vm" "cloned-host" "crash-loop"
];

const COMPUTED: &[ComputedScenario] = computed![
    "cold-start", 1, 50, scripts::cold_start, "all hosts start and attach at once";
    "large-region", 1, 1000, scripts::large_region, "the first minute of a region with --members members on each host";
    "partition", 2, 6, scripts::partition, "two halves are separated for half a minute, and both allocate the same address";
    "drained-host", 1, 4, scripts::drained_host, "a drained host rejects containers, even after restarts, until undrained";
    "mass-redeploy", 1, 5, scripts::mass_redeploy, "several hosts attach 50 containers each, and redeploy all of them";
    "large-redeploy", 1, 6, scripts::large_redeploy, "600 members are replaced while their addresses are in cool-down";
    "full-network", 2, 2, scripts::full_network, "all 1,022 addresses of a network are taken";
    "lost-seeds", 5, 6, scripts::lost_seeds, "both seeds are lost, and the others crash and are partitioned";
    "partitioned-recovery", 2, 16, scripts::partitioned_recovery, "a host loses its state directory while it reaches only one other";
    "key-rotation", 2, 5, scripts::key_rotation, "members get new keys, unless a host in their network is down";
    "scale-out", 1, 5, scripts::scale_out, "a new host attaches 50 containers during a redeploy";
    "long-partition", 4, 6, scripts::long_partition, "the seeds are lost, and a partition lasts until each side expires the other's hosts";
    "outdated-claims", 2, 5, scripts::outdated_claims, "a host returns and still claims resources that other hosts now hold";
    "revoked-host", 2, 6, scripts::revoked_host, "a host is revoked during a partition, and all others restart";
    "lost-rules", 1, 3, scripts::lost_rules, "all hosts reboot with damaged or deleted rules";
    "rule-changes", 1, 100, scripts::rule_changes, "measures how long changes of the rules take to reach all filters";
    "byzantine-host", 2, 5, byzantine_host::operations, "a host forges, replays, drops and floods messages and steals claims until revoked";
];

/// Returns the scenario with this name, or reads the file at this path.
pub fn find(name: &str) -> anyhow::Result<Scenario> {
    if let Some(file) = REHEARSALS.iter().chain(SCRIPTS).find(|file| file.name == name) {
        return Ok(Scenario::File(Source { name: name.to_owned(), text: file.text.to_owned() }));
    }
    if let Some(computed) = COMPUTED.iter().find(|computed| computed.name == name) {
        return Ok(Scenario::Computed(computed));
    }
    if name.contains(['/', '.']) || Path::new(name).exists() {
        return Ok(Scenario::File(Source::read(Path::new(name))?));
    }
    ensure!(
        !Path::new(name).with_extension("toml").exists(),
        "there is no file {name:?}; did you mean {name}.toml?"
    );
    bail!("there is no file and no scenario {name:?}; the scenarios are\n{}", list()?)
}

/// A line for each named scenario.
pub fn list() -> anyhow::Result<String> {
    let mut lines = vec!["Rehearsals:".to_owned()];
    for file in REHEARSALS {
        lines.push(file.line()?);
    }

    lines.push("\nTests of warren's invariants:".to_owned());
    for file in SCRIPTS {
        lines.push(file.line()?);
    }
    for ComputedScenario { name, about, .. } in COMPUTED {
        lines.push(format!("  {name:24} {about}"));
    }
    Ok(lines.join("\n"))
}

impl BuiltInFile {
    fn line(&self) -> anyhow::Result<String> {
        let table: toml::Table = self.text.parse()?;
        Ok(format!("  {:24} {}", self.name, table["about"].as_str().unwrap_or_default()))
    }
}

impl ComputedScenario {
    /// Its operations for a region of this size.
    pub fn script(&self, hosts: Option<u16>, members: usize) -> anyhow::Result<Script> {
        let hosts = hosts.unwrap_or(self.hosts);
        ensure!(hosts >= self.hosts_min, "{} needs --hosts {} or more", self.name, self.hosts_min);

        let steps = (self.operations)(Size { hosts: hosts.into(), members });
        Ok(Script { hosts, timers: Timers::Short, seed: None, steps })
    }
}
