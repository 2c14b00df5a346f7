//! Merges consecutive packets of a flow into one write to the TUN device (generic receive offload). Pure.
//!
//! Merging follows the kernel's own rules, so splitting a batch restores the original packets. Checksums are not
//! verified: the authentication tag shows that a packet was not changed in transit. The kernel's WireGuard skips TCP and
//! UDP checksums for the same reason.

use std::io::IoSlice;
use std::ops::Range;

use super::checksum::Sum;
use super::vnet::{Gso, GsoKind, PartialChecksum, VnetHeader};

/// Maximum packets per batch. The kernel accepts no more for UDP.
const PACKETS_MAX: usize = 64;
/// Maximum bytes per batch: the longest IP packet.
const BYTES_MAX: usize = 65_535;
/// How many of the latest batches a packet can be merged into.
const LOOK_BACK: usize = 16;

const TCP: u8 = 6;
const UDP: u8 = 17;
const ACK: u8 = 0x10;
const PSH: u8 = 0x08;
const ECE: u8 = 0x40;

/// The offloads that a TUN device supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TunOffloads {
    /// A header before each packet, and merged TCP packets.
    pub(crate) vnet_header: bool,
    /// Merged UDP packets (Linux 6.2).
    pub(crate) udp: bool,
}

/// Packets in a buffer, merged into batches.
#[derive(Default)]
pub(crate) struct GroBatches {
    packets: Vec<BatchPacket>,
    batches: Vec<GroBatch>,
}

/// A packet. Later packets of a batch are reduced to their payload.
struct BatchPacket {
    bytes: Range<usize>,
    next: Option<usize>,
}

struct GroBatch {
    first: usize,
    last: usize,
    packets: usize,
    length: usize,
    /// The parsed headers of the first packet. None if it has no ports.
    parsed: Option<ParsedPacket>,
    /// No packet can be added.
    complete: bool,
}

/// A TCP or UDP packet.
#[derive(Debug, Clone, Copy)]
struct ParsedPacket {
    kind: GsoKind,
    /// Whether it can be merged with others.
    is_mergeable: bool,
    ip_header: usize,
    headers: usize,
    payload: usize,
    sequence: u32,
    /// IPv4 identification. Meaningless if `is_atomic` (RFC 6864).
    id: u16,
    is_atomic: bool,
}

impl GroBatches {
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Adds the packet at `at` in `buffer`. Packets must be added in the order of their position.
    pub(crate) fn push(&mut self, buffer: &[u8], at: Range<usize>, offloads: TunOffloads) {
        let packet = &buffer[at.clone()];
        let is_supported = |kind| if kind == GsoKind::Udp { offloads.udp } else { offloads.vnet_header };
        let parsed = ParsedPacket::of(packet);
        let may_join = parsed.filter(|parsed| parsed.is_mergeable && is_supported(parsed.kind));
        if let Some(parsed) = may_join
            && self.append(buffer, at.clone(), parsed)
        {
            return;
        }
        let (number, length) = (self.packets.len(), at.len());
        let complete = may_join.is_none_or(|parsed| parsed.has_push(packet));
        self.packets.push(BatchPacket { bytes: at, next: None });
        self.batches.push(GroBatch { first: number, last: number, packets: 1, length, parsed, complete });
    }

    /// Merges the packet into the latest batch of its flow, if it fits. The packet never overtakes an earlier packet of
    /// its flow. Nor does it overtake a packet that has the same addresses but no ports, such as a fragment.
    fn append(&mut self, buffer: &[u8], at: Range<usize>, parsed: ParsedPacket) -> bool {
        let packet = &buffer[at.clone()];
        for batch in self.batches.iter_mut().rev().take(LOOK_BACK) {
            let first = &buffer[self.packets[batch.first].bytes.clone()];
            let Some(head) = batch.parsed else {
                if first.get(parsed.addresses()) == packet.get(parsed.addresses()) {
                    return false;
                }
                continue;
            };
            if !head.is_same_flow(first, &parsed, packet) {
                continue;
            }
            if batch.complete || !batch.is_continued_by(&head, first, &parsed, packet) {
                return false;
            }
            batch.complete = parsed.payload < head.payload || parsed.has_push(packet);
            let number = self.packets.len();
            self.packets[batch.last].next = Some(number);
            (batch.last, batch.packets, batch.length) =
                (number, batch.packets + 1, batch.length + parsed.payload);
            self.packets.push(BatchPacket { bytes: at.start + parsed.headers..at.end, next: None });
            return true;
        }
        false
    }

