//! `warren run`: runs a command in its own network namespace, attached to a private network.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use node_api::client::{Client, block_on, member_path};
use node_features::members::attach::{Netns, ResolvConf};
use node_state::error::Error;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::UnshareFlags;
use tokio::signal::unix::{SignalKind, signal};
use uuid::Uuid;

use super::docker::FoundContainer;
use super::members::{What, call};
use super::output;

const RESOLVER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
// Default to the process type `run`, so that a one-off command does not receive requests meant for its app.
#[command(mut_arg("process", |process| process.default_value("run")))]
pub struct RunArgs {
    #[command(flatten)]
    what: What,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

/// This process enters new network and mount namespaces, attaches itself, runs the command there
/// and detaches. It exits with the command's exit code.
pub fn run(client: &Client, args: RunArgs) -> Result<ExitCode, Error> {
    // An attach can create a network and change its settings.
    if let Err(error) = check_program(&args.command[0]) {
        return Ok(cannot_run(&args.command[0], &error).into());
    }
    enter_namespaces()?;
    let (network, pid) = (args.what.network.clone(), std::process::id());
    let id = format!("run-{pid}");
    let container = FoundContainer::new(Netns::Pid { id: pid, inode: None }, id.clone());
    let attached = call(client, args.what, container, None)?;
    let ended =
        use_resolver(&attached.dns).and_then(|()| wait_for(&args.command, &attached.env, &attached.dns));
    client.delete_if_exists(&member_path(&network, &id))?;
    Ok(ExitCode::from(ended?))
}

/// Fails if the program is missing, or is given by a path and is not executable.
fn check_program(program: &OsStr) -> io::Result<()> {
    if program.as_encoded_bytes().contains(&b'/') {
        return Ok(rustix::fs::access(program, rustix::fs::Access::EXEC_OK)?);
    }
    let Some(path) = std::env::var_os("PATH") else { return Ok(()) };
    if std::env::split_paths(&path).any(|directory| directory.join(program).exists()) {
        return Ok(());
    }
    Err(rustix::io::Errno::NOENT.into())
}

/// Prints the error, and returns the exit code that a shell has for it.
fn cannot_run(program: &OsStr, error: &io::Error) -> u8 {
    output::error(&Error::failed(format!("cannot run {}: {error}", program.display())));
    if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }
}

/// Moves this process into new namespaces. Call it before any thread starts.
pub(super) fn unshare(namespaces: UnshareFlags) -> Result<(), Error> {
    // SAFETY: this process has only one thread, and nothing relies on a shared descriptor table.
    let entered = unsafe { rustix::thread::unshare_unsafe(namespaces) };
    entered.map_err(|e| match e {
        rustix::io::Errno::PERM => {
            Error::permission_denied("not permitted to create a network namespace").hint("run this as root")
        }
        e => Error::failed(format!("cannot create a network namespace: {e}")),
    })
}

fn enter_namespaces() -> Result<(), Error> {
    unshare(UnshareFlags::NEWNET | UnshareFlags::NEWNS)?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .map_err(|e| Error::failed(format!("cannot make the mounts private: {e}")))
}

/// Mounts another resolv.conf over the host's, in this mount namespace only.
fn use_resolver(dns: &ResolvConf) -> Result<(), Error> {
    let mut text = format!("nameserver {}\n", dns.nameserver);
    if !dns.search.is_empty() {
        let _ = writeln!(text, "search {}", dns.search.join(" "));
    }
    let _ = writeln!(text, "options {}", dns.options.join(" "));
    // Any user can write to the temporary directory, so the name is random and the file must not exist.
    let own = std::env::temp_dir().join(format!("warren-{}", Uuid::new_v4()));
    let over = || -> io::Result<()> {
        // With systemd-resolved, this file is a symbolic link; the mount covers its target.
        let target = Path::new("/etc/resolv.conf").canonicalize()?;
        let mut file = File::create_new(&own)?;
        let written = file.write_all(text.as_bytes());
        // Make the file world-readable, because the command may drop root privileges.
        let readable = written.and_then(|()| file.set_permissions(Permissions::from_mode(0o644)));
        let mounted = readable.and_then(|()| Ok(mount_bind(&own, &target)?));
        std::fs::remove_file(&own)?;
        mounted
    };
    over().map_err(|e| Error::failed(format!("cannot replace /etc/resolv.conf for the command: {e}")))
}

/// The kernel drops the mount when a program on the host replaces the file below it, as DHCP clients do.
fn restore_resolver(dns: &ResolvConf) {
    let file = rustix::fs::statx(CWD, "/etc/resolv.conf", AtFlags::empty(), StatxFlags::empty());
    if file.is_ok_and(|file| !file.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        && let Err(error) = use_resolver(dns)
    {
        output::error(&error);
    }
}

/// Runs the command and returns its exit code, as a shell would: 128 + N after signal N, 127 if it does not exist, 126
/// if it cannot be run.
fn wait_for(command: &[OsString], env: &BTreeMap<String, String>, dns: &ResolvConf) -> Result<u8, Error> {
    block_on(async {
        let signals = |e: std::io::Error| Error::failed(format!("cannot handle signals: {e}"));
        let mut terminate = signal(SignalKind::terminate()).map_err(signals)?;
        // The terminal sends SIGINT to the command too. This process ignores it, so that it can detach afterwards.
        let mut interrupt = signal(SignalKind::interrupt()).map_err(signals)?;
        let spawned = tokio::process::Command::new(&command[0]).args(&command[1..]).envs(env).spawn();
        let mut child = match spawned {
            Ok(child) => child,
            Err(error) => return Ok(cannot_run(&command[0], &error)),
        };
        let mut checks = tokio::time::interval(RESOLVER_CHECK_INTERVAL);
        loop {
            tokio::select! {
                _ = checks.tick() => restore_resolver(dns),
                ended = child.wait() => {
                    let status = ended.map_err(|e| Error::failed(e.to_string()))?;
                    return Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8);
                }
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {
                    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
                        // Ignore errors, because the child may have exited already.
                        let _ = kill_process(pid, Signal::TERM);
                    }
                }
            }
        }
    })?
}
