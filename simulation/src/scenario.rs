//! Named and randomly generated scenarios.

mod byzantine_host;
pub mod random;
pub mod script;
mod scripts;

use crate::operation::Operation;

/// A named scenario.
pub struct Scenario {
    /// The name for `--scenario`.
    pub name: &'static str,
    /// A short description.
    pub about: &'static str,
    /// The default number of hosts.
    pub hosts: u16,
    /// Returns the operations for a region of this size.
    pub operations: fn(Size) -> Vec<Operation>,
}

/// The size of a scenario's region.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of hosts.
    pub hosts: usize,
    /// Number of members per host. Most scenarios ignore it.
    pub members: usize,
}

macro_rules! scenarios {
    ($($name:literal, $hosts:literal, $script:path, $about:literal;)*) => {
        &[$(Scenario { name: $name, about: $about, hosts: $hosts, operations: $script },)*]
    };
}

/// All named scenarios.
pub const SCENARIOS: &[Scenario] = scenarios![
    "lifecycle", 5, scripts::lifecycle, "hosts start, containers come and go, and a host crashes and returns";
    "cold-start", 50, scripts::cold_start, "all hosts start and attach at once";
    "large-region", 1000, scripts::large_region, "the first minute of a region with --members members on each host";
    "partition", 6, scripts::partition, "two halves are separated for half a minute, and both allocate the same address";
    "rolling-restart", 6, scripts::rolling_restart, "all agents are restarted, then killed, and no name leaves DNS";
    "drained-host", 4, scripts::drained_host, "a drained host rejects containers, even after restarts, until undrained";
    "mass-redeploy", 5, scripts::mass_redeploy, "several hosts attach 50 containers each, and redeploy all of them";
    "large-redeploy", 6, scripts::large_redeploy, "600 members are replaced while their addresses are in cool-down";
    "full-network", 2, scripts::full_network, "all 1,022 addresses of a network are taken";
    "flapping-host", 5, scripts::flapping_host, "a host crashes and returns repeatedly";
    "lost-seeds", 6, scripts::lost_seeds, "both seeds are lost, and the others crash and are partitioned";
    "partitioned-recovery", 16, scripts::partitioned_recovery, "a host loses its state directory while it reaches only one other";
    "replaced-machine", 5, scripts::replaced_machine, "a new machine gets the name of a lost one";
    "replaced-offline", 5, scripts::replaced_offline, "a new machine whose clock is behind replaces a lost one, and starts offline";
    "kernel-faults", 4, scripts::kernel_faults, "another program changes kernel objects, and kernel operations fail";
    "key-rotation", 5, scripts::key_rotation, "members get new keys, unless a host in their network is down";
    "scale-out", 5, scripts::scale_out, "a new host attaches 50 containers during a redeploy";
    "long-partition", 6, scripts::long_partition, "the seeds are lost, and a partition lasts until each side expires the other's hosts";
    "outdated-claims", 5, scripts::outdated_claims, "a host returns and still claims resources that other hosts now hold";
    "replaced-members", 5, scripts::replaced_members, "a dead host's containers are replaced elsewhere; the host returns and is later removed";
    "revoked-host", 6, scripts::revoked_host, "a host is revoked during a partition, and all others restart";
    "rules", 6, scripts::rules, "both sides of a partition edit rules, agents restart, and other apps reuse addresses";
    "lost-rules", 3, scripts::lost_rules, "all hosts reboot with damaged or deleted rules";
    "withheld-rules", 4, scripts::withheld_rules, "a host announces rules and does not deliver them, while members and hosts leave";
    "rule-changes", 100, scripts::rule_changes, "measures how long changes of the rules take to reach all filters";
    "suspended-vm", 5, scripts::suspended_vm, "a virtual machine is suspended for five minutes";
    "cloned-host", 5, scripts::cloned_host, "two machines have the same name and disk";
    "crash-loop", 8, scripts::crash_loop, "four hosts restart every second";
    "byzantine-host", 5, byzantine_host::operations, "a host forges, replays, drops and floods messages and steals claims until revoked";
];

/// Returns the scenario with this name.
pub fn find(name: &str) -> Option<&'static Scenario> {
    SCENARIOS.iter().find(|scenario| scenario.name == name)
}
