//! Lists the packet sockets of a namespace (linux/packet_diag.h).

use std::fs;
use std::io;

use libc::NETLINK_SOCK_DIAG;
use netlink_packet_core::NetlinkSerializable;
use netlink_packet_sock_diag::SOCK_DIAG_BY_FAMILY;
use netlink_sys::Socket;

use crate::linux::dump::{dump, nested};

/// Size limit for one dump. Filters take most of it.
const DUMP_BYTES_MAX: usize = 1 << 20;
/// The lengths of `struct packet_diag_req` and `struct packet_diag_msg`.
const REQUEST_BYTES: usize = 20;
const REPLY_BYTES: usize = 16;
/// PACKET_SHOW_INFO, _FANOUT and _FILTER.
const SHOWN: u32 = 0x01 | 0x08 | 0x20;
const PACKET_DIAG_INFO: u16 = 0;
const PACKET_DIAG_FANOUT: u16 = 4;
const PACKET_DIAG_FILTER: u16 = 7;
/// Offsets in `struct packet_diag_info`.
const PDI_VERSION: usize = 4;
const PDI_FLAGS: usize = 20;
const PDI_VNETHDR: u32 = 0x8;
const TPACKET_V3: u32 = 2;

/// A raw packet socket that receives all protocols of one interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PacketSocket {
    /// The interface's index. `u32::MAX` if it has been removed.
    pub(super) interface: u32,
    /// Whether it exchanges offloads with the kernel, as a virtual network card does.
    pub(super) has_vnet_header: bool,
    /// Whether it may share the packets with other sockets.
    pub(super) has_fanout: bool,
    /// Whether it receives whole blocks of packets, as programs for bulk traffic do (TPACKET_V3).
    pub(super) reads_blocks: bool,
}

/// The sockets of the calling thread's namespace that have no filter. tcpdump and DHCP clients have one.
pub(super) fn unfiltered() -> io::Result<Vec<PacketSocket>> {
    // Few containers have any, so this spares most hosts the module `af_packet_diag`.
    let listed = match fs::read_to_string("/proc/thread-self/net/packet") {
        Ok(table) => Vec::from_iter(table.lines().filter_map(parse_line)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    if listed.is_empty() {
        return Ok(listed);
    }

    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    match dump(&socket, PacketRequest, DUMP_BYTES_MAX, parse_reply) {
        Ok((sockets, _)) => Ok(sockets),
        Err(error) => {
            tracing::debug!(%error, "cannot read the options of packet sockets");
            Ok(listed)
        }
    }
}

/// A line of /proc/net/packet, which shows no options.
fn parse_line(line: &str) -> Option<PacketSocket> {
    let [_, _, kind, protocol, interface, ..] = Vec::from_iter(line.split_whitespace())[..] else {
        return None;
    };
    let interface = interface.parse::<i32>().ok()?.cast_unsigned();
    let socket = PacketSocket { interface, has_vnet_header: false, has_fanout: false, reads_blocks: false };

    reads_one_interface(kind.parse().ok()?, u16::from_str_radix(protocol, 16).ok()?, interface)
        .then_some(socket)
}

fn parse_reply(reply: &[u8]) -> Option<PacketSocket> {
    let (header, attributes) = reply.split_first_chunk::<REPLY_BYTES>()?;
    let kind = header[1];
    let protocol = u16::from_ne_bytes([header[2], header[3]]);

    let info = nested(attributes, &[PACKET_DIAG_INFO])?;
    let interface = u32::from_ne_bytes(*info.first_chunk()?);
    let version = u32::from_ne_bytes(*info.get(PDI_VERSION..)?.first_chunk()?);
    let flags = u32::from_ne_bytes(*info.get(PDI_FLAGS..)?.first_chunk()?);
    let has_filter = nested(attributes, &[PACKET_DIAG_FILTER]).is_some_and(|filter| !filter.is_empty());
    if has_filter || !reads_one_interface(kind, protocol, interface) {
        return None;
    }

    Some(PacketSocket {
        interface,
        has_vnet_header: flags & PDI_VNETHDR != 0,
        has_fanout: nested(attributes, &[PACKET_DIAG_FANOUT]).is_some(),
        reads_blocks: version == TPACKET_V3,
    })
}

fn reads_one_interface(kind: u8, protocol: u16, interface: u32) -> bool {
    i32::from(kind) == libc::SOCK_RAW && i32::from(protocol) == libc::ETH_P_ALL && interface != 0
}

/// Asks for all packet sockets. The crate for sock_diag knows only those of IP and Unix.
struct PacketRequest;

impl NetlinkSerializable for PacketRequest {
    fn message_type(&self) -> u16 {
        SOCK_DIAG_BY_FAMILY
    }

    fn buffer_len(&self) -> usize {
        REQUEST_BYTES
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer[0] = libc::AF_PACKET as u8;
        buffer[8..12].copy_from_slice(&SHOWN.to_ne_bytes());
    }
}
