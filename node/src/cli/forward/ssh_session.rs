//! Notices the end of an SSH session without a terminal. sshd then sends no signal, and only closes the command's pipes.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::{fs, io};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};

const SSH_SERVERS: [&str; 3] = ["sshd", "sshd-session", "dropbear"];
const ANCESTORS_MAX: usize = 32;

/// The session from which this process was started.
pub(super) struct SshSession {
    /// The server's process for the connection.
    pid: u32,
}

impl SshSession {
    /// None outside of SSH, and under `nohup`. `sudo` removes SSH's variables, so this looks at the ancestors.
    pub(super) fn find() -> Option<SshSession> {
        let ignored_signals = u64::from_str_radix(&status_field(std::process::id(), "SigIgn")?, 16).ok()?;
        if ignored_signals & (1 << (libc::SIGHUP - 1)) != 0 {
            return None;
        }

        let mut pid = std::process::id();
        for _ in 0..ANCESTORS_MAX {
            pid = status_field(pid, "PPid")?.parse().ok()?;
            if is_ssh_server(pid) {
                return Some(SshSession { pid });
            }
        }
        None
    }

    /// A process that sends all of its output elsewhere is meant to go on.
    pub(super) fn has_ended(&self) -> bool {
        (is_broken_pipe(io::stdout().as_fd()) || is_broken_pipe(io::stderr().as_fd()))
            && !is_ssh_server(self.pid)
    }
}

fn status_field(pid: u32, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim().to_owned()))
}

fn is_ssh_server(pid: u32) -> bool {
    status_field(pid, "Name").is_some_and(|name| SSH_SERVERS.contains(&name.as_str()))
}

pub(super) fn is_broken_pipe(output: BorrowedFd<'_>) -> bool {
    let is_pipe = fstat(output)
        .is_ok_and(|file| matches!(FileType::from_raw_mode(file.st_mode), FileType::Fifo | FileType::Socket));
    // Errors and hang-ups are reported without being asked for.
    is_pipe && poll(&mut [PollFd::new(&output, PollFlags::empty())], Some(&Timespec::default())) == Ok(1)
}
