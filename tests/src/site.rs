//! The directory and the switch that everything in one lab shares.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustix::mount::{UnmountFlags, unmount};

use crate::cli::Outcome;
use crate::netns::Netns;
use crate::process::{self, Place};

/// The region's name.
pub const REGION: &str = "lab";

/// The address family of an underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

/// The shared state of a lab.
pub(crate) struct Site {
    pub(crate) dir: PathBuf,
    pub(crate) underlay: Netns,
    pub(crate) family: Family,
    /// Host names in creation order. The first host gets the address 192.0.2.1 or 2001:db8::1.
    pub(crate) hosts: Mutex<Vec<String>>,
    /// The host name and namespace of each container that has not been destroyed.
    pub(crate) containers: Mutex<Vec<(String, Netns)>>,
}

/// Runs `warren` outside of any host.
pub fn warren(args: &[&str]) -> Outcome {
    run_binary(&process::warren(), args)
}

/// Like [`warren`], with the given binary.
pub(crate) fn run_binary(binary: &Path, args: &[&str]) -> Outcome {
    let mut command = process::command(&binary.display().to_string(), Place::Here);
    let output = command.args(args).output().unwrap_or_else(|e| panic!("cannot run warren: {e}"));
    Outcome::of(format!("warren {}", args.join(" ")), &output)
}

impl Site {
    /// The address of the host with this number.
    pub(crate) fn address(&self, number: u8) -> IpAddr {
        match self.family {
            Family::V4 => Ipv4Addr::new(192, 0, 2, number).into(),
            Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()).into(),
        }
    }

    /// Reads every agent's log.
    fn logs(&self) -> Vec<(String, String)> {
        let hosts = self.hosts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let log =
            |host: &String| fs::read_to_string(self.dir.join(host).join("agent.log")).unwrap_or_default();
        hosts.iter().map(|host| (host.clone(), log(host))).collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let logs = self.logs();
        unmount_under(&self.dir);
        if std::thread::panicking() {
            for (host, log) in &logs {
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(60)..].join("\n");
                eprintln!("--- last lines of the agent log on {host}:\n{tail}");
            }
        }
        let _ = fs::remove_dir_all(&self.dir);
        if !std::thread::panicking() {
            for (host, log) in &logs {
                assert!(!log.contains("panicked"), "the agent on {host} panicked:\n{log}");
            }
        }
    }
}

/// Unmounts everything below `dir`, in reverse mount order.
fn unmount_under(dir: &Path) {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let targets = mounts.lines().rev().filter_map(|line| line.split(' ').nth(4));
    for target in targets.filter(|target| Path::new(target).starts_with(dir)) {
        // Best effort: the mount may already be gone.
        let _ = unmount(target, UnmountFlags::DETACH);
    }
}
