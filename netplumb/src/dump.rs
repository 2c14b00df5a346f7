//! Netlink dumps with a size limit, for tables that a container can make arbitrarily large.

use std::io;

use netlink_packet_core::{
    NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use netlink_sys::Socket;

/// The length of `struct nlmsghdr`.
pub(crate) const HEADER_BYTES: usize = 16;
/// Maximum size of a datagram in a kernel dump.
const DATAGRAM_BYTES: usize = 32 * 1024;

/// Passes the payload of each reply to `each`. Returns false if the dump was cut short after `bytes_max` bytes; the
/// socket is then unusable.
pub(crate) fn dump(
    socket: &Socket,
    request: impl NetlinkSerializable,
    bytes_max: usize,
    mut each: impl FnMut(&[u8]),
) -> io::Result<bool> {
    let mut request = NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::InnerMessage(request));
    request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    request.finalize();
    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    socket.send(&bytes, 0)?;
    let (mut datagram, mut received) = (Vec::with_capacity(DATAGRAM_BYTES), 0);
    while received < bytes_max {
        datagram.clear();
        received += socket.recv(&mut datagram, libc::MSG_DONTWAIT)?.max(HEADER_BYTES);
        let mut rest = datagram.as_slice();
        while let Some(&[a, b, c, d, e, f]) = rest.first_chunk() {
            let (length, kind) = (u32::from_ne_bytes([a, b, c, d]) as usize, u16::from_ne_bytes([e, f]));
            let payload = rest.get(HEADER_BYTES..length).ok_or(io::ErrorKind::InvalidData)?;
            if kind == NLMSG_DONE || kind == NLMSG_ERROR {
                return match payload.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
                    0.. => Ok(true),
                    code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                };
            }
            each(payload);
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
    Ok(false)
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
