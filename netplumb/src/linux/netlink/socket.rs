//! A route netlink socket (RFC 3549, rtnetlink(7)).
//!
//! The kernel replies within the system call that sends the request, so calls only ever wait for the RTNL lock.

use std::borrow::Cow;
use std::io;
use std::os::fd::AsRawFd;

use libc::NETLINK_ROUTE;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NlasIterator};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::Socket;
use rtnetlink::packet_core::{Emitable as _, NetlinkHeader, NetlinkMessage, NetlinkPayload};

use crate::linux::dump::{HEADER_BYTES, connect, is_interrupted, kind, messages, until_consistent};

/// Requests per write. Their replies fit into the default receive buffer.
const PIPELINE: usize = 64;

/// A netlink socket. It stays in the namespace it was opened in, whichever thread uses it. Calls may block.
pub(crate) struct Rtnl {
    socket: Socket,
    sequence: u32,
}

/// Replies to a batch of requests.
#[derive(Default)]
struct Answers {
    entries: Vec<RouteNetlinkMessage>,
    /// The table changed while it was being read.
    interrupted: bool,
    /// The first error.
    error: Option<io::Error>,
}

impl Rtnl {
    /// Opens a socket in the calling thread's namespace.
    pub(crate) fn open() -> io::Result<Rtnl> {
        Ok(Rtnl { socket: connect(NETLINK_ROUTE)?, sequence: 0 })
    }

    /// Index of the link with this name, or ENODEV. Faster than reading the whole link.
    pub(crate) fn index(&self, name: &str) -> io::Result<u32> {
        Ok(rustix::net::netdevice::name_to_index(&self.socket, name)?)
    }

    /// Sends one request. Errors are the kernel's errno.
    pub(crate) fn request(&mut self, message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        self.batch([(message, flags)])
    }

    /// Sends many requests in few system calls. Tries all of them and returns the first error.
    pub(crate) fn batch(
        &mut self,
        requests: impl IntoIterator<Item = (RouteNetlinkMessage, u16)>,
    ) -> io::Result<()> {
        let mut requests =
            requests.into_iter().map(|(message, flags)| (message, flags | NLM_F_ACK)).peekable();
        let mut result = Ok(());
        while requests.peek().is_some() {
            let answers = self.ask(requests.by_ref().take(PIPELINE))?;
            result = result.and(answers.error.map_or(Ok(()), Err));
        }
        result
    }

