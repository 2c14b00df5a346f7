//! A network's TAP device: the bridge port for members that VXLAN cannot reach. The caller carries its packets between
//! hosts.
//!
//! A packet is two bytes and an Ethernet frame. If the bytes are not 0, the frame is a batch of UDP datagrams with that
//! many bytes of payload each, and its checksum is unfinished. The kernel's own offload header never crosses hosts.

use std::ffi::{c_int, c_short};
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use etherparse::Ipv4HeaderSlice;

use crate::engine::packets::vnet::{self, Gso, GsoKind, PartialChecksum, VnetHeader};
use crate::engine::tun::open_device;
use crate::model::observed::TAP;
use crate::model::state::Mac;

/// The size of a buffer for [`TapDevice::read`].
pub const BUFFER_BYTES: usize = vnet::HEADER_BYTES + IP + 65_535;
/// Offsets in a frame.
const IP: usize = 14;
const UDP: usize = 34;
const PAYLOAD: usize = 42;
/// Maximum number of datagrams in a batch, as in the kernel.
const SEGMENTS_MAX: usize = 128;

/// Creates the device in the calling thread's namespace. It outlives this process, and so do its FDB entries.
pub(crate) fn create() -> io::Result<()> {
    let device = TapDevice::open()?;
    // SAFETY: the request takes a number.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETPERSIST as _, 1 as c_int) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// An open TAP device. It does not block, and keeps its namespace alive.
#[derive(Debug)]
pub struct TapDevice {
    fd: OwnedFd,
    /// Whether the kernel takes batches (Linux 6.2).
    takes_batches: bool,
}

impl AsRawFd for TapDevice {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl TapDevice {
    pub(crate) fn open() -> io::Result<TapDevice> {
        let fd = open_device(TAP, (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as c_short)?;
        let offloads = libc::TUN_F_CSUM | libc::TUN_F_USO4 | libc::TUN_F_USO6;
        // SAFETY: the request takes a number.
        let takes_batches = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TUNSETOFFLOAD as _, offloads) } == 0;
        Ok(TapDevice { fd, takes_batches })
    }

    /// Reads a packet, and returns it with its destination. None if it needs an offload that links do not carry.
    pub fn read<'b>(&self, buffer: &'b mut [u8]) -> io::Result<Option<(Mac, &'b [u8])>> {
        let length = rustix::io::read(&self.fd, &mut *buffer)?;
        Ok(to_packet(&mut buffer[..length]))
    }

    /// Writes a packet from another host.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if it is not a packet that members exchange, or the kernel's error.
    pub fn write(&self, packet: &[u8]) -> io::Result<()> {
        let (header, frame) = from_packet(packet).ok_or(io::ErrorKind::InvalidData)?;
        let write = |header: VnetHeader, frame: &[u8]| {
            rustix::io::writev(&self.fd, &[IoSlice::new(&header.bytes()), IoSlice::new(frame)]).map(drop)
        };
        match header.gso {
            Some(gso) if !self.takes_batches => {
                split(frame, gso.segment_bytes).try_for_each(|frame| write(VnetHeader::default(), &frame))
            }
            _ => write(header, frame),
        }
        .map_err(io::Error::from)
    }
}

/// Whether a frame has an unfragmented UDP datagram, without IP options.
fn is_udp(frame: &[u8]) -> bool {
    let is_whole = || frame[IP + 6] & 0x3f == 0 && frame[IP + 7] == 0;
    frame.len() > PAYLOAD && frame[12..=IP] == [8, 0, 0x45] && frame[IP + 9] == 17 && is_whole()
}

/// Replaces the kernel's header by the packet's.
fn to_packet(read: &mut [u8]) -> Option<(Mac, &[u8])> {
    let (header, frame) = read.split_first_chunk()?;
    let (header, to) = (VnetHeader::parse(*header)?, Mac(*frame.first_chunk()?));
    let segment_bytes = match (header.partial, header.gso) {
        (None, None) => 0,
        _ if !is_udp(frame) => return None,
        (_, gso) => gso.map_or(frame.len() - PAYLOAD, |gso| gso.segment_bytes),
    };
    let packet = &mut read[vnet::HEADER_BYTES - 2..];
    packet[..2].copy_from_slice(&(segment_bytes as u16).to_be_bytes());
    Some((to, packet))
}

