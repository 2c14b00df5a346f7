//! A host of the demo: a process with its own network, host name, and the directories that `warren up` writes to. The
//! rest of this machine's files are read-only for it.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use tests::process::{self, Background, Place};
use tests::underlay::topology::Switch;
use tests::{Netns, Outcome, eventually, seconds, want};

use crate::hello;

/// The argument that makes the demo the first process of a host.
pub const BOOT: &str = "boot";
/// Marks the first process of a host that `warren-demo shell` may enter.
pub const KEPT: &str = "kept";
/// A host's directory for `warren` and `hello`. It is created last.
const PROGRAMS: &str = "/run/bin";

/// A running host.
pub struct DemoHost {
    pub name: &'static str,
    first: Background,
}

/// A command that runs in the background. Killed on drop.
pub struct Job {
    process: Background,
    log: PathBuf,
}

impl DemoHost {
    /// Starts a host with the address `network`.`number` on the switch.
    pub fn start(
        name: &'static str,
        switch: &Switch,
        (network, number): (&str, u8),
        is_kept: bool,
    ) -> DemoHost {
        let own = std::env::current_exe().expect("the demo has a path").display().to_string();
        let mut command = process::command(&own, Place::New);
        command.args([BOOT, name]).args(is_kept.then_some(KEPT)).env("WARREN_BIN", process::warren());
        let host = DemoHost { name, first: Background::start(command, "") };
        let programs = format!("/proc/{}/root{PROGRAMS}", host.first.pid());
        eventually(seconds(10), &format!("{name} has started"), || {
            want(Path::new(&programs).exists(), "nothing")
        });
        let netns = host.netns();
        netns.run("ip link set lo up");
        switch.plug(&netns, "eth0", &[&format!("{network}.{number}/24")]);
        netns.run(&format!("ip route add default via {network}.254"));
        host
    }

    pub fn netns(&self) -> Netns {
        netns_of(&self.first)
    }

    /// Runs a shell command.
    pub fn run(&self, line: &str) -> Outcome {
        Outcome::of(line.to_owned(), &self.command(line).output().expect("nsenter runs"))
    }

    /// Starts a shell command in the background.
    pub fn spawn(&self, line: &str) -> Job {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let log = PathBuf::from(format!("/run/job-{}", COUNT.fetch_add(1, Ordering::Relaxed)));
        let create = |path: &Path| File::create(path).expect("/run is writable");
        let mut command = self.command(&format!("exec {line}"));
        command.stdout(create(&log)).stderr(create(&log.with_extension("errors")));
        Job { process: Background::start(command, ""), log }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = enter(self.first.pid(), &[]);
        command.args(["sh", "-c", line]).stdin(Stdio::null());
        command
    }
}

impl Job {
    pub fn pid(&self) -> i32 {
        self.process.pid()
    }

    pub fn netns(&self) -> Netns {
        netns_of(&self.process)
    }

    /// Its standard output so far.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Its standard error so far.
    pub fn errors(&self) -> String {
        fs::read_to_string(self.log.with_extension("errors")).unwrap_or_default()
    }
}

fn netns_of(process: &Background) -> Netns {
    Netns::at(format!("/proc/{}/ns/net", process.pid()))
}

/// Builds `nsenter` for the host with this first process. Proxy settings and the like stay outside.
pub fn enter(pid: i32, options: &[&str]) -> Command {
    let mut command = process::command("nsenter", Place::Here);
    let path = format!("{PROGRAMS}:{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
    command.env_clear().envs([("PATH", path.as_str()), ("HOME", "/run"), ("TMPDIR", "/run")]);
    command.args(["--target", &pid.to_string(), "--mount", "--uts", "--net"]).args(options).arg("--");
    command
}

/// Sets up the host's files, and keeps its namespaces alive.
pub fn boot(name: &str) -> io::Result<ExitCode> {
    lay_out(name).map_err(|error| io::Error::other(format!("cannot set up {name}: {error}")))?;
    loop {
        std::thread::park();
    }
}

fn lay_out(name: &str) -> io::Result<()> {
    let programs =
        [("warren", process::warren().canonicalize()?), (hello::PROGRAM, std::env::current_exe()?)];
    // SAFETY: these namespaces share no memory and no descriptors.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::NEWUTS) }?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    rustix::system::sethostname(name.as_bytes())?;
    make_read_only(c"/")?;
    mount("proc", "/proc", "proc", MountFlags::empty(), None)?;
    mount(name, "/run", "tmpfs", MountFlags::empty(), c"mode=755")?;
    make_writable("/etc", &["warren", "containers", "nomad.d", "resolv.conf", "hostname"])?;
    make_writable("/var/lib", &["warren", "warren-disconnected"])?;
    fs::write("/etc/resolv.conf", "")?;
    fs::write("/etc/hostname", format!("{name}\n"))?;
    let staged = Path::new(PROGRAMS).with_extension("new");
    fs::create_dir(&staged)?;
    programs.iter().try_for_each(|(program, path)| symlink(path, staged.join(program)))?;
    fs::rename(staged, PROGRAMS)
}

/// Makes all mounts below a path read-only (mount_setattr(2)).
fn make_read_only(path: &CStr) -> io::Result<()> {
    let change =
        libc::mount_attr { attr_set: libc::MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let (call, flags) = (libc::SYS_mount_setattr, libc::AT_RECURSIVE);
    // SAFETY: the path is terminated, and the size is that of the structure.
    let result = unsafe {
        libc::syscall(call, libc::AT_FDCWD, path.as_ptr(), flags, &raw const change, size_of_val(&change))
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Covers a directory with one that links to its entries, except the hidden ones. Unlike an overlay, this also works
/// in a user namespace if something is mounted inside the directory.
fn make_writable(dir: &str, hidden: &[&str]) -> io::Result<()> {
    let original = PathBuf::from(format!("/run/machine{dir}"));
    fs::create_dir_all(&original)?;
    mount_bind_recursive(dir, &original)?;
    mount("own", dir, "tmpfs", MountFlags::empty(), c"mode=755")?;
    for entry in fs::read_dir(&original)? {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        if !hidden.iter().any(|hidden| name == *hidden) {
            symlink(fs::read_link(&path).unwrap_or(path), Path::new(dir).join(name))?;
        }
    }
    Ok(())
}
