//! A netfilter netlink socket with dumps and atomic batches (include/uapi/linux/netfilter/nfnetlink.h).

pub(super) mod foreign;

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NetlinkBuffer, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_netfilter::nftables::NfTablesMessage;
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::Socket;
use rustix::net::sockopt;

use crate::linux::dump::{connect, dump, encode, get, messages};

/// The nftables subsystem id, sent in a batch's begin and end messages.
const NFNL_SUBSYS_NFTABLES: u16 = 10;

/// Length of the netfilter header.
pub(super) const NFGENMSG_BYTES: usize = 4;

/// What a batch needs of the socket's buffer beside its requests.
const FRAME_BYTES: usize = 128;

/// What the kernel does with a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchEnd {
    Commit,
    /// Commit it, in several transactions if the socket's buffer is too small for one, as it may be in a user namespace.
    /// The last transaction then has as many requests as fit.
    CommitInParts,
    /// Check the batch without applying it.
    DryRun,
}

/// A netfilter socket, tied to the namespace in which it was opened. The kernel replies within the system call that
/// sends the request, so calls never wait.
pub(super) struct NftSocket {
    socket: Socket,
    /// The family of its tables.
    family: NetfilterProtoFamily,
    sequence: u32,
}

impl AsFd for NftSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl NftSocket {
    pub(super) fn open() -> io::Result<NftSocket> {
        NftSocket::open_for(NetfilterProtoFamily::Inet)
    }

    pub(super) fn open_for(family: NetfilterProtoFamily) -> io::Result<NftSocket> {
        Ok(NftSocket { socket: connect(NETLINK_NETFILTER)?, family, sequence: 0 })
    }

    /// Takes over another process's socket and discards any unread replies.
    pub(super) fn adopt(socket: OwnedFd) -> NftSocket {
        let socket = Socket::from(socket);
        while socket.recv_from_full().is_ok() {}
        NftSocket { socket, family: NetfilterProtoFamily::Inet, sequence: 0 }
    }

    pub(super) fn inner(&self) -> &Socket {
        &self.socket
    }

