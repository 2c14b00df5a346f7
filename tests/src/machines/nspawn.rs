//! Runs systemd-nspawn on an overlay of a root file system. Machines and servers differ in that root and in their options.

mod cgroup;

use std::ffi::CString;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use self::cgroup::Cgroup;
use crate::process::{self, Place};

/// One boot of the root in a directory.
pub(crate) struct Nspawn {
    unshare: Child,
    cgroup: Cgroup,
}

impl Nspawn {
    /// `add_options` completes the command line of systemd-nspawn. `is_node` is for a machine that runs an orchestrator.
    pub(crate) fn start(dir: &Path, is_node: bool, add_options: impl FnOnce(&mut Command)) -> Nspawn {
        let cgroup = Cgroup::create(&dir.file_name().unwrap_or_default().to_string_lossy(), is_node);

        // Killing systemd-nspawn would leave the machine running. So both run in a PID namespace, which ends with `unshare`.
        let mut command = process::command("sh", Place::Here);
        command
            .args(["-c", &cgroup.script(), "sh", "unshare"])
            .args(["--pid", "--fork", "--kill-child", "--mount-proc", "systemd-nspawn"])
            .args([
                "--quiet",
                "--register=no",
                "--keep-unit",
                "--console=pipe",
                "--link-journal=no",
                "--bind=/dev/net/tun",
            ])
            // Docker needs these.
            .arg("--system-call-filter=add_key keyctl bpf")
            .arg("--directory")
            .arg(dir.join("root"))
            .stdin(Stdio::null())
            .stdout(fs::File::create(dir.join("boot.log")).expect("a log file"))
            .stderr(fs::File::create(dir.join("nspawn.log")).expect("a log file"));
        add_options(&mut command);

        Nspawn { unshare: process::spawn(command).expect("sh runs"), cgroup }
    }

    /// The pid of the machine's init process, in our PID namespace.
    pub(crate) fn init_pid(&self) -> String {
        // The first child of systemd-nspawn only creates the namespaces, then exits.
        child_of(&child_of(&self.unshare.id().to_string()))
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        matches!(self.unshare.try_wait(), Ok(Some(_)))
    }

    /// Ends all processes at once, and waits for them.
    pub(crate) fn kill(&mut self) {
        _ = self.unshare.kill();
        _ = self.unshare.wait();
        drop(std::mem::take(&mut self.cgroup));
    }
}

/// Mounts an overlay of these layers, the highest first, at `dir`/root. Its changes go to `dir`/upper.
#[track_caller]
pub(crate) fn mount_root(layers: &[&Path], dir: &Path) {
    for name in ["upper", "work", "root", "docker"] {
        fs::create_dir_all(dir.join(name)).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    }

    let lower = std::env::join_paths(layers).expect("paths contain no colon");
    let options = format!("lowerdir={},upperdir={1}/upper,workdir={1}/work", lower.display(), dir.display());
    let options = CString::new(options).expect("paths contain no NUL");
    mount("overlay", dir.join("root"), "overlay", MountFlags::empty(), options.as_c_str())
        .unwrap_or_else(|error| panic!("cannot mount an overlay in {}: {error}", dir.display()));
}

/// Removes that overlay, and `dir`.
pub(crate) fn remove_root(dir: &Path) {
    _ = unmount(dir.join("root"), UnmountFlags::DETACH);
    _ = fs::remove_dir_all(dir);
}

fn child_of(process: &str) -> String {
    let children = fs::read_to_string(format!("/proc/{process}/task/{process}/children"));
    children.unwrap_or_default().trim().to_owned()
}
