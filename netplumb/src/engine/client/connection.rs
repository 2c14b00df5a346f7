//! A connection to the engine's process.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{Timeout, set_socket_passcred, set_socket_timeout};
use rustix::net::{Shutdown, SocketAddrUnix};
use rustix::process::Pid;
use tokio::time::Instant;

use super::super::EngineError;
use super::super::channel::{Channel, unix_socket};
use super::super::protocol::{self, HELLO_BYTES, OLDEST_VERSION, Reply, Request, VERSION};
use super::inventory::Inventory;

/// How long to wait for a reply.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// The first version with [`Request::SetKey`] and [`Request::ReplacePeers`].
const KEY_CHANGE_VERSION: u16 = 4;

pub(super) struct Connection {
    channel: Channel,
    pub(super) pid: u32,
    /// The process according to the kernel. The engine has no privileges, so no signal may go to the `pid` that it claims.
    pub(super) sender: Option<Pid>,
    /// The protocol version in use.
    pub(super) version: u16,
    /// When the engine started.
    pub(super) since: Instant,
}

impl Connection {
    /// Connects and negotiates the protocol version.
    pub(super) fn open(socket: &Path) -> Result<Connection, EngineError> {
        let channel = connect(socket).map_err(EngineError::Unreachable)?;
        let sender = channel.next_sender().map_err(EngineError::Unreachable)?;
        let mut hello = [0; HELLO_BYTES];
        channel.receive_bytes(&mut hello).map_err(EngineError::Unreachable)?;

        let (theirs, pid) = protocol::parse_hello(&hello).unwrap_or_default();
        if !(OLDEST_VERSION..=VERSION).contains(&theirs) {
            return Err(EngineError::Version { pid, theirs });
        }
        channel.send_bytes(&protocol::hello(theirs, std::process::id())).map_err(EngineError::Unreachable)?;
        Ok(Connection { channel, pid, sender, version: theirs, since: Instant::now() })
    }

    /// Sends a request that expects a single reply.
    pub(super) fn request(
        &mut self,
        request: &Request,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<Reply, EngineError> {
        self.channel.send(request, descriptors).map_err(EngineError::Unreachable)?;
        match self.channel.receive().map_err(EngineError::Unreachable)? {
            (Reply::Failed(error), _) => Err(error.into()),
            (reply, _) => Ok(reply),
        }
    }

    /// Sends all requests at once, and then reads their replies. Returns the first error.
    pub(super) fn execute_all(&mut self, requests: &[Request]) -> Result<(), EngineError> {
        self.channel.send_all(requests).map_err(EngineError::Unreachable)?;

        let mut result = Ok(());
        for _ in requests {
            if let (Reply::Failed(error), _) = self.channel.receive().map_err(EngineError::Unreachable)? {
                result = result.and(Err(error.into()));
            }
        }
        result
    }

    /// Sends a request without waiting for its reply.
    pub(super) fn send(&self, request: &Request) -> io::Result<()> {
        self.channel.send(request, &[])
    }

    /// Returns whether a reply has arrived within `time`.
    pub(super) fn discard_reply(&self, time: Duration) -> io::Result<bool> {
        let time = Timespec::try_from(time).unwrap_or_default();
        let has_reply = poll(&mut [PollFd::new(&self.channel, PollFlags::IN)], Some(&time)) == Ok(1);
        if has_reply {
            self.channel.receive::<Reply>()?;
        }
        Ok(has_reply)
    }

    /// Reads everything that the engine holds.
    pub(super) fn inventory(&mut self) -> Result<Inventory, EngineError> {
        let mut inventory = Inventory::default();
        self.channel.send(&Request::Inventory, &[]).map_err(EngineError::Unreachable)?;
        loop {
            let (reply, descriptors) = self.channel.receive().map_err(EngineError::Unreachable)?;
            match reply {
                Reply::InventoryEnd { uptime } => {
                    self.since = Instant::now() - uptime;
                    return Ok(inventory);
                }
                reply => inventory.add(reply, descriptors)?,
            }
        }
    }

    /// Makes the engine hold exactly this inventory. Replaces existing interfaces, because their settings may
    /// be outdated.
    pub(super) fn restore(&mut self, inventory: &Inventory) -> Result<(), EngineError> {
        let there = self.inventory()?;
        for id in there.interfaces.into_keys() {
            self.request(&Request::Remove { id }, &[])?;
        }
        if let Some(threads) = inventory.threads {
            self.request(&Request::SetThreads { threads }, &[])?;
        }
        for (id, record) in &inventory.interfaces {
            self.request(&record.request(id), &record.descriptors())?;
        }
        for name in there.stored_fds.into_keys().filter(|name| !inventory.stored_fds.contains_key(name)) {
            self.request(&Request::RemoveFds { name }, &[])?;
        }
        for (name, descriptors) in &inventory.stored_fds {
            let descriptors: Vec<BorrowedFd<'_>> = descriptors.iter().map(AsFd::as_fd).collect();
            self.request(&Request::StoreFds { name: name.clone() }, &descriptors)?;
        }
        Ok(())
    }

    /// Whether the engine keeps sessions when a key changes.
    pub(super) fn supports_key_changes(&self) -> bool {
        self.version >= KEY_CHANGE_VERSION
    }

    /// A duplicate of the socket, for detecting when the connection closes.
    pub(super) fn socket(&self) -> io::Result<OwnedFd> {
        self.channel.as_fd().try_clone_to_owned()
    }

    /// Shuts down the connection, even if duplicates of its socket are still open.
    pub(super) fn disconnect(&self) {
        // The other side may have closed it already.
        let _ = rustix::net::shutdown(&self.channel, Shutdown::Both);
    }
}

fn connect(socket: &Path) -> io::Result<Channel> {
    let connection = unix_socket()?;
    // SO_PEERCRED would name systemd, which has opened the socket.
    set_socket_passcred(&connection, true)?;
    // Otherwise a full backlog would block without limit.
    set_socket_timeout(&connection, Timeout::Send, Some(IO_TIMEOUT))?;
    rustix::net::connect(&connection, &SocketAddrUnix::new(socket)?)?;
    Channel::new(connection, IO_TIMEOUT)
}