/// The kernel's header for a packet, and its frame. Members exchange only unicast IPv4.
fn from_packet(packet: &[u8]) -> Option<(VnetHeader, &[u8])> {
    let (segment_bytes, frame) = packet.split_first_chunk()?;
    let segment_bytes = usize::from(u16::from_be_bytes(*segment_bytes));
    let ip = Ipv4HeaderSlice::from_slice(frame.get(IP..)?).ok()?;
    if frame[0] & 1 != 0 || frame[12..IP] != [8, 0] || usize::from(ip.total_len()) != frame.len() - IP {
        return None;
    }
    if segment_bytes == 0 {
        return Some((VnetHeader::default(), frame));
    }
    let segments = is_udp(frame).then(|| (frame.len() - PAYLOAD).div_ceil(segment_bytes))?;
    let gso = (segments > 1).then_some(Gso { kind: GsoKind::Udp, segment_bytes, headers: PAYLOAD });
    let partial = Some(PartialChecksum { start: UDP, offset: 6 });
    (segments <= SEGMENTS_MAX).then_some((VnetHeader { partial, gso }, frame))
}

/// The frames of a batch. They have no UDP checksum: QUIC and WireGuard both authenticate the payload.
fn split(batch: &[u8], segment_bytes: usize) -> impl Iterator<Item = Vec<u8>> {
    batch[PAYLOAD..].chunks(segment_bytes).map(|payload| {
        let mut frame = [&batch[..PAYLOAD], payload].concat();
        let mut put =
            |at: usize, number: usize| frame[at..at + 2].copy_from_slice(&(number as u16).to_be_bytes());
        put(IP + 2, PAYLOAD - IP + payload.len());
        put(UDP + 4, PAYLOAD - UDP + payload.len());
        put(UDP + 6, 0);
        let checksum =
            Ipv4HeaderSlice::from_slice(&frame[IP..]).map_or(0, |ip| ip.to_header().calc_header_checksum());
        frame[IP + 10..IP + 12].copy_from_slice(&checksum.to_be_bytes());
        frame
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame with this many bytes of UDP payload.
    fn frame(payload: usize) -> Vec<u8> {
        let mut frame = vec![2; PAYLOAD + payload];
        frame[12..IP + 10].copy_from_slice(&[8, 0, 0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, 17]);
        frame[IP + 2..IP + 4].copy_from_slice(&((PAYLOAD - IP + payload) as u16).to_be_bytes());
        frame
    }

    #[test]
    fn a_packet_gets_the_header_that_it_was_read_with() {
        let partial = Some(PartialChecksum { start: UDP, offset: 6 });
        let gso = Some(Gso { kind: GsoKind::Udp, segment_bytes: 100, headers: PAYLOAD });
        for header in [VnetHeader::default(), VnetHeader { partial, gso: None }, VnetHeader { partial, gso }]
        {
            let mut read = [&header.bytes()[..], &frame(250)].concat();
            let (to, packet) = to_packet(&mut read).unwrap();
            assert_eq!((to, from_packet(packet)), (Mac([2; 6]), Some((header, &frame(250)[..]))));
        }
    }

    #[test]
    fn impossible_packets_are_rejected() {
        let with = |segment: u8, at: usize, byte: u8| {
            let mut packet = [&[0, segment][..], &frame(250)].concat();
            packet[2 + at] = byte;
            packet
        };
        assert!(from_packet(&with(2, 0, 2)).is_some());
        let cases = [
            ("too many segments", with(1, 0, 2)),
            ("multicast", with(0, 0, 3)),
            ("ARP", with(0, 13, 6)),
            ("wrong length", with(0, IP + 3, 0)),
            ("a batch of TCP", with(100, IP + 9, 6)),
            ("a batch of fragments", with(100, IP + 6, 0x20)),
        ];
        cases.iter().for_each(|(case, packet)| assert_eq!(from_packet(packet), None, "{case}"));
        (0..PAYLOAD).for_each(|length| assert_eq!(from_packet(&with(100, 0, 2)[..length]), None));
    }

    #[test]
    fn a_batch_is_split_into_valid_frames() {
        let frames: Vec<_> = split(&frame(250), 100).collect();
        assert_eq!(frames.iter().map(|frame| frame.len() - PAYLOAD).collect::<Vec<_>>(), [100, 100, 50]);
        for frame in frames {
            let ip = Ipv4HeaderSlice::from_slice(&frame[IP..]).unwrap().to_header();
            assert_eq!(
                (ip.header_checksum, usize::from(ip.total_len)),
                (ip.calc_header_checksum(), frame.len() - IP)
            );
            assert_eq!(frame[UDP + 4..PAYLOAD], [0, (frame.len() - UDP) as u8, 0, 0]);
        }
    }
}
