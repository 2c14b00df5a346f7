//! Watches many namespaces for changes with a single socket (NETLINK_LISTEN_ALL_NSID, netlink(7)).
//!
//! The socket is in the host's namespace. It receives the messages of every namespace that has an id there
//! (RTM_NEWNSID). Unlike a socket, the id does not keep a container's namespace alive. Messages only indicate which
//! namespace to observe again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::OnceLock;

use libc::NETLINK_ROUTE;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::nsid::{NsIdAttribute, NsIdMessage};
use netlink_sys::{Socket, SocketAddr};
use parking_lot::Mutex;
use socket2::{SockFilter, SockRef};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use super::socket::{Rtnl, set_option};
use crate::kernel::Location;
use crate::linux::dump::{HEADER_BYTES, kind, messages};
use crate::linux::netns;

/// The multicast groups to subscribe to: links, FDB entries, addresses and routes (linux/rtnetlink.h).
const GROUPS: u32 = (libc::RTMGRP_LINK
    | libc::RTMGRP_NEIGH
    | libc::RTMGRP_IPV4_IFADDR
    | libc::RTMGRP_IPV4_ROUTE
    | libc::RTMGRP_IPV6_IFADDR
    | libc::RTMGRP_IPV6_ROUTE) as u32;
/// Size of the receive buffer, enough for a burst of messages. If it overflows, all namespaces count as changed.
const BUFFER_BYTES: usize = 4 << 20;

/// The socket and the namespaces it watches.
#[derive(Default)]
pub(crate) struct NamespaceWatch {
    socket: OnceLock<Socket>,
    ready: OnceLock<Option<AsyncFd<OwnedFd>>>,
    watched: Mutex<WatchedNamespaces>,
    /// Notified when a link, address or route in the host's own namespace changes.
    underlay: Notify,
}

/// Several locations may be the same namespace. The kernel reuses the id of one that has ended, so until its location is
/// looked up again or removed, another namespace may cause needless reports for it.
#[derive(Default)]
struct WatchedNamespaces {
    by_location: BTreeMap<Location, i32>,
    by_nsid: BTreeMap<i32, BTreeSet<Location>>,
}

impl WatchedNamespaces {
    fn insert(&mut self, location: Location, nsid: i32) {
        self.remove(&location);
        self.by_nsid.entry(nsid).or_default().insert(location.clone());
        self.by_location.insert(location, nsid);
    }

    fn remove(&mut self, location: &Location) {
        let Some(nsid) = self.by_location.remove(location) else { return };
        let Some(locations) = self.by_nsid.get_mut(&nsid) else { return };
        locations.remove(location);
        if locations.is_empty() {
            self.by_nsid.remove(&nsid);
        }
    }
}

impl NamespaceWatch {
    /// Opens the socket, unless it is open. Until then, only audits find changes.
    pub(crate) fn open(&self) -> io::Result<()> {
        if self.socket.get().is_none() {
            _ = self.socket.set(open_socket(GROUPS)?);
        }
        Ok(())
    }

    /// Reports the changes in the namespace at `path` as changes at `location`, in place of those in its former one.
    pub(crate) fn add(&self, location: Location, path: &Path, host: &Mutex<Rtnl>) {
        if self.socket.get().is_none() {
            return;
        }

        match netns_id(path, host) {
            Ok(nsid) => self.watched.lock().insert(location, nsid),
            // The error is harmless: either the namespace was just removed, or the next audit will check it.
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "cannot watch a namespace");
                self.remove(&location);
            }
        }
    }

    pub(crate) fn remove(&self, location: &Location) {
        self.watched.lock().remove(location);
    }

    /// Waits until something changes. Never returns if the socket is not open yet.
    pub(crate) async fn changed(&self) -> BTreeSet<Location> {
        let Some(socket) = self.socket.get() else { return std::future::pending().await };
        let Some(ready) = self.ready.get_or_init(|| register(socket)) else {
            return std::future::pending().await;
        };
        loop {
            let Ok(mut readable) = ready.readable().await else { return std::future::pending().await };
            let locations = self.drain();
            readable.clear_ready();
            if !locations.is_empty() {
                return locations;
            }
        }
    }

    /// Waits until a link, address or route of the host may have changed. Works only while another task is awaiting
    /// [`NamespaceWatch::changed`].
    pub(crate) async fn underlay_changed(&self) {
        self.underlay.notified().await;
    }

    /// Reads all pending messages.
    fn drain(&self) -> BTreeSet<Location> {
        let Some(socket) = self.socket.get() else { return BTreeSet::new() };
        let mut buffer = vec![0; 64 * 1024];
        let mut locations = BTreeSet::new();
        loop {
            match receive(socket.as_fd(), &mut buffer) {
                Ok((length, nsid)) => self.collect_changes(&buffer[..length], nsid, &mut locations),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                    locations.extend(self.watched.lock().by_location.keys().cloned());
                    self.underlay.notify_one();
                }
                Err(_) => return locations,
            }
        }
    }

    /// Handles messages from one namespace. Messages without a namespace id come from the host's namespace.
    fn collect_changes(&self, bytes: &[u8], nsid: Option<i32>, locations: &mut BTreeSet<Location>) {
        for message in messages(bytes) {
            match nsid {
                Some(nsid) if is_relevant(message) => {
                    locations.extend(self.watched.lock().by_nsid.get(&nsid).into_iter().flatten().cloned());
                }
                None if is_link_address_or_route(message) => self.underlay.notify_one(),
                Some(_) | None => {}
            }
        }
    }
}

