//! Runs code in a container's network namespace.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

/// Runs `work` in `netns`. The calling thread switches to the namespace and back, which takes a few microseconds.
pub(crate) fn enter<T>(netns: BorrowedFd<'_>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let home = File::open("/proc/thread-self/ns/net")?;
    move_into_link_name_space(netns, Some(LinkNameSpaceType::Network))?;
    let _visit = Visit { home };
    work()
}

/// Returns the thread to its own namespace when dropped.
struct Visit {
    home: File,
}

impl Drop for Visit {
    fn drop(&mut self) {
        if let Err(error) = move_into_link_name_space(self.home.as_fd(), Some(LinkNameSpaceType::Network)) {
            // End the process: otherwise, other tasks on this thread would open their sockets in the container.
            tracing::error!(%error, "failed to leave a container's network namespace: exiting");
            std::process::abort();
        }
    }
}
