//! A netfilter netlink socket with dumps and atomic batches (include/uapi/linux/netfilter/nfnetlink.h).

pub(super) mod foreign;

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, FromRawFd as _, IntoRawFd as _, OwnedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NetlinkMessage, NetlinkPayload};
use netlink_packet_netfilter::nftables::NfTablesMessage;
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::linux::dump::{connect, dump, encode, get, messages};

/// The nftables subsystem id, sent in a batch's begin and end messages.
const NFNL_SUBSYS_NFTABLES: u16 = 10;

/// Length of the netfilter header.
pub(super) const NFGENMSG_BYTES: usize = 4;

/// A batch has to fit into the socket's buffer, which has at least this size by default.
const SEND_BUFFER_BYTES: usize = 200_000;

/// What the kernel does with a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchEnd {
    Commit,
    /// Check the batch without applying it.
    DryRun,
}

/// A netfilter socket, tied to the namespace in which it was opened. The kernel replies within the system call that
/// sends the request, so calls never wait.
pub(super) struct NftSocket {
    socket: Socket,
    sequence: u32,
}

impl AsFd for NftSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl NftSocket {
    pub(super) fn open() -> io::Result<NftSocket> {
        Ok(NftSocket { socket: connect(NETLINK_NETFILTER)?, sequence: 0 })
    }

    /// Takes over another process's socket and discards any unread replies.
    pub(super) fn adopt(socket: OwnedFd) -> NftSocket {
        // SAFETY: the descriptor is open, and its ownership moves to the socket.
        let socket = unsafe { Socket::from_raw_fd(socket.into_raw_fd()) };
        while socket.recv_from_full().is_ok() {}
        NftSocket { socket, sequence: 0 }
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
        let request = NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0), request);
        let attributes = |reply: &[u8]| reply.get(NFGENMSG_BYTES..).map(<[u8]>::to_vec);
        Ok(dump(&self.socket, request, usize::MAX, attributes)?.0)
    }

    /// The undecoded attributes of the only reply.
    pub(super) fn get(&self, request: NfTablesMessage) -> io::Result<Vec<u8>> {
        let request = NetfilterMessage::new(NetfilterHeader::new(NetfilterProtoFamily::Inet, 0, 0), request);
        Ok(get(&self.socket, request)?.get(NFGENMSG_BYTES..).unwrap_or_default().to_vec())
    }

    /// Sends all `requests` as one batch and reads all replies.
    pub(super) fn batch(&mut self, requests: Vec<NfTablesMessage>, end: BatchEnd) -> io::Result<()> {
        let result = self.send_batch(requests, end);
        // A refused batch may have more errors, which the next dump would take for its reply.
        while result.is_err() && self.socket.recv_from_full().is_ok() {}
        result
    }

    fn send_batch(&mut self, requests: Vec<NfTablesMessage>, end: BatchEnd) -> io::Result<()> {
        if requests.is_empty() {
            return Ok(());
        }
        let mut bytes = self.message(0, NFNL_SUBSYS_NFTABLES, ControlMessage::BatchBegin.into());
        let (first, count) = (self.sequence, requests.len());
        for (number, request) in (1..).zip(requests) {
            let flags = match request {
                NfTablesMessage::NewRule(_) => NLM_F_CREATE | NLM_F_APPEND,
                NfTablesMessage::NewTable(_)
                | NfTablesMessage::NewChain(_)
                | NfTablesMessage::NewSet(_)
                | NfTablesMessage::NewObject(_)
                | NfTablesMessage::NewSetElement(_) => NLM_F_CREATE,
                _ => 0,
            };
            // Errors are reported for every request. Acknowledgements for all of a large batch would overflow the socket.
            let ack = if number == count { NLM_F_ACK } else { 0 };
            bytes.extend(self.message(ack | flags, 0, request.into()));
        }
        if end == BatchEnd::Commit {
            bytes.extend(self.message(0, NFNL_SUBSYS_NFTABLES, ControlMessage::BatchEnd.into()));
        }
        if bytes.len() > SEND_BUFFER_BYTES {
            rustix::net::sockopt::set_socket_send_buffer_size_force(&self.socket, bytes.len())?;
        }
        let send = || self.socket.send(&bytes, 0).and_then(|_| self.acknowledged(first..=self.sequence));
        if end == BatchEnd::Commit { self.as_own(send) } else { send() }
    }

    /// Reads the first error for a message of the batch, or else the acknowledgement of its last request.
    fn acknowledged(&self, batch: std::ops::RangeInclusive<u32>) -> io::Result<()> {
        loop {
            for message in messages(&self.socket.recv_from_full()?.0).filter_map(decode) {
                if let NetlinkPayload::Error(answer) = message.payload
                    && batch.contains(&message.header.sequence_number)
                {
                    return if answer.code.is_some() { Err(answer.to_io()) } else { Ok(()) };
                }
            }
        }
    }

    fn message(&mut self, flags: u16, resource: u16, inner: NetfilterMessageInner) -> Vec<u8> {
        self.sequence += 1;
        // The first and last message of a batch have no address family.
        let family = match inner {
            NetfilterMessageInner::None(_) => NetfilterProtoFamily::Unspec,
            _ => NetfilterProtoFamily::Inet,
        };
        encode(NetfilterMessage::new(NetfilterHeader::new(family, 0, resource), inner), flags, self.sequence)
    }
}

fn decode(message: &[u8]) -> Option<NetlinkMessage<NetfilterMessage>> {
    NetlinkMessage::deserialize(message).ok()
}