    /// Whether the socket's network namespace belongs to a user namespace other than the initial one.
    pub(super) fn is_in_user_namespace(&self) -> bool {
        const SIOCGSKNS: libc::Ioctl = 0x894c;
        /// The initial user namespace has a fixed inode (USER_NS_INIT_INO).
        const INITIAL: u64 = 0xefff_fffd;
        let related = |of: BorrowedFd<'_>, request: libc::Ioctl| {
            // SAFETY: both requests take no argument, and return a new descriptor or -1.
            let namespace = unsafe { libc::ioctl(of.as_raw_fd(), request) };
            // SAFETY: nothing else owns the new descriptor.
            (namespace >= 0).then(|| unsafe { OwnedFd::from_raw_fd(namespace) })
        };
        let owner =
            related(self.as_fd(), SIOCGSKNS).and_then(|netns| related(netns.as_fd(), libc::NS_GET_USERNS));
        owner.is_some_and(|owner| rustix::fs::fstat(owner).is_ok_and(|owner| owner.st_ino != INITIAL))
    }

    /// The undecoded attributes of each reply.
    pub(super) fn dump_raw(&self, request: NfTablesMessage) -> io::Result<Vec<Vec<u8>>> {
        let request = NetfilterMessage::new(NetfilterHeader::new(self.family, 0, 0), request);
        let attributes = |reply: &[u8]| reply.get(NFGENMSG_BYTES..).map(<[u8]>::to_vec);
        Ok(dump(&self.socket, request, usize::MAX, attributes)?.0)
    }

    /// The undecoded attributes of the only reply.
    pub(super) fn get(&self, request: NfTablesMessage) -> io::Result<Vec<u8>> {
        let request = NetfilterMessage::new(NetfilterHeader::new(self.family, 0, 0), request);
        Ok(get(&self.socket, request)?.get(NFGENMSG_BYTES..).unwrap_or_default().to_vec())
    }

    /// Sends all `requests` as one batch and reads all replies.
    pub(super) fn batch(&mut self, requests: Vec<NfTablesMessage>, end: BatchEnd) -> io::Result<()> {
        self.sequence += 1;
        let encode = |request: NfTablesMessage| {
            let flags = match request {
                NfTablesMessage::NewRule(_) => NLM_F_CREATE | NLM_F_APPEND,
                NfTablesMessage::NewTable(_)
                | NfTablesMessage::NewChain(_)
                | NfTablesMessage::NewSet(_)
                | NfTablesMessage::NewObject(_)
                | NfTablesMessage::NewSetElement(_) => NLM_F_CREATE,
                _ => 0,
            };
            self.message(flags, 0, request.into())
        };
        let requests = Vec::from_iter(requests.into_iter().map(encode));
        let room = self.make_room(requests.iter().map(Vec::len).sum())?;
        let room = if end == BatchEnd::CommitInParts { room } else { usize::MAX };
        let result = parts(&requests, room).into_iter().try_for_each(|part| self.transaction(part, end));
        // A refused batch may have more errors, which the next dump would take for its reply.
        while result.is_err() && self.socket.recv_from_full().is_ok() {}
        result
    }

    /// Enlarges the buffer if necessary. Returns how many bytes of requests it takes.
    fn make_room(&self, bytes: usize) -> io::Result<usize> {
        let room = || Ok(sockopt::socket_send_buffer_size(self)?.saturating_sub(FRAME_BYTES));
        // Without privileges in the first user namespace, the limit is twice net.core.wmem_max.
        if bytes > room()? && sockopt::set_socket_send_buffer_size_force(self, bytes).is_err() {
            sockopt::set_socket_send_buffer_size(self, bytes)?;
        }
        room()
    }

    fn transaction(&self, requests: &[Vec<u8>], end: BatchEnd) -> io::Result<()> {
        let mut bytes = self.message(0, NFNL_SUBSYS_NFTABLES, ControlMessage::BatchBegin.into());
        let mut last = 0;
        for request in requests {
            last = bytes.len();
            bytes.extend(request);
        }
        // Errors are reported for every request. Acknowledgements for all of a large batch would overflow the socket.
        let mut last = NetlinkBuffer::new(&mut bytes[last..]);
        last.set_flags(last.flags() | NLM_F_ACK);
        if end != BatchEnd::DryRun {
            bytes.extend(self.message(0, NFNL_SUBSYS_NFTABLES, ControlMessage::BatchEnd.into()));
        }
        let send = || self.socket.send(&bytes, 0).and_then(|_| self.acknowledged());
        if end != BatchEnd::DryRun { self.as_own(send) } else { send() }
    }

    /// Reads the first error for a message of the batch, or else the acknowledgement of its last request.
    fn acknowledged(&self) -> io::Result<()> {
        loop {
            for message in messages(&self.socket.recv_from_full()?.0).filter_map(decode) {
                if let NetlinkPayload::Error(answer) = message.payload
                    && message.header.sequence_number == self.sequence
                {
                    return if answer.code.is_some() { Err(answer.to_io()) } else { Ok(()) };
                }
            }
        }
    }

    fn message(&self, flags: u16, resource: u16, inner: NetfilterMessageInner) -> Vec<u8> {
        // The first and last message of a batch have no address family.
        let family = match inner {
            NetfilterMessageInner::None(_) => NetfilterProtoFamily::Unspec,
            _ => self.family,
        };
        encode(NetfilterMessage::new(NetfilterHeader::new(family, 0, resource), inner), flags, self.sequence)
    }
}

fn decode(message: &[u8]) -> Option<NetlinkMessage<NetfilterMessage>> {
    NetlinkMessage::deserialize(message).ok()
}

/// Splits requests into parts of at most `room` bytes, and fills the last part first.
fn parts(mut requests: &[Vec<u8>], room: usize) -> Vec<&[Vec<u8>]> {
    let mut parts = Vec::new();
    while !requests.is_empty() {
        let mut bytes = 0;
        let fitting = requests.iter().rev().take_while(|request| {
            bytes += request.len();
            bytes <= room
        });
        let (rest, part) = requests.split_at(requests.len() - fitting.count().max(1));
        parts.insert(0, part);
        requests = rest;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_large_batch_stays_in_one_transaction() {
        let requests = [1, 2, 3, 4, 5].map(|number| vec![number; 10]);
        assert_eq!(parts(&requests, 50), [&requests]);
        assert_eq!(parts(&requests, 29), [&requests[..1], &requests[1..3], &requests[3..]]);
        assert_eq!((parts(&requests, 1).len(), parts(&[], 1).len()), (5, 0));
    }
}