    /// Sends a request with a single reply. None if there is no such object.
    pub(crate) fn get(&mut self, message: RouteNetlinkMessage) -> io::Result<Option<RouteNetlinkMessage>> {
        // Request an acknowledgement, so that the exchange ends even if the reply cannot be parsed.
        let answers = self.ask([(message, NLM_F_ACK)])?;
        match answers.error {
            Some(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Some(error) => Err(error),
            None => match answers.entries.into_iter().next() {
                Some(entry) => Ok(Some(entry)),
                None => Err(io::Error::other("cannot parse the kernel's reply")),
            },
        }
    }

    /// Reads a whole table. Skips entries that cannot be parsed, such as exotic links in a container.
    pub(crate) fn dump(&mut self, message: RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
        until_consistent(|| {
            let Answers { entries, interrupted, error } = self.ask([(message.clone(), NLM_F_DUMP)])?;
            error.map_or(Ok((!interrupted).then_some(entries)), Err)
        })
    }

    /// Reads the entries of a table that match `message`. Filtering happens in the kernel, because a container's table
    /// can be very large.
    pub(crate) fn dump_some(&mut self, message: RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
        self.socket.set_netlink_strict_chk(true)?;
        let entries = self.dump(message);
        self.socket.set_netlink_strict_chk(false)?;
        entries
    }

    /// Sends requests in one write, and reads all replies.
    fn ask(&mut self, requests: impl IntoIterator<Item = (RouteNetlinkMessage, u16)>) -> io::Result<Answers> {
        let first = self.sequence;
        let mut bytes = Vec::new();
        for (message, flags) in requests {
            append_request(&mut bytes, message, flags, self.sequence)?;
            self.sequence = self.sequence.wrapping_add(1);
        }
        self.socket.send(&bytes, 0)?;
        self.answers(first, self.sequence.wrapping_sub(first))
    }

    /// Reads the replies to `missing` requests, starting with sequence number `first`.
    fn answers(&self, first: u32, mut missing: u32) -> io::Result<Answers> {
        let (asked, mut answers) = (missing, Answers::default());
        while missing > 0 {
            let (bytes, _) = self.socket.recv_from_full()?;
            for message in messages(&bytes) {
                answers.interrupted |= is_interrupted(message);
                let message = without_unused_attributes(message);
                let Ok(message) = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&message) else {
                    continue;
                };
                if message.header.sequence_number.wrapping_sub(first) >= asked {
                    continue;
                }
                let error = match message.payload {
                    NetlinkPayload::InnerMessage(entry) => {
                        answers.entries.push(entry);
                        continue;
                    }
                    NetlinkPayload::Error(error) => (!error.is_ack()).then(|| error.to_io()),
                    NetlinkPayload::Done(done) => {
                        done.code.filter(|code| *code < 0).map(|code| io::Error::from_raw_os_error(-code))
                    }
                    _ => continue,
                };
                missing = missing.saturating_sub(1);
                answers.error = answers.error.or(error);
            }
        }
        Ok(answers)
    }
}

/// Encodes a request at the end of `bytes`, padded so that another one may follow.
pub(super) fn append_request(
    bytes: &mut Vec<u8>,
    message: RouteNetlinkMessage,
    flags: u16,
    sequence: u32,
) -> io::Result<()> {
    let header = NetlinkHeader::new(NLM_F_REQUEST | flags, sequence, 0);
    NetlinkMessage::new(header, NetlinkPayload::InnerMessage(message))
        .emit(bytes)
        .map_err(io::Error::other)?;
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    Ok(())
}

/// Removes the attributes that `Link` does not use from a link message, and leaves other messages as they are. The
/// kernel reports about 40 attributes, and parsing them all takes about as long as the request itself.
fn without_unused_attributes(message: &[u8]) -> Cow<'_, [u8]> {
    use libc::{IFLA_ADDRESS, IFLA_GROUP, IFLA_IFALIAS, IFLA_IFNAME, IFLA_LINKINFO, IFLA_MASTER, IFLA_MTU};
    const USED: [u16; 7] =
        [IFLA_IFNAME, IFLA_MTU, IFLA_GROUP, IFLA_ADDRESS, IFLA_IFALIAS, IFLA_MASTER, IFLA_LINKINFO];
    /// The length of `struct ifinfomsg`.
    const LINK_HEADER_BYTES: usize = 16;

    let parts = message.split_at_checked(HEADER_BYTES + LINK_HEADER_BYTES);
    let (libc::RTM_NEWLINK, Some((headers, attributes))) = (kind(message), parts) else {
        return message.into();
    };
    let mut kept = headers.to_vec();
    for attribute in
        NlasIterator::new(attributes).map_while(Result::ok).filter(|it| USED.contains(&it.kind()))
    {
        let length = usize::from(attribute.length());
        kept.extend_from_slice(&attribute.into_inner()[..length]);
        kept.resize(kept.len().next_multiple_of(4), 0);
    }
    let length = kept.len() as u32;
    kept[..4].copy_from_slice(&length.to_ne_bytes());
    kept.into()
}

/// Sets a socket option that is an integer (setsockopt(2)).
pub(crate) fn set_option(
    socket: &impl AsRawFd,
    level: libc::c_int,
    option: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: `value` is an integer of the length given, and outlives the call.
    let set =
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const value).cast(), length) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
