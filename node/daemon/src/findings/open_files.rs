//! Reports a process that nears its limit on open files. At the limit, the agent could no longer answer `warren status`.

use std::fs;

use node_state::finding::Finding;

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
    let command = format!("prlimit --pid {pid} --nofile={}", 4 * limit);
    let fix = format!("run `{command}`, and raise LimitNOFILE or `ulimit -Hn` for its next start");
    Some(Finding::warning("open-files-low", name, what, fix).repaired_by(host, command))
}

/// The number that follows `label` in a file of the process.
fn read_number(pid: u32, file: &str, label: &str) -> Option<usize> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().next()?.parse().ok()
}
