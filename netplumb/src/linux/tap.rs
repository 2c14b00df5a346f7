//! A network's TAP device: the bridge port for members that VXLAN cannot reach. The caller carries its packets between
//! hosts.
//!
//! A packet is two bytes and an Ethernet frame. If the bytes are not 0, the frame is a batch of UDP datagrams with that
//! many bytes of payload each, and its checksum is unfinished. The kernel's own offload header never crosses hosts.
//!
//! Only agents of 0.3.0 send batches. This one splits them, so that a loss costs single frames, and joins the frames that
//! arrive together.

use std::ffi::c_short;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use etherparse::Ipv4HeaderSlice;

use crate::engine::packets::checksum::Sum;
use crate::engine::packets::vnet::{self, Gso, GsoKind, PartialChecksum, VnetHeader};
use crate::engine::tun::{open_device, persist};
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
/// The same in older kernels.
const JOINED_MAX: usize = 64;

/// Creates the device in the calling thread's namespace. It outlives this process, and so do its FDB entries.
pub(crate) fn create() -> io::Result<()> {
    persist(&TapDevice::open()?.fd)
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

    /// Reads packets with one destination. None if they need an offload that links do not carry.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<Option<(Mac, Vec<Vec<u8>>)>> {
        let length = rustix::io::read(&self.fd, &mut *buffer)?;
        Ok(to_packets(&buffer[..length]))
    }

    /// Writes the first of these packets from other hosts, and the next ones if they form a batch with it. Returns how
    /// many that were.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the first is not a packet that members exchange, or the kernel's error.
    pub fn write(&self, packets: &[Vec<u8>]) -> io::Result<usize> {
        let first = packets.first().and_then(|packet| from_packet(packet));
        let (header, frame) = first.ok_or(io::ErrorKind::InvalidData)?;
        let write = |header: VnetHeader, start: &[u8], rest: &[&[u8]]| {
            let header = header.bytes();
            let parts = [&header[..], start].into_iter().chain(rest.iter().copied());
            rustix::io::writev(&self.fd, &Vec::from_iter(parts.map(IoSlice::new))).map(drop)
        };
        let payloads = if self.takes_batches { joinable(packets) } else { Vec::new() };
        match header.gso {
            Some(gso) if !self.takes_batches => split(frame, gso.segment_bytes)
                .try_for_each(|packet| write(VnetHeader::default(), &packet[2..], &[]))?,
            _ if payloads.len() > 1 => {
                let bytes = payloads.iter().map(|payload| payload.len()).sum();
                let mut start = headers(frame, bytes);
                let sum = Sum::pseudo(&start[IP + 12..UDP], 17, PAYLOAD - UDP + bytes);
                start[UDP + 6..].copy_from_slice(&sum.folded());
                write(batch_header(payloads[0].len(), payloads.len()), &start, &payloads)?;
            }
            _ => write(header, frame, &[])?,
        }
        Ok(payloads.len().max(1))
    }
}

/// Whether a frame has an unfragmented UDP datagram, without IP options.
fn is_udp(frame: &[u8]) -> bool {
    let is_whole = || frame[IP + 6] & 0x3f == 0 && frame[IP + 7] == 0;
    frame.len() > PAYLOAD && frame[12..=IP] == [8, 0, 0x45] && frame[IP + 9] == 17 && is_whole()
}

/// The destination and the packets of what the kernel has handed over.
fn to_packets(read: &[u8]) -> Option<(Mac, Vec<Vec<u8>>)> {
    let (header, frame) = read.split_first_chunk()?;
    let (header, to) = (VnetHeader::parse(*header)?, Mac(*frame.first_chunk()?));
    let packets = match (header.partial, header.gso) {
        (_, gso) if is_udp(frame) => split(frame, gso.map_or(frame.len(), |gso| gso.segment_bytes)).collect(),
        (None, None) => vec![[&[0; 2], frame].concat()],
        _ => return None,
    };
    Some((to, packets))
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
    (segments <= SEGMENTS_MAX).then_some((batch_header(segment_bytes, segments), frame))
}

