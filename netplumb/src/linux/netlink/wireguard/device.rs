//! Reads an interface of the kernel's WireGuard, over generic netlink (include/uapi/linux/wireguard.h).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddrV4};
use std::time::{Duration, SystemTime};

use libc::NETLINK_GENERIC;
use netlink_packet_core::{DefaultNla, Emitable as _, NetlinkSerializable};
use netlink_sys::Socket;

use crate::linux::dump::{attributes, dump, get, nested};
use crate::model::state::{AllowedIps, PrivateKey, PublicKey};

/// The length of `struct genlmsghdr`.
const GENERIC_HEADER_BYTES: usize = 4;
const WG_CMD_GET_DEVICE: u8 = 0;
const WGDEVICE_A_IFNAME: u16 = 2;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_PUBLIC_KEY: u16 = 4;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_LAST_HANDSHAKE_TIME: u16 = 6;
const WGPEER_A_RX_BYTES: u16 = 7;
const WGPEER_A_TX_BYTES: u16 = 8;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGALLOWEDIP_A_IPADDR: u16 = 2;

/// An interface with all of its peers.
#[derive(Default)]
pub(super) struct KernelDevice {
    pub(super) private_key: Option<PrivateKey>,
    pub(super) public_key: Option<PublicKey>,
    pub(super) port: u16,
    pub(super) peers: BTreeMap<PublicKey, KernelPeer>,
}

/// A peer's settings and statistics.
#[derive(Default)]
pub(super) struct KernelPeer {
    pub(super) endpoint: Option<SocketAddrV4>,
    pub(super) allowed_ips: AllowedIps,
    pub(super) handshake: Option<SystemTime>,
    pub(super) received: u64,
    pub(super) sent: u64,
}

/// Reads an interface in the calling thread's namespace.
pub(super) fn read(ifname: &str) -> io::Result<KernelDevice> {
    let socket = Socket::new(NETLINK_GENERIC)?;
    let request = GenericRequest::new(family(&socket)?, WG_CMD_GET_DEVICE, WGDEVICE_A_IFNAME, ifname);
    let list = |reply: &[u8]| reply.get(GENERIC_HEADER_BYTES..).map(<[u8]>::to_vec);
    let (replies, _) = dump(&socket, request, usize::MAX, list)?;
    let mut device = KernelDevice::default();
    replies.iter().flat_map(|reply| attributes(reply)).for_each(|(kind, value)| device.add(kind, value));
    Ok(device)
}

/// The number of WireGuard's netlink family. It is assigned when the module is loaded.
fn family(socket: &Socket) -> io::Result<u16> {
    use libc::{CTRL_ATTR_FAMILY_ID, CTRL_ATTR_FAMILY_NAME, CTRL_CMD_GETFAMILY, GENL_ID_CTRL};
    let (control, command, name) =
        (GENL_ID_CTRL as u16, CTRL_CMD_GETFAMILY as u8, CTRL_ATTR_FAMILY_NAME as u16);
    let reply = get(socket, GenericRequest::new(control, command, name, "wireguard"))?;
    let id = reply.get(GENERIC_HEADER_BYTES..).and_then(|list| nested(list, &[CTRL_ATTR_FAMILY_ID as u16]));
    Ok(u16::from_ne_bytes(id.and_then(array).ok_or(io::ErrorKind::InvalidData)?))
}

impl KernelDevice {
    fn add(&mut self, kind: u16, value: &[u8]) {
        match kind {
            WGDEVICE_A_PRIVATE_KEY => self.private_key = array(value).map(PrivateKey),
            WGDEVICE_A_PUBLIC_KEY => self.public_key = array(value).map(PublicKey),
            WGDEVICE_A_LISTEN_PORT => self.port = array(value).map_or(0, u16::from_ne_bytes),
            WGDEVICE_A_PEERS => {
                // A peer may continue in the next message, with its key and its remaining allowed IPs.
                for (_, part) in attributes(value) {
                    let Some(key) = nested(part, &[WGPEER_A_PUBLIC_KEY]).and_then(array) else { continue };
                    let peer = self.peers.entry(PublicKey(key)).or_default();
                    attributes(part).for_each(|(kind, value)| peer.add(kind, value));
                }
            }
            _ => {}
        }
    }
}

