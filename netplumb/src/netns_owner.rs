//! The owner of a container's namespace: the process or the mount point that keeps it alive.
//!
//! A descriptor of the owner shows whether the container has ended. It does not keep the namespace alive, and works
//! without privileges or access to the file system.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, openat};
use rustix::mount::{OpenTreeFlags, open_tree};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// Opens the owner of the namespace at `path`. None unless the path is `/proc/<pid>/ns/net` or a mount point.
pub fn open(path: &Path) -> Option<OwnedFd> {
    if let Some(rest) = path.to_str()?.strip_prefix("/proc/") {
        let pid = Pid::from_raw(rest.strip_suffix("/ns/net")?.parse().ok()?)?;
        return pidfd_open(pid, PidfdFlags::empty()).ok();
    }
    // A copy of the directory without its mounts exposes the file that the namespace is mounted on.
    let copy = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let directory = open_tree(CWD, path.parent()?, copy).ok()?;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(directory, path.file_name()?, flags, Mode::empty()).ok()?;
    FileType::from_raw_mode(fstat(&file).ok()?.st_mode).is_file().then_some(file)
}

/// Whether the process has exited, or the mount point was deleted.
pub fn is_gone(owner: &OwnedFd) -> bool {
    let mut polled = [PollFd::new(owner, PollFlags::IN)];
    let has_exited =
        poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().contains(PollFlags::IN);
    has_exited || fstat(owner).is_ok_and(|file| file.st_nlink == 0)
}
