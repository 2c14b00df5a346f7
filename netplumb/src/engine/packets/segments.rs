//! Splits a read from the TUN device into IP packets. A read usually holds a single packet, but the kernel may leave
//! the segmentation of a large packet to us (segmentation offload). Pure.
//!
//! Packets are split in place: the headers of a packet overwrite the end of the one before, which has already
//! been encrypted into another buffer.

use std::ops::Range;

use super::checksum::Sum;
use super::packet;
use super::vnet::{Gso, GsoKind, PartialChecksum, VnetHeader};

/// Free bytes needed after the data, for padding the last packet.
pub(crate) const PADDING: usize = 16;

/// Maximum packets per read. The kernel splits datagrams into at most 128 segments (UDP_MAX_SEGMENTS), and we set the
/// same limit for TCP (IFLA_GSO_MAX_SEGS). Without the limit, a container could send 64 kB to be split into segments
/// of one byte, and block other members for milliseconds.
pub(crate) const SEGMENTS_MAX: usize = 128;

/// Maximum length of IP and TCP headers, including extension headers.
const HEADERS_MAX: usize = 256;

const FIN_PSH: u8 = 0x09;
const CWR: u8 = 0x80;
const TCP_SEQUENCE: usize = 4;
const TCP_FLAGS: usize = 13;
const TCP_CHECKSUM: usize = 16;
const TCP_HEADER: usize = 20;
const UDP_LENGTH: usize = 4;
const UDP_CHECKSUM: usize = 6;
const UDP_HEADER: usize = 8;

/// Returns the packets one by one.
pub(crate) struct Segments<'a> {
    /// The data that was read, with at least [`PADDING`] spare bytes after `length`.
    buffer: &'a mut [u8],
    length: usize,
    template: Option<SegmentTemplate>,
    done: usize,
    /// The bytes that were overwritten by padding.
    covered: (Range<usize>, [u8; PADDING]),
}

struct SegmentTemplate {
    headers: [u8; HEADERS_MAX],
    /// Used bytes of `headers`.
    length: usize,
    transport: usize,
    is_tcp: bool,
    segment_bytes: usize,
    /// Sum of the pseudo header without the length.
    pseudo: Sum,
}