fn register(socket: &Socket) -> Option<AsyncFd<OwnedFd>> {
    let same = socket.as_fd().try_clone_to_owned().ok()?;
    // SAFETY: the `AsyncFd` owns the descriptor and closes it on drop.
    unsafe { AsyncFd::register_with_interest(same, Interest::READABLE) }.ok()
}

/// Opens a socket that receives the messages of these multicast groups from all namespaces that have an id.
pub(super) fn open_socket(groups: u32) -> io::Result<Socket> {
    let socket = Socket::new(NETLINK_ROUTE)?;
    socket.set_nonblocking(true)?;
    set_option(&socket, libc::SOL_NETLINK, libc::NETLINK_LISTEN_ALL_NSID, 1)?;
    let enlarge = |option| set_option(&socket, libc::SOL_SOCKET, option, BUFFER_BYTES as libc::c_int);
    // In a user namespace, the limit is net.core.rmem_max.
    enlarge(libc::SO_RCVBUFFORCE).or_else(|_| enlarge(libc::SO_RCVBUF))?;
    SockRef::from(&socket).attach_filter(&without_neighbours())?;
    socket.bind(&SocketAddr::new(0, groups))?;
    Ok(socket)
}

/// A filter that drops the messages about neighbours other than FDB entries. They are left to the audits, because the
/// entries in containers change constantly. An attach adds two for each member, which could overflow the buffer.
fn without_neighbours() -> [SockFilter; 7] {
    use libc::{BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    let step =
        |code: u32, if_equal, otherwise, value: u32| SockFilter::new(code as u16, if_equal, otherwise, value);
    [
        // The type, which BPF reads in network byte order.
        step(BPF_LD | BPF_H | BPF_ABS, 0, 0, 4),
        step(BPF_JMP | BPF_JEQ, 1, 0, libc::RTM_NEWNEIGH.to_be().into()),
        step(BPF_JMP | BPF_JEQ, 0, 2, libc::RTM_DELNEIGH.to_be().into()),
        // The address family.
        step(BPF_LD | BPF_B | BPF_ABS, 0, 0, HEADER_BYTES as u32),
        step(BPF_JMP | BPF_JEQ, 0, 1, libc::AF_BRIDGE as u32),
        step(BPF_RET, 0, 0, u32::MAX),
        step(BPF_RET, 0, 0, 0),
    ]
}

/// Receives a datagram and the id of its namespace.
pub(super) fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<(usize, Option<i32>)> {
    let mut control = [0_u64; 8];
    let mut part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // SAFETY: all zeroes are a valid msghdr.
    let mut header: libc::msghdr = unsafe { std::mem::zeroed() };
    header.msg_iov = &raw mut part;
    header.msg_iovlen = 1;
    header.msg_control = control.as_mut_ptr().cast();
    // The field's type differs between glibc and musl.
    header.msg_controllen = size_of_val(&control) as _;
    // SAFETY: the header points to buffers that outlive the call, with their lengths.
    let length = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut header, 0) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    let mut nsid = None;
    // SAFETY: the kernel filled in the header, and the macros stay within its control messages.
    unsafe {
        let mut next = libc::CMSG_FIRSTHDR(&raw const header);
        while let Some(message) = next.as_ref() {
            if (message.cmsg_level, message.cmsg_type) == (libc::SOL_NETLINK, libc::NETLINK_LISTEN_ALL_NSID) {
                nsid = Some(libc::CMSG_DATA(next).cast::<i32>().read_unaligned());
            }
            next = libc::CMSG_NXTHDR(&raw const header, next);
        }
    }
    Ok((length, nsid))
}

/// Whether a message is about a link, address, route or FDB entry.
fn is_relevant(message: &[u8]) -> bool {
    matches!(kind(message), libc::RTM_NEWNEIGH | libc::RTM_DELNEIGH) || is_link_address_or_route(message)
}

fn is_link_address_or_route(message: &[u8]) -> bool {
    matches!(
        kind(message),
        libc::RTM_NEWLINK
            | libc::RTM_DELLINK
            | libc::RTM_NEWADDR
            | libc::RTM_DELADDR
            | libc::RTM_NEWROUTE
            | libc::RTM_DELROUTE
    )
}

/// The id of the namespace at `path`. Assigns one if it has none.
pub(super) fn netns_id(path: &Path, host: &Mutex<Rtnl>) -> io::Result<i32> {
    let netns = netns::open(path).map_err(io::Error::other)?;
    let descriptor = NsIdAttribute::Fd(netns.as_raw_fd() as u32);
    let mut host = host.lock();
    let asked = |host: &mut Rtnl| -> io::Result<Option<i32>> {
        let answer = host.get(RouteNetlinkMessage::GetNsId(message(vec![descriptor.clone()])))?;
        Ok(match answer {
            Some(RouteNetlinkMessage::NewNsId(answer)) => id(&answer).filter(|id| *id >= 0),
            _ => None,
        })
    };
    if let Some(id) = asked(&mut host)? {
        return Ok(id);
    }
    let any = NsIdAttribute::Id(-1);
    host.request(RouteNetlinkMessage::NewNsId(message(vec![descriptor.clone(), any])), 0)?;
    asked(&mut host)?.ok_or_else(|| io::Error::other("the kernel assigned no id to the namespace"))
}

fn message(attributes: Vec<NsIdAttribute>) -> NsIdMessage {
    let mut message = NsIdMessage::default();
    message.attributes = attributes;
    message
}

fn id(message: &NsIdMessage) -> Option<i32> {
    message.attributes.iter().find_map(|attribute| match attribute {
        NsIdAttribute::Id(id) => Some(*id),
        _ => None,
    })
}
