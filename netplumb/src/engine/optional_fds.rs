//! The optional descriptors of an interface. In a message, they follow the interface's TUN device and UDP socket.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

/// The optional descriptors of one interface.
#[derive(Default)]
pub(super) struct OptionalFds {
    /// The socket for `wg show`.
    pub(super) uapi: Option<OwnedFd>,
    /// The process or mount that owns the container's namespace, if the TUN device keeps that namespace alive.
    pub(super) netns_owner: Option<OwnedFd>,
}

impl OptionalFds {
    pub(super) fn iter(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.uapi.iter().chain(&self.netns_owner).map(OwnedFd::as_fd)
    }
}

impl FromIterator<OwnedFd> for OptionalFds {
    fn from_iter<T: IntoIterator<Item = OwnedFd>>(received: T) -> Self {
        let mut fds = OptionalFds::default();
        for fd in received {
            match rustix::net::sockopt::socket_type(&fd) {
                Ok(_) => fds.uapi = Some(fd),
                Err(_) => fds.netns_owner = Some(fd),
            }
        }
        fds
    }
}