impl<'a> Segments<'a> {
    /// Splits the first `length` bytes of `buffer`. None if the header is not valid for them.
    pub(crate) fn new(buffer: &'a mut [u8], length: usize, header: &VnetHeader) -> Option<Segments<'a>> {
        if length + PADDING > buffer.len() {
            return None;
        }
        let packet = &mut buffer[..length];
        let template = match (header.gso, header.partial) {
            (None, None) => None,
            (None, Some(partial)) => {
                complete_checksum(packet, partial)?;
                None
            }
            (Some(gso), Some(partial)) => Some(SegmentTemplate::new(packet, gso, partial)?),
            (Some(_), None) => return None,
        };
        Some(Segments { buffer, length, template, done: 0, covered: (0..0, [0; PADDING]) })
    }

    /// The data before splitting.
    pub(crate) fn unsplit(&self) -> &[u8] {
        &self.buffer[..self.length]
    }

    /// Number of packets.
    pub(crate) fn count(&self) -> usize {
        self.template
            .as_ref()
            .map_or(1, |template| (self.length - template.length).div_ceil(template.segment_bytes))
    }

    /// The next packet, padded for this MTU.
    pub(crate) fn next_padded(&mut self, mtu: usize) -> Option<&[u8]> {
        let range = self.next_range()?;
        let padded = range.start + packet::padded(range.len(), mtu);
        self.cover(range.end..padded);
        Some(&self.buffer[range.start..padded])
    }

    /// The next packet.
    pub(crate) fn next_packet(&mut self) -> Option<&[u8]> {
        let range = self.next_range()?;
        Some(&self.buffer[range])
    }

    fn next_range(&mut self) -> Option<Range<usize>> {
        self.uncover();
        let number = self.done;
        self.done += 1;
        let Some(template) = &self.template else { return (number == 0).then_some(0..self.length) };
        let start = number * template.segment_bytes;
        let end = (start + template.length + template.segment_bytes).min(self.length);
        if start + template.length >= end {
            return None;
        }
        template.write(&mut self.buffer[start..end], number, end == self.length);
        Some(start..end)
    }

    fn cover(&mut self, range: Range<usize>) {
        let bytes = &mut self.buffer[range.clone()];
        self.covered.1[..bytes.len()].copy_from_slice(bytes);
        bytes.fill(0);
        self.covered.0 = range;
    }

    fn uncover(&mut self) {
        let range = std::mem::replace(&mut self.covered.0, 0..0);
        let bytes = &self.covered.1[..range.len()];
        self.buffer[range].copy_from_slice(bytes);
    }
}

/// Completes the checksum of a packet that needs no splitting.
fn complete_checksum(packet: &mut [u8], partial: PartialChecksum) -> Option<()> {
    let at = partial.start.checked_add(partial.offset)?;
    packet.get(at..at + 2)?;
    let checksum = Sum::default().bytes(&packet[partial.start..]).nonzero_checksum();
    packet[at..at + 2].copy_from_slice(&checksum);
    Some(())
}

impl SegmentTemplate {
    /// None if the packet has no payload or would yield more than [`SEGMENTS_MAX`] segments.
    fn new(packet: &[u8], gso: Gso, partial: PartialChecksum) -> Option<SegmentTemplate> {
        let transport = partial.start;
        let is_tcp = gso.kind != GsoKind::Udp;
        let version = packet.first()? >> 4;
        let (fits, least) = match (version, gso.kind) {
            (4, GsoKind::Tcp4 | GsoKind::Udp) => (true, 20),
            (6, GsoKind::Tcp6 | GsoKind::Udp) => (true, 40),
            _ => (false, 0),
        };
        let offset = if is_tcp { TCP_CHECKSUM } else { UDP_CHECKSUM };
        if !fits || transport < least || partial.offset != offset || gso.segment_bytes == 0 {
            return None;
        }
        let own = match is_tcp {
            true => usize::from(packet.get(transport + 12)? >> 4) * 4,
            false => UDP_HEADER,
        };
        let length = transport + own;
        if own < if is_tcp { TCP_HEADER } else { UDP_HEADER }
            || length > HEADERS_MAX
            || length >= packet.len()
            || (packet.len() - length).div_ceil(gso.segment_bytes) > SEGMENTS_MAX
        {
            return None;
        }
        let mut headers = [0; HEADERS_MAX];
        headers[..length].copy_from_slice(&packet[..length]);
        let at = transport + offset;
        let pseudo = Sum::default().bytes(&packet[at..at + 2]).number(!((packet.len() - transport) as u16));
        Some(SegmentTemplate { headers, length, transport, is_tcp, segment_bytes: gso.segment_bytes, pseudo })
    }

    /// Writes the headers of a segment, as the kernel would (RFC 9293, 3.7; RFC 3168, 6.1.2).
    fn write(&self, segment: &mut [u8], number: usize, is_last: bool) {
        let length = segment.len();
        segment[..self.length].copy_from_slice(&self.headers[..self.length]);
        if segment[0] >> 4 == 4 {
            segment[2..4].copy_from_slice(&(length as u16).to_be_bytes());
            let id = u16::from_be_bytes([segment[4], segment[5]]).wrapping_add(number as u16);
            segment[4..6].copy_from_slice(&id.to_be_bytes());
            segment[10..12].fill(0);
            let header = usize::from(segment[0] & 0x0f) * 4;
            let checksum = Sum::default().bytes(&segment[..header.min(self.transport)]).checksum();
            segment[10..12].copy_from_slice(&checksum);
        } else {
            segment[4..6].copy_from_slice(&((length - 40) as u16).to_be_bytes());
        }
        let transport = &mut segment[self.transport..];
        let at = if self.is_tcp {
            let sequence = &mut transport[TCP_SEQUENCE..TCP_SEQUENCE + 4];
            let first = u32::from_be_bytes([sequence[0], sequence[1], sequence[2], sequence[3]]);
            sequence.copy_from_slice(&first.wrapping_add((number * self.segment_bytes) as u32).to_be_bytes());
            let flags = &mut transport[TCP_FLAGS];
            *flags &= if is_last { 0xff } else { !FIN_PSH };
            *flags &= if number == 0 { 0xff } else { !CWR };
            TCP_CHECKSUM
        } else {
            let own = (transport.len() as u16).to_be_bytes();
            transport[UDP_LENGTH..UDP_LENGTH + 2].copy_from_slice(&own);
            UDP_CHECKSUM
        };
        transport[at..at + 2].fill(0);
        let sum = self.pseudo.number(transport.len() as u16).bytes(transport);
        transport[at..at + 2].copy_from_slice(&sum.nonzero_checksum());
    }
}

#[cfg(test)]
mod tests;
