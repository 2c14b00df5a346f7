//! Finds the processes of other programs on this host.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The unit of the times in `/proc/PID/stat`: `USER_HZ` is 100 on all architectures that warren runs on.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// The flags of a listening socket in `/proc/net/unix`.
const LISTENING: &str = "00010000";
/// The state of a listening socket in `/proc/net/tcp`.
const TCP_LISTENING: &str = "0A";

/// A process of root in this host's network namespace.
pub struct HostProcess {
    pub pid: i32,
    /// Without the program's name. `--key=value` is two arguments.
    pub arguments: Vec<String>,
}

/// The processes with this name. Leaves out those in containers with a network of their own.
pub fn named(name: &str) -> Vec<HostProcess> {
    let own_netns = fs::read_link("/proc/self/ns/net").ok();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| read(&entry.path(), name, own_netns.as_deref())).collect()
}

fn read(dir: &Path, name: &str, netns: Option<&Path>) -> Option<HostProcess> {
    let pid = dir.file_name()?.to_str()?.parse().ok()?;
    if fs::read_to_string(dir.join("comm")).ok()?.trim_end() != name {
        return None;
    }
    // Any user can give a process this name, and any arguments.
    let is_root = fs::read_to_string(dir.join("status")).ok()?.contains("\nUid:\t0\t");
    if !is_root || fs::read_link(dir.join("ns/net")).ok().as_deref() != netns {
        return None;
    }

    let line = fs::read_to_string(dir.join("cmdline")).ok()?;
    Some(HostProcess { pid, arguments: line.split(['\0', '=']).skip(1).map(str::to_owned).collect() })
}

impl HostProcess {
    fn file(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/{name}", self.pid))
    }

    pub fn working_directory(&self) -> Option<PathBuf> {
        fs::read_link(self.file("cwd")).ok()
    }

    pub fn started_at(&self) -> Option<SystemTime> {
        let stat = fs::read_to_string(self.file("stat")).ok()?;
        // Field 22 of proc_pid_stat(5). The name in field 2 may contain spaces.
        let ticks: u64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
        let after_boot = CLOCK_TICK.mul_f64(ticks as f64);

        let uptime_s: f64 = fs::read_to_string("/proc/uptime").ok()?.split(' ').next()?.parse().ok()?;
        let age = Duration::try_from_secs_f64(uptime_s).ok()?.saturating_sub(after_boot);
        SystemTime::now().checked_sub(age)
    }

    fn open_files(&self) -> BTreeSet<PathBuf> {
        let descriptors = fs::read_dir(self.file("fd")).into_iter().flatten().flatten();
        descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).collect()
    }

    pub fn listens_on_tcp(&self) -> bool {
        let open = self.open_files();
        for table in ["net/tcp", "net/tcp6"] {
            for line in fs::read_to_string(self.file(table)).unwrap_or_default().lines() {
                let fields: Vec<_> = line.split_ascii_whitespace().collect();
                if let [_, _, _, TCP_LISTENING, _, _, _, _, _, inode, ..] = fields[..]
                    && open.contains(Path::new(&format!("socket:[{inode}]")))
                {
                    return true;
                }
            }
        }
        false
    }

    /// The paths of the Unix sockets on which it listens.
    pub fn listening_sockets(&self) -> Vec<PathBuf> {
        let open = self.open_files();

        let mut paths = Vec::new();
        for line in fs::read_to_string(self.file("net/unix")).unwrap_or_default().lines() {
            let fields = Vec::from_iter(line.split_ascii_whitespace());
            if let [_, _, _, LISTENING, _, _, inode, path] = fields[..]
                && open.contains(Path::new(&format!("socket:[{inode}]")))
            {
                paths.push(PathBuf::from(path));
            }
        }
        paths
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_counts_only_for_its_own_process() {
        let _listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let own = HostProcess { pid: std::process::id().cast_signed(), arguments: Vec::new() };
        let parent =
            HostProcess { pid: std::os::unix::process::parent_id().cast_signed(), arguments: Vec::new() };

        assert!(own.listens_on_tcp());
        assert!(!parent.listens_on_tcp());
    }
}
