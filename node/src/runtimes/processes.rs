//! Finds the processes of other programs on this host.

use std::fs;

/// The pids and arguments of the processes with this name. Leaves out those in containers with a network of their own.
pub fn named(name: &str) -> Vec<(i32, Vec<String>)> {
    let own = fs::read_link("/proc/self/ns/net").ok();
    let read = |entry: fs::DirEntry| {
        let (pid, dir) = (entry.file_name().to_str()?.parse().ok()?, entry.path());
        let is_it = fs::read_to_string(dir.join("comm")).ok()?.trim_end() == name
            && fs::read_link(dir.join("ns/net")).ok() == own;
        // Any user can give a process this name, and any arguments.
        let is_root =
            || fs::read_to_string(dir.join("status")).is_ok_and(|text| text.contains("\nUid:\t0\t"));
        let line = (is_it && is_root()).then(|| fs::read_to_string(dir.join("cmdline")))?.ok()?;
        Some((pid, line.split(['\0', '=']).skip(1).map(str::to_owned).collect()))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}
