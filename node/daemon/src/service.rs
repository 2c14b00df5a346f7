//! Integration with the service manager: inherited sockets (sd_listen_fds(3)), notifications (sd_notify(3)), and an
//! exit when any part of the process panics.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use listenfd::ListenFd;
use node_state::error::Error;
use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use sd_notify::NotifyState;

/// Listeners from the service manager. Connections made before this process started wait in the backlog.
pub struct Inherited(Vec<UnixListener>);

impl Inherited {
    /// Takes the listeners from the environment. No other thread may read the environment during this call.
    pub fn take_all() -> Inherited {
        let mut given = ListenFd::from_env();
        let listeners = (0..given.len()).filter_map(|i| match given.take_unix_listener(i) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!("ignoring a socket from the service manager: {error}");
                None
            }
        });
        Inherited(listeners.collect())
    }

    /// The listener at `path`.
    pub fn listener(&mut self, path: &Path) -> Option<UnixListener> {
        let is_it = |listener: &UnixListener| {
            listener.local_addr().is_ok_and(|address| address.as_pathname() == Some(path))
        };
        let at = self.0.iter().position(is_it)?;
        Some(self.0.swap_remove(at))
    }
}

/// Whether a service manager has started this process.
pub(crate) fn is_managed() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Asks the service manager for time for the next step of the start. A slow start then succeeds, and one that hangs ends.
pub fn starting(step: &str) {
    const STEP_TIMEOUT_US: u32 = 90_000_000;
    tracing::debug!("{step}");
    notify(&[NotifyState::ExtendTimeoutUsec(STEP_TIMEOUT_US), NotifyState::Status(step)]);
}

/// Notifies the service manager that the process is ready.
pub fn ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Notifies the service manager that the process is stopping.
pub(crate) fn stopping() {
    notify(&[NotifyState::Stopping]);
}

/// The interval for watchdog notifications: half of the watchdog's timeout. None without a watchdog.
pub(crate) fn watchdog() -> Option<Duration> {
    sd_notify::watchdog_enabled().map(|patience| patience / 2)
}

/// Notifies the watchdog.
pub(crate) fn alive() {
    notify(&[NotifyState::Watchdog]);
}

/// Starts the agent again in this process. It inherits the listening `sockets`, so callers wait for it instead of
/// failing. Under a service manager, which holds the sockets, this returns an error to exit with instead.
pub fn restart(arguments: &[OsString], sockets: &[OwnedFd]) -> Error {
    if is_managed() {
        return Error::failed("the agent has to restart").hint("the service manager starts it again");
    }
    let copies = match inheritable(sockets) {
        Ok(copies) => copies,
        Err(error) => return cannot_restart(&error),
    };
    let variables = [
        ("LISTEN_PID", std::process::id().to_string()),
        ("LISTEN_FDS", copies.len().to_string()),
        // An extension of the crate `listenfd`. The usual descriptor 3 is in use.
        ("LISTEN_FDS_FIRST_FD", copies.first().map_or(0, AsRawFd::as_raw_fd).to_string()),
    ];
    exec_with(arguments, &variables)
}

/// Copies of descriptors that stay open across an exec, with consecutive numbers.
fn inheritable(sockets: &[OwnedFd]) -> io::Result<Vec<OwnedFd>> {
    let mut lowest = 3;
    loop {
        let copies = sockets.iter().map(|socket| fcntl_dupfd_cloexec(socket, lowest));
        let copies = copies.collect::<Result<Vec<_>, _>>()?;
        if copies.windows(2).all(|pair| pair[0].as_raw_fd() + 1 == pair[1].as_raw_fd()) {
            copies.iter().try_for_each(|copy| fcntl_setfd(copy, FdFlags::empty()))?;
            return Ok(copies);
        }
        lowest = copies[0].as_raw_fd() + 1;
    }
}

/// Replaces this process with a new run of the program. Returns only if that fails.
pub fn exec(arguments: &[OsString]) -> Error {
    exec_with(arguments, &[])
}

fn exec_with(arguments: &[OsString], variables: &[(&str, String)]) -> Error {
    let run = |program| Command::new(program).args(arguments).envs(variables.iter().cloned()).exec();
    cannot_restart(&std::env::current_exe().map_or_else(|error| error, run))
}

fn cannot_restart(error: &io::Error) -> Error {
    Error::failed(format!("cannot restart warren: {error}")).hint("run the command again")
}

/// The exit code after a panic, the same as Rust's own.
const PANIC_EXIT_CODE: i32 = 101;

/// Makes a panic in any thread or task end this process, with the reason as the last line of its log. Otherwise only
/// that task would end, and the rest would continue in an undefined state. The service manager then restarts the agent,
/// and the agent restarts the engine.
pub fn exit_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("unnamed");
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let why = panic.payload_as_str().unwrap_or("no message");
        if resolver::is_panic_contained() {
            tracing::error!("dropped a DNS query: panic at {place}: {why}");
            return;
        }
        if netplumb::gate::is_panic_contained() {
            tracing::error!("dropped packets at the guests' port: panic at {place}: {why}");
            return;
        }
        if gossip::is_panic_contained() {
            tracing::error!("restarting gossip: panic at {place}: {why}");
            return;
        }
        // Other threads run until the exit, and must log nothing after the reason.
        let _stderr = std::io::stderr().lock();
        tracing::error!("exiting: panic in thread {name} at {place}: {why}");
        std::process::exit(PANIC_EXIT_CODE);
    }));
}

fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!("cannot notify the service manager: {error}");
    }
}

#[cfg(test)]
mod ending_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_listeners_are_found_by_path() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["a.sock", "b.sock"].map(|name| dir.path().join(name));
        let mut inherited = Inherited(paths.iter().map(|path| UnixListener::bind(path).unwrap()).collect());
        assert!(inherited.listener(&dir.path().join("c.sock")).is_none());
        let second = inherited.listener(&paths[1]).unwrap();
        assert_eq!(second.local_addr().unwrap().as_pathname(), Some(paths[1].as_path()));
        assert!(inherited.listener(&paths[1]).is_none(), "a listener can be taken only once");
    }
}
