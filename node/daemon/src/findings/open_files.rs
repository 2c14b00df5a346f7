//! Reports a process that nears its limit on open files. At the limit, the agent accepts no new `warren status`.

use std::fs::{self, File};

use node_state::finding::Finding;
use rustix::process::{Resource, getrlimit};

/// The finding for the agent's own process. Blocks.
pub(super) fn of_agent(host: &str) -> Option<Finding> {
    let pid = std::process::id();
    // Counting the files needs a free descriptor too.
    if File::open("/proc/self/limits").is_err_and(|error| error.raw_os_error() == Some(libc::EMFILE)) {
        let limit = getrlimit(Resource::Nofile).current? as usize;
        let what =
            format!("the agent has reached its limit of {limit} open files, so attaches and lookups fail");
        return Some(advise_higher_limit(host, "agent", pid, limit, what));
    }
    finding(host, "agent", pid)
}

/// The finding for the process `pid`, which users know as `name`. Blocks.
pub(super) fn finding(host: &str, name: &str, pid: u32) -> Option<Finding> {
    let limit = read_number(pid, "limits", "Max open files")?;
    let threshold = limit - limit / 10;
    // The size of the table of descriptors. Counting them takes much longer.
    if read_number(pid, "status", "FDSize:")? < threshold {
        return None;
    }
    let count = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
    if count < threshold {
        return None;
    }

    let what = format!("the {name} has {count} open files, and attaches and lookups fail at {limit}");
    Some(advise_higher_limit(host, name, pid, limit, what))
}

fn advise_higher_limit(host: &str, name: &str, pid: u32, limit: usize, what: String) -> Finding {
    let command = format!("prlimit --pid {pid} --nofile={}", 4 * limit);
    let fix = format!("run `{command}`, and raise LimitNOFILE or `ulimit -Hn` for its next start");
    Finding::warning("open-files-low", name, what, fix).repaired_by(host, command)
}

/// The number that follows `label` in a file of the process.
fn read_number(pid: u32, file: &str, label: &str) -> Option<usize> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().next()?.parse().ok()
}