impl KernelPeer {
    fn add(&mut self, kind: u16, value: &[u8]) {
        match kind {
            WGPEER_A_ENDPOINT => self.endpoint = endpoint(value),
            WGPEER_A_LAST_HANDSHAKE_TIME => self.handshake = time(value),
            WGPEER_A_RX_BYTES => self.received = array(value).map_or(0, u64::from_ne_bytes),
            WGPEER_A_TX_BYTES => self.sent = array(value).map_or(0, u64::from_ne_bytes),
            WGPEER_A_ALLOWEDIPS => self.allowed_ips.extend(attributes(value).filter_map(|(_, allowed)| {
                let address = nested(allowed, &[WGALLOWEDIP_A_IPADDR])?;
                array::<4>(address).map(IpAddr::from).or(array::<16>(address).map(IpAddr::from))
            })),
            _ => {}
        }
    }
}

/// Decodes a `struct sockaddr_in`. None for the longer `struct sockaddr_in6`.
fn endpoint(value: &[u8]) -> Option<SocketAddrV4> {
    let [_, _, high, low, a, b, c, d, ..] = array::<16>(value)?;
    Some(SocketAddrV4::new([a, b, c, d].into(), u16::from_be_bytes([high, low])))
}

/// Decodes a `struct __kernel_timespec`. None for zero, which means never.
fn time(value: &[u8]) -> Option<SystemTime> {
    let (seconds, nanoseconds) = (*value.first_chunk()?, *value.last_chunk()?);
    let since = Duration::new(u64::from_ne_bytes(seconds), u64::from_ne_bytes(nanoseconds) as u32);
    SystemTime::UNIX_EPOCH.checked_add(since).filter(|_| !since.is_zero())
}

fn array<const N: usize>(value: &[u8]) -> Option<[u8; N]> {
    value.try_into().ok()
}

/// A generic netlink request for the object with a given name.
struct GenericRequest {
    family: u16,
    command: u8,
    name: DefaultNla,
}

impl GenericRequest {
    fn new(family: u16, command: u8, attribute: u16, name: &str) -> GenericRequest {
        GenericRequest { family, command, name: DefaultNla::new(attribute, format!("{name}\0").into_bytes()) }
    }
}

impl NetlinkSerializable for GenericRequest {
    fn message_type(&self) -> u16 {
        self.family
    }

    fn buffer_len(&self) -> usize {
        GENERIC_HEADER_BYTES + self.name.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        const VERSION: u8 = 1;
        let (header, list) = buffer.split_at_mut(GENERIC_HEADER_BYTES);
        header.copy_from_slice(&[self.command, VERSION, 0, 0]);
        self.name.emit(list);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let attribute = DefaultNla::new(kind, value.to_vec());
        let mut bytes = vec![0; attribute.buffer_len()];
        attribute.emit(&mut bytes);
        bytes
    }

    fn part(allowed: &[u8], more: &[u8]) -> Vec<u8> {
        let allowed =
            attribute(WGPEER_A_ALLOWEDIPS, &attribute(0, &attribute(WGALLOWEDIP_A_IPADDR, allowed)));
        attribute(0, &[&attribute(WGPEER_A_PUBLIC_KEY, &[1; 32]), more, &allowed].concat())
    }

    #[test]
    fn the_parts_of_a_split_peer_are_merged() {
        let first = [
            attribute(WGPEER_A_ENDPOINT, &[2, 0, 0xca, 0x6c, 10, 240, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0]),
            attribute(WGPEER_A_LAST_HANDSHAKE_TIME, &[0; 16]),
            attribute(WGPEER_A_RX_BYTES, &7_u64.to_ne_bytes()),
        ];
        let mut device = KernelDevice::default();
        device.add(WGDEVICE_A_PEERS, &part(&[10, 240, 0, 1], &first.concat()));
        device.add(WGDEVICE_A_PEERS, &part(&[0xfd; 16], &[]));
        let peer = &device.peers[&PublicKey([1; 32])];
        assert_eq!(peer.endpoint, Some("10.240.0.1:51820".parse().unwrap()));
        assert_eq!(peer.allowed_ips, [IpAddr::from([10, 240, 0, 1]), IpAddr::from([0xfd; 16])].into());
        assert_eq!((device.peers.len(), peer.received, peer.handshake), (1, 7, None));
    }
}
