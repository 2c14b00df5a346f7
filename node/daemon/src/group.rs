//! Lets the group of `api.group` use the agent's socket.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};

use node_state::config::Config;
use node_state::finding::Finding;

/// A file in the run directory that exists while the socket is shared. Under systemd the socket outlives the agent, and an
/// operator may have shared it through its unit, so an agent takes back only what warren has granted.
pub const GRANTED: &str = "group-granted";

/// Gives the socket to the configured group, or back to root. Returns what is wrong: the agent works without the group.
pub(super) fn share_socket(config: &Config) -> Option<Finding> {
    // A user's container may be starting, so a group that keeps its access must not lose it for a moment.
    let applied = match &config.api_group {
        Some(group) => grant(config, group).or_else(|error| withdraw(config).and(Err(error))),
        None => withdraw(config),
    };

    let error = applied.err()?;
    let what = format!("cannot apply `api.group` to the agent's socket: {error}");
    let fix = "create the group or correct the setting, and run `systemctl restart warren`";
    Some(Finding::warning("group-unusable", config.socket().display(), what, fix))
}

fn withdraw(config: &Config) -> io::Result<()> {
    let granted = config.run_dir.join(GRANTED);
    if granted.exists() {
        fs::set_permissions(config.socket(), Permissions::from_mode(0o600))?;
        fs::remove_file(granted)?;
    }
    Ok(())
}

fn grant(config: &Config, group: &str) -> io::Result<()> {
    let id = group_id(group)?;

    fs::write(config.run_dir.join(GRANTED), "")?;
    chown(config.socket(), None, Some(id))?;
    fs::set_permissions(config.socket(), Permissions::from_mode(0o660))
}

/// The id of a group, given as a name in /etc/group or as a number. A static binary cannot ask other sources, and at boot
/// they may not answer.
///
/// # Errors
/// There is no such group.
pub fn group_id(group: &str) -> io::Result<u32> {
    let groups = fs::read_to_string("/etc/group")?;
    let line = groups.lines().find(|line| line.split(':').next() == Some(group));
    let id = line.and_then(|line| line.split(':').nth(2)).unwrap_or(group);
    id.parse().map_err(|_| io::Error::other(format!("/etc/group has no group {group:?}")))
}
