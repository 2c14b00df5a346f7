//! Netlink dumps with a size limit, for tables that a container can make arbitrarily large.
//!
//! The kernel sends a large table in parts. If the table changes in between, entries may be missing or repeated, and
//! the kernel marks one of the messages. Such a dump must be discarded.

use std::io;

use netlink_packet_core::{
    NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkHeader, NetlinkMessage,
    NetlinkPayload, NetlinkSerializable, NlasIterator,
};
use netlink_sys::{Socket, SocketAddr};
use rustix::buffer::spare_capacity;
use rustix::net::RecvFlags;

/// The length of `struct nlmsghdr`.
pub(crate) const HEADER_BYTES: usize = 16;
/// Maximum size of a datagram in a kernel dump.
const DATAGRAM_BYTES: usize = 32 * 1024;
/// Maximum attempts per dump.
const DUMPS_MAX: usize = 10;

/// Opens a socket to the kernel, in the calling thread's namespace. The kernel replies within the system call that sends
/// a request, so a read would block only if the reply had been lost.
pub(crate) fn connect(protocol: i32) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.set_nonblocking(true)?;
    // Stop the kernel from including a copy of the request in each error message.
    socket.set_cap_ack(true)?;
    Ok(socket)
}

/// Returns the entries that `parse` finds in the payload of each reply, and whether they are complete. They are not if
/// the dump was cut short after `bytes_max` bytes; the socket is then unusable.
pub(crate) fn dump<I: IntoIterator>(
    socket: &Socket,
    request: impl NetlinkSerializable,
    bytes_max: usize,
    parse: impl FnMut(&[u8]) -> I,
) -> io::Result<(Vec<I::Item>, bool)> {
    dump_encoded(socket, &encode(request, NLM_F_DUMP, 0), bytes_max, parse)
}

/// Like [`dump`], for a request that is already encoded.
pub(crate) fn dump_encoded<I: IntoIterator>(
    socket: &Socket,
    request: &[u8],
    bytes_max: usize,
    mut parse: impl FnMut(&[u8]) -> I,
) -> io::Result<(Vec<I::Item>, bool)> {
    until_consistent(|| {
        socket.send(request, 0)?;
        let (mut entries, mut is_consistent, mut received) = (Vec::new(), true, 0);
        while received < bytes_max {
            let datagram = receive(socket)?;
            received += datagram.len().max(HEADER_BYTES);
            for message in messages(&datagram) {
                is_consistent &= !is_interrupted(message);
                match payload(message)? {
                    Some(payload) => entries.extend(parse(payload)),
                    None => return Ok(is_consistent.then_some((entries, true))),
                }
            }
        }
        Ok(Some((entries, false)))
    })
}

/// Repeats a dump for as long as it returns None, which means that it was interrupted.
pub(crate) fn until_consistent<T>(mut dump: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
    let consistent = (0..DUMPS_MAX).find_map(|_| dump().transpose());
    consistent.unwrap_or_else(|| Err(io::Error::other("the table kept changing while being read")))
}

/// Sends a request that has a single reply, and returns the reply's payload.
pub(crate) fn get(socket: &Socket, request: impl NetlinkSerializable) -> io::Result<Vec<u8>> {
    socket.send(&encode(request, 0, 0), 0)?;
    let datagram = receive(socket)?;
    let reply = messages(&datagram).next().ok_or(io::ErrorKind::InvalidData)?;
    Ok(payload(reply)?.unwrap_or_default().to_vec())
}

/// Encodes a request, padded so that another one may follow.
pub(crate) fn encode(request: impl NetlinkSerializable, flags: u16, sequence: u32) -> Vec<u8> {
    let mut request = NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::InnerMessage(request));
    request.header.flags = NLM_F_REQUEST | flags;
    request.header.sequence_number = sequence;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len().next_multiple_of(4)];
    request.serialize(&mut bytes);
    bytes
}

/// Reads one datagram without waiting.
pub(crate) fn receive(socket: &Socket) -> io::Result<Vec<u8>> {
    let mut datagram = Vec::with_capacity(DATAGRAM_BYTES);
    rustix::net::recv(socket, spare_capacity(&mut datagram), RecvFlags::DONTWAIT)?;
    Ok(datagram)
}

/// The payload of a reply. None if the message ends the exchange without an error.
pub(crate) fn payload(message: &[u8]) -> io::Result<Option<&[u8]>> {
    let payload = &message[HEADER_BYTES..];
    if !matches!(kind(message), NLMSG_DONE | NLMSG_ERROR) {
        return Ok(Some(payload));
    }
    match payload.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
        0.. => Ok(None),
        code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
    }
}

/// Whether a message that [`messages`] has returned marks its dump as interrupted. Only one message has the mark, so
/// check even those that cannot be decoded.
pub(crate) fn is_interrupted(message: &[u8]) -> bool {
    u16::from_ne_bytes([message[6], message[7]]) & NLM_F_DUMP_INTR != 0
}

/// The type of a message that [`messages`] has returned.
pub(crate) fn kind(message: &[u8]) -> u16 {
    u16::from_ne_bytes([message[4], message[5]])
}

/// Splits a datagram into messages with their headers.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(bytes.first_chunk().copied()?) as usize;
        let message = bytes.get(..length).filter(|message| message.len() >= HEADER_BYTES)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// Splits a list of attributes into their types and values.
pub(crate) fn attributes(list: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    NlasIterator::new(list).map_while(Result::ok).filter_map(|found| {
        let (kind, length) = (found.kind(), usize::from(found.length()));
        Some((kind, found.into_inner().get(4..length)?))
    })
}

/// The value at a path of attribute types.
pub(crate) fn nested<'a>(list: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(list, |list, wanted| {
        attributes(list).find(|(kind, _)| kind == wanted).map(|(_, value)| value)
    })
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    /// Runs a dump against prepared attempts. Each has entries of one byte, and the position of the marked message.
    fn dump_of(attempts: &[(&[u8], Option<usize>)]) -> io::Result<(Vec<u8>, bool)> {
        let (kernel, own) = UnixDatagram::pair().unwrap();
        for (entries, marked) in attempts {
            let replies = entries.iter().map(|entry| (libc::RTM_NEWLINK, *entry)).chain([(NLMSG_DONE, 0)]);
            let encoded = replies.enumerate().flat_map(|(position, (kind, entry))| {
                let flags = if Some(position) == *marked { NLM_F_DUMP_INTR } else { 0 };
                let header = [&20_u32.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8]];
                [header.concat(), vec![entry, 0, 0, 0]].concat()
            });
            kernel.send(&encoded.collect::<Vec<u8>>()).unwrap();
        }
        let socket = Socket::from(OwnedFd::from(own));
        dump_encoded(&socket, b"request", usize::MAX, |reply| [reply[0]])
    }

    #[test]
    fn an_interrupted_dump_is_discarded_and_repeated() {
        let attempts: [(&[u8], _); 3] = [(&[1, 2, 2], Some(1)), (&[1], Some(1)), (&[1, 2, 3], None)];
        assert_eq!(dump_of(&attempts).unwrap(), (vec![1, 2, 3], true));
        let error = dump_of(&[attempts[0]; DUMPS_MAX]).unwrap_err();
        assert!(error.to_string().contains("kept changing"), "{error}");
    }
}
