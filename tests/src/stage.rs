//! Runs programs that create a lab inside private namespaces, so that everything is removed when they exit.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Signal, set_parent_process_death_signal};

/// Re-executes this program in new network, mount and PID namespaces, with the environment variable `key` set to
/// `value`. Without root, adds a user namespace.
///
/// # Errors
/// Those of [`check`].
pub fn run_inside(key: &str, value: impl AsRef<OsStr>) -> Result<ExitStatus, String> {
    check()?;
    let own = std::env::current_exe().unwrap_or_else(|_| "/proc/self/exe".into());
    let ended = unshare().arg(own).args(std::env::args_os().skip(1)).env(key, value).status();
    ended.map_err(|error| error.to_string())
}

/// Makes a trial run, because a system can forbid namespaces in many ways.
///
/// # Errors
/// The namespaces cannot be created, or neither kernel WireGuard nor TUN is available.
pub fn check() -> Result<(), String> {
    let trial = "ip link add wg0 type wireguard 2>/dev/null || : <>/dev/net/tun";
    let status = unshare().args(["sh", "-c", trial]).stderr(Stdio::null()).status();
    if status.is_ok_and(|status| status.success()) {
        return Ok(());
    }

    let obstacle = if rustix::process::geteuid().is_root() {
        "No network namespaces can be created here, or there is no /dev/net/tun, as in a container without privileges"
    } else {
        "On this machine, network namespaces or /dev/net/tun need root"
    };
    Err(obstacle.to_owned())
}

fn unshare() -> Command {
    let mut unshare = Command::new("unshare");
    // `unshare` ignores Ctrl-C, and so does the first process of a PID namespace.
    // SAFETY: the closure makes one system call.
    unsafe { unshare.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    if !rustix::process::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    unshare.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    unshare
}
