//! The sockets of a listener.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use socket2::{Domain, Protocol, Socket, Type};
use std::convert::Infallible;
use std::io;
use std::net::{SocketAddrV4, TcpListener, UdpSocket};
use std::ops::Deref;
use std::os::fd::BorrowedFd;
use std::thread;
use std::time::Duration;
use tokio::sync::mpsc;

/// Size of the buffer for queries that arrive while the agent is busy or restarting. When it is full, the kernel drops
/// further queries.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 64;

/// Pause after a socket error that would repeat immediately, such as a lack of file descriptors.
pub(super) const BACKOFF: Duration = Duration::from_millis(100);

/// The sockets that receive one container's queries. An open socket keeps the container's network namespace alive.
///
/// The fields are public so that another process can keep copies. While the agent is restarting, the sockets stay
/// bound, and queries wait instead of failing.
#[derive(Debug)]
pub struct Sockets {
    /// Receives datagrams.
    pub udp: UdpSocket,
    /// Accepts connections.
    pub tcp: TcpListener,
}

impl Sockets {
    /// Opens both sockets at `listen` in the namespace `netns`. Takes about 15 µs.
    ///
    /// A temporary thread enters the namespace, because setns(2) changes the calling thread's namespace.
    ///
    /// # Errors
    /// EPERM without CAP_SYS_ADMIN, EADDRNOTAVAIL if loopback is down, or EADDRINUSE if the address is taken.
    pub fn open(netns: BorrowedFd<'_>, listen: SocketAddrV4) -> io::Result<Sockets> {
        thread::scope(|scope| {
            let opener = thread::Builder::new().name("dns-open".to_owned()).spawn_scoped(scope, || {
                move_into_link_name_space(netns, Some(LinkNameSpaceType::Network))?;
                bind(listen)
            })?;
            opener.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

fn bind(listen: SocketAddrV4) -> io::Result<Sockets> {
    let udp = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    udp.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    udp.set_nonblocking(true)?;
    udp.bind(&listen.into())?;
    let tcp = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
    // Allow address reuse, because a previous agent's connections may still be in TIME_WAIT.
    tcp.set_reuse_address(true)?;
    tcp.set_nonblocking(true)?;
    // With port 0 the kernel has chosen a port for UDP. TCP uses the same one.
    tcp.bind(&udp.local_addr()?)?;
    tcp.listen(BACKLOG)?;
    Ok(Sockets { udp: udp.into(), tcp: tcp.into() })
}

/// A socket that tells its listener when it is closed.
#[derive(Debug)]
pub(super) struct TrackedSocket<S> {
    pub(super) socket: S,
    /// Dropped after `socket`. The listener waits until all senders are dropped.
    open: mpsc::Sender<Infallible>,
}

impl<S> TrackedSocket<S> {
    pub(super) fn new(socket: S, open: mpsc::Sender<Infallible>) -> TrackedSocket<S> {
        TrackedSocket { socket, open }
    }

    /// Tracks another socket of the same listener.
    pub(super) fn track<T>(&self, socket: T) -> TrackedSocket<T> {
        TrackedSocket { socket, open: self.open.clone() }
    }
}

impl<S> Deref for TrackedSocket<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.socket
    }
}