fn batch_header(segment_bytes: usize, segments: usize) -> VnetHeader {
    let gso = (segments > 1).then_some(Gso { kind: GsoKind::Udp, segment_bytes, headers: PAYLOAD });
    VnetHeader { partial: Some(PartialChecksum { start: UDP, offset: 6 }), gso }
}

/// A frame's headers for a payload of another length. They have no UDP checksum: QUIC and WireGuard both authenticate the
/// payload. Nor do they have an IP id, so they repeat within a flow, and a link can compress them.
fn headers(frame: &[u8], payload_bytes: usize) -> [u8; PAYLOAD] {
    let mut headers = [0; PAYLOAD];
    headers.copy_from_slice(&frame[..PAYLOAD]);
    let end = PAYLOAD + payload_bytes;
    for (at, number) in [(IP + 2, end - IP), (IP + 4, 0), (IP + 10, 0), (UDP + 4, end - UDP), (UDP + 6, 0)] {
        headers[at..at + 2].copy_from_slice(&(number as u16).to_be_bytes());
    }
    let checksum = Sum::default().bytes(&headers[IP..UDP]).checksum();
    headers[IP + 10..IP + 12].copy_from_slice(&checksum);
    headers
}

/// A packet for each datagram of a batch.
fn split(batch: &[u8], segment_bytes: usize) -> impl Iterator<Item = Vec<u8>> {
    let payloads = batch[PAYLOAD..].chunks(segment_bytes);
    payloads.map(|payload| [&[0; 2][..], &headers(batch, payload.len()), payload].concat())
}

/// The payloads of the first packets that form a batch: single datagrams of one flow, equally long but for a shorter last.
fn joinable(packets: &[Vec<u8>]) -> Vec<&[u8]> {
    let (mut payloads, mut bytes) = (Vec::<&[u8]>::new(), PAYLOAD - IP);
    for (header, frame) in packets.iter().take(JOINED_MAX).map_while(|packet| from_packet(packet)) {
        let first = &packets[0][2..];
        let is_alike = header.gso.is_none()
            && is_udp(frame)
            && frame.len() <= first.len()
            && [0..IP + 2, IP + 12..UDP + 4].into_iter().all(|part| frame[part.clone()] == first[part]);
        if !is_alike || bytes + frame.len() - PAYLOAD > u16::MAX.into() {
            break;
        }
        bytes += frame.len() - PAYLOAD;
        payloads.push(&frame[PAYLOAD..]);
        if frame.len() < first.len() {
            break;
        }
    }
    payloads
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
    fn a_read_becomes_single_frames_that_join_again() {
        for (header, expected) in [
            (VnetHeader::default(), &[250][..]),
            (batch_header(250, 1), &[250]),
            (batch_header(100, 3), &[100, 100, 50]),
        ] {
            let (to, packets) = to_packets(&[&header.bytes()[..], &frame(250)].concat()).unwrap();
            assert_eq!((to, packets.len()), (Mac([2; 6]), expected.len()));
            assert!(packets.iter().all(|packet| from_packet(packet).unwrap().0 == VnetHeader::default()));
            assert_eq!(Vec::from_iter(joinable(&packets).iter().map(|payload| payload.len())), expected);
        }
        let of_0_3_0 = [&[0, 100][..], &frame(250)].concat();
        assert_eq!(from_packet(&of_0_3_0), Some((batch_header(100, 3), &frame(250)[..])));
    }

    #[test]
    fn a_batch_ends_at_another_flow_or_length() {
        let packet = |payload: &usize| [&[0, 0][..], &frame(*payload)].concat();
        for (payloads, joined) in
            [(&[100, 50, 50][..], 2), (&[100, 101], 1), (&[100, 0], 1), (&[100; 70], 64), (&[1422; 60], 46)]
        {
            assert_eq!(joinable(&Vec::from_iter(payloads.iter().map(packet))).len(), joined, "{payloads:?}");
        }
        for at in [5, 11, IP + 1, IP + 9, IP + 15, IP + 19, UDP, UDP + 3] {
            let mut other = packet(&100);
            other[2 + at] ^= 4;
            assert_eq!(joinable(&[packet(&100), other]).len(), 1, "byte {at}");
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
        let frames: Vec<_> = split(&frame(250), 100).map(|packet| packet[2..].to_vec()).collect();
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
