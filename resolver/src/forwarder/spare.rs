//! Forwards queries through sockets that are open already. A process without privileges can open none in a container, and
//! a confined one none on the host.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::Mutex;
use rustix::net::connect_unspec;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;

use super::exchange::{ask_on_stream, is_reply_to};
use crate::netns;

/// How many TCP queries the host forwards at once, for each address family.
const HOST_STREAMS: usize = 3;
/// Queries to a dead neighbour stay in the send buffer for seconds, and would fill one of the default size.
const BUFFER_BYTES: usize = 1 << 20;
const DNS_PORT: u16 = 53;

/// The spare sockets of one namespace.
#[derive(Debug)]
pub struct SpareSockets {
    ipv4: FamilySockets,
    ipv6: FamilySockets,
    _readers: JoinSet<()>,
}

#[derive(Debug)]
struct FamilySockets {
    datagrams: Option<Arc<SharedDatagrams>>,
    /// The TCP sockets that no query uses.
    streams: Mutex<Vec<Socket>>,
    turns: Semaphore,
}

/// One UDP socket for all queries, which their ids tell apart.
#[derive(Debug)]
struct SharedDatagrams {
    socket: UdpSocket,
    waiting: Mutex<BTreeMap<u16, WaitingQuery>>,
}

#[derive(Debug)]
struct WaitingQuery {
    upstream: SocketAddr,
    query: Vec<u8>,
    reply: Option<oneshot::Sender<Vec<u8>>>,
}

/// Frees a query's id when dropped.
struct TakenId<'s> {
    datagrams: &'s SharedDatagrams,
    id: u16,
}

/// Returns a TCP socket when dropped.
struct TakenStream<'s> {
    family: &'s FamilySockets,
    socket: Option<Socket>,
}

impl SpareSockets {
    /// Opens the sockets for the host's name servers, which listen on port 53 or on `other_ports`.
    ///
    /// # Errors
    /// The kernel refuses an IPv4 socket. Recent kernels refuse its filter without CAP_NET_ADMIN.
    pub fn open_on_host(other_ports: &[u16]) -> io::Result<Vec<OwnedFd>> {
        let mut ports = vec![DNS_PORT];
        ports.extend(other_ports);

        let mut sockets = open_family(Domain::IPV4, HOST_STREAMS, &ports)?;
        match open_family(Domain::IPV6, HOST_STREAMS, &ports) {
            Ok(ipv6) => sockets.extend(ipv6),
            Err(error) => tracing::debug!(%error, "no spare sockets for IPv6"),
        }
        Ok(sockets)
    }

    /// Opens the sockets for a container's own name servers: one for UDP and one for TCP, both for IPv4.
    ///
    /// # Errors
    /// EPERM without CAP_SYS_ADMIN.
    pub fn open_in_container(netns: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
        netns::enter(netns, || open_family(Domain::IPV4, 1, &[DNS_PORT]))
    }

    /// Uses copies of sockets that one of the other functions has opened, and ignores other descriptors. Queries are sent
    /// from `source`, or from the address that routing chooses. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// A socket cannot be copied, bound, or registered with the runtime.
    pub fn adopt(descriptors: &[OwnedFd], source: Option<Ipv4Addr>) -> io::Result<SpareSockets> {
        let mut spare =
            SpareSockets { ipv4: FamilySockets::new(), ipv6: FamilySockets::new(), _readers: JoinSet::new() };
        for descriptor in descriptors {
            let Ok(kind) = SockRef::from(descriptor).r#type() else { continue };
            let socket = Socket::from(descriptor.try_clone()?);
            connect_unspec(&socket)?;
            if let Some(source) = source {
                socket.bind(&SocketAddr::from((source, 0)).into())?;
            }

            let family = if socket.domain()? == Domain::IPV4 { &mut spare.ipv4 } else { &mut spare.ipv6 };
            if kind == Type::STREAM {
                family.streams.lock().push(socket);
                family.turns.add_permits(1);
            } else {
                let socket = UdpSocket::from_std(socket.into())?;
                let datagrams = Arc::new(SharedDatagrams { socket, waiting: Mutex::default() });
                spare._readers.spawn(Arc::clone(&datagrams).read_replies());
                family.datagrams = Some(datagrams);
            }
        }
        Ok(spare)
    }

    /// An IPv4 socket of the namespace.
    pub(super) fn any(&self) -> io::Result<OwnedFd> {
        self.ipv4.datagrams()?.socket.as_fd().try_clone_to_owned()
    }

    /// Sends a query with a random id, and waits for its reply.
    pub(super) async fn query_by_udp(&self, upstream: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        let (sender, reply) = oneshot::channel();
        let waiting = WaitingQuery { upstream, query: query.to_vec(), reply: Some(sender) };
        let _id = self.family_of(upstream).datagrams()?.send(waiting)?;
        reply.await.map_err(io::Error::other)
    }