    /// Writes each batch with one call and clears the list of batches. Returns the number of packets that were not
    /// accepted.
    pub(crate) fn write(
        &mut self,
        buffer: &mut [u8],
        offloads: TunOffloads,
        mut write: impl FnMut(&[IoSlice<'_>]) -> bool,
    ) -> u64 {
        let mut dropped = 0;
        for batch in &self.batches {
            let header = batch.write_headers(buffer, &self.packets).bytes();
            let mut parts = [IoSlice::new(&[]); PACKETS_MAX + 1];
            parts[0] = IoSlice::new(&header);
            let (mut count, mut next) = (1, Some(batch.first));
            while let Some(index) = next {
                parts[count] = IoSlice::new(&buffer[self.packets[index].bytes.clone()]);
                (count, next) = (count + 1, self.packets[index].next);
            }
            let skipped = usize::from(!offloads.vnet_header);
            dropped += if write(&parts[skipped..count]) { 0 } else { batch.packets as u64 };
        }
        self.batches.clear();
        self.packets.clear();
        dropped
    }
}

impl GroBatch {
    fn is_continued_by(
        &self,
        head: &ParsedPacket,
        first: &[u8],
        parsed: &ParsedPacket,
        packet: &[u8],
    ) -> bool {
        let number = self.packets as u32;
        let sequence = head.sequence.wrapping_add(number.wrapping_mul(head.payload as u32));
        let follows = match head.kind {
            GsoKind::Udp => true,
            _ => parsed.sequence == sequence,
        };
        let id = head.id.wrapping_add(number as u16);
        let is_numbered = parsed.id == id || (parsed.is_atomic && parsed.id == head.id);
        follows
            && is_numbered
            && parsed.payload <= head.payload
            && self.packets < PACKETS_MAX
            && self.length + parsed.payload <= BYTES_MAX
            && head.headers_match(first, packet)
    }

    /// Turns the first packet's headers into those of the whole batch.
    fn write_headers(&self, buffer: &mut [u8], packets: &[BatchPacket]) -> VnetHeader {
        let Some(parsed) = self.parsed.filter(|_| self.packets > 1) else { return VnetHeader::default() };
        let has_push = {
            let last = &packets[self.last].bytes;
            parsed.kind != GsoKind::Udp
                && buffer[last.start - parsed.headers + parsed.ip_header + 13] & PSH != 0
        };
        let first = &mut buffer[packets[self.first].bytes.clone()];
        let transport_length = self.length - parsed.ip_header;
        let (addresses, offset) = match parsed.ip_header {
            20 => {
                first[2..4].copy_from_slice(&(self.length as u16).to_be_bytes());
                first[10..12].fill(0);
                let checksum = Sum::default().bytes(&first[..20]).checksum();
                first[10..12].copy_from_slice(&checksum);
                (12..20, parsed.ip_header)
            }
            _ => {
                first[4..6].copy_from_slice(&(transport_length as u16).to_be_bytes());
                (8..40, parsed.ip_header)
            }
        };
        let checksum_offset = if parsed.kind == GsoKind::Udp {
            first[offset + 4..offset + 6].copy_from_slice(&(transport_length as u16).to_be_bytes());
            6
        } else {
            first[offset + 13] |= if has_push { PSH } else { 0 };
            16
        };
        let pseudo = Sum::pseudo(&first[addresses], parsed.protocol(), transport_length).folded();
        first[offset + checksum_offset..offset + checksum_offset + 2].copy_from_slice(&pseudo);
        VnetHeader {
            partial: Some(PartialChecksum { start: parsed.ip_header, offset: checksum_offset }),
            gso: Some(Gso { kind: parsed.kind, segment_bytes: parsed.payload, headers: parsed.headers }),
        }
    }
}

impl ParsedPacket {
    /// Parses a packet's headers. Returns None if the packet has no ports or its lengths are inconsistent. A packet can
    /// be merged if it has a payload, no IP options, and no TCP flags other than ACK, PSH and ECE.
    fn of(packet: &[u8]) -> Option<ParsedPacket> {
        let number = |at: usize| u16::from_be_bytes([packet[at], packet[at + 1]]);
        let (ip_header, length, protocol, id, is_atomic) = match packet.first()? >> 4 {
            4 if packet.len() >= 20 && packet[0] == 0x45 && number(6) & 0x3fff == 0 => {
                (20, usize::from(number(2)), packet[9], number(4), packet[6] & 0x40 != 0)
            }
            6 if packet.len() >= 40 => (40, usize::from(number(4)) + 40, packet[6], 0, true),
            _ => return None,
        };
        let transport = packet.get(ip_header..length).filter(|_| length == packet.len())?;
        let of = |kind, own, is_mergeable, sequence| {
            let payload = transport.len().checked_sub(own)?;
            let (is_mergeable, headers) = (is_mergeable && payload > 0, ip_header + own);
            Some(ParsedPacket { kind, is_mergeable, ip_header, headers, payload, sequence, id, is_atomic })
        };
        match protocol {
            TCP if transport.len() >= 20 => {
                let flags = transport[13];
                let own = usize::from(transport[12] >> 4) * 4;
                let is_mergeable = own >= 20 && flags & !(ACK | PSH | ECE) == 0 && flags & ACK != 0;
                let sequence = u32::from_be_bytes([transport[4], transport[5], transport[6], transport[7]]);
                of(if ip_header == 20 { GsoKind::Tcp4 } else { GsoKind::Tcp6 }, own, is_mergeable, sequence)
            }
            UDP if transport.len() >= 8 => {
                let length = usize::from(u16::from_be_bytes([transport[4], transport[5]]));
                of(GsoKind::Udp, 8, length == transport.len() && transport[6..8] != [0, 0], 0)
            }
            _ => None,
        }
    }

    fn protocol(&self) -> u8 {
        if self.kind == GsoKind::Udp { UDP } else { TCP }
    }

    fn addresses(&self) -> Range<usize> {
        if self.ip_header == 20 { 12..20 } else { 8..40 }
    }

    fn has_push(&self, packet: &[u8]) -> bool {
        self.kind != GsoKind::Udp && packet[self.ip_header + 13] & PSH != 0
    }

    /// Whether both packets have the same addresses and ports.
    fn is_same_flow(&self, own: &[u8], other: &ParsedPacket, packet: &[u8]) -> bool {
        let ports = self.ip_header..self.ip_header + 4;
        self.kind == other.kind
            && self.ip_header == other.ip_header
            && own[ports.clone()] == packet[ports]
            && own[self.addresses()] == packet[self.addresses()]
    }

    /// Whether the headers only differ in fields that may differ within a batch.
    fn headers_match(&self, own: &[u8], packet: &[u8]) -> bool {
        let same = |range: Range<usize>| own.get(range.clone()) == packet.get(range);
        // IPv4: type of service, "don't fragment", time to live and protocol. IPv6: traffic class, flow label
        // and hop limit.
        let ip = match self.ip_header {
            20 => same(0..2) && same(6..10),
            _ => same(0..4) && same(6..8),
        };
        let at = self.ip_header;
        let tcp = || {
            // Acknowledgement number, header length, flags except PSH, window, urgent pointer and options.
            let flags = |packet: &[u8]| packet[at + 13] & !PSH;
            same(at + 8..at + 13)
                && flags(own) == flags(packet)
                && same(at + 14..at + 16)
                && same(at + 18..self.headers)
        };
        ip && (self.kind == GsoKind::Udp || tcp())
    }
}

#[cfg(test)]
mod tests;