    /// Waits for a free TCP socket, and connects it for one query.
    pub(super) async fn query_by_tcp(&self, upstream: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
        let family = self.family_of(upstream);
        // Without a socket, no turn would ever come.
        family.datagrams()?;
        let _turn = family.turns.acquire().await.map_err(io::Error::other)?;

        let taken = TakenStream { family, socket: family.streams.lock().pop() };
        let copy = taken.socket.as_ref().ok_or(io::ErrorKind::NotFound)?.try_clone()?;
        let stream = TcpSocket::from_std_stream(copy.into()).connect(upstream).await?;
        ask_on_stream(stream, query).await
    }

    fn family_of(&self, upstream: SocketAddr) -> &FamilySockets {
        if upstream.is_ipv4() { &self.ipv4 } else { &self.ipv6 }
    }
}

impl FamilySockets {
    fn new() -> FamilySockets {
        FamilySockets { datagrams: None, streams: Mutex::default(), turns: Semaphore::new(0) }
    }

    fn datagrams(&self) -> io::Result<&SharedDatagrams> {
        self.datagrams.as_deref().ok_or_else(|| io::Error::other("no spare socket has this address family"))
    }
}

impl SharedDatagrams {
    fn send(&self, mut waiting: WaitingQuery) -> io::Result<TakenId<'_>> {
        let mut all = self.waiting.lock();
        let first: u16 = rand::random();
        let mut ids = (0..=u16::MAX).map(|step| first.wrapping_add(step));
        let id = ids.find(|id| !all.contains_key(id)).ok_or(io::ErrorKind::QuotaExceeded)?;

        waiting.query.get_mut(..2).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(&id.to_be_bytes());
        SockRef::from(&self.socket).send_to(&waiting.query, &waiting.upstream.into())?;
        all.insert(id, waiting);
        Ok(TakenId { datagrams: self, id })
    }

    async fn read_replies(self: Arc<Self>) {
        while self.socket.readable().await.is_ok() {
            // An idle socket needs no buffer.
            let mut reply = Vec::with_capacity(usize::from(u16::MAX));
            if let Ok((_, from)) = self.socket.try_recv_buf_from(&mut reply) {
                reply.shrink_to_fit();
                self.deliver(from, reply);
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn deliver(&self, from: SocketAddr, reply: Vec<u8>) {
        let Some(id) = reply.first_chunk().copied().map(u16::from_be_bytes) else { return };
        let mut all = self.waiting.lock();
        let Some(waiting) = all.get_mut(&id) else { return };

        let is_from_upstream = from.ip() == waiting.upstream.ip() && from.port() == waiting.upstream.port();
        if is_from_upstream
            && is_reply_to(&reply, &waiting.query)
            && let Some(sender) = waiting.reply.take()
        {
            _ = sender.send(reply);
        }
    }
}

impl Drop for TakenId<'_> {
    fn drop(&mut self) {
        let mut all = self.datagrams.waiting.lock();
        all.remove(&self.id);
        if all.is_empty() {
            // This gives up the port, so that the next query gets another random one (RFC 5452 §9.2).
            _ = connect_unspec(&self.datagrams.socket);
        }
    }
}

impl Drop for TakenStream<'_> {
    fn drop(&mut self) {
        if let Some(socket) = self.socket.take() {
            // This ends the connection, and the socket can then connect again (connect(2)).
            _ = connect_unspec(&socket);
            self.family.streams.lock().push(socket);
        }
    }
}

fn open_family(domain: Domain, streams: usize, ports: &[u16]) -> io::Result<Vec<OwnedFd>> {
    let mut sockets = vec![open(domain, Type::DGRAM, ports)?];
    for _ in 0..streams {
        sockets.push(open(domain, Type::STREAM, ports)?);
    }
    Ok(sockets)
}

/// The socket has a port only while a query uses it.
fn open(domain: Domain, kind: Type, ports: &[u16]) -> io::Result<OwnedFd> {
    let socket = Socket::new(domain, kind.nonblocking(), None)?;
    setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
    if kind == Type::DGRAM {
        socket.set_send_buffer_size(BUFFER_BYTES)?;
        socket.set_recv_buffer_size(BUFFER_BYTES)?;
    }
    hear_only(&socket, ports)?;
    Ok(socket.into())
}

/// Drops all packets from other ports, for good. So the socket is of no use for anything but DNS.
fn hear_only(socket: &Socket, ports: &[u16]) -> io::Result<()> {
    const LOAD_PORT: u32 = libc::BPF_LD | libc::BPF_H | libc::BPF_ABS;
    const IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const KEEP_BYTES: u32 = libc::BPF_RET | libc::BPF_K;

    let mut program = vec![SockFilter::new(LOAD_PORT as u16, 0, 0, 0)];
    for port in ports {
        program.push(SockFilter::new(IF_EQUAL as u16, 0, 1, u32::from(*port)));
        program.push(SockFilter::new(KEEP_BYTES as u16, 0, 0, u32::MAX));
    }
    program.push(SockFilter::new(KEEP_BYTES as u16, 0, 0, 0));
    socket.attach_filter(&program)?;

    let locked: libc::c_int = 1;
    let value = (&raw const locked).cast();
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the value is an integer of that length, and outlives the call.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_LOCK_FILTER, value, length)
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
