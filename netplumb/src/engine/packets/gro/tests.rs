use proptest::prelude::*;

use super::*;
use crate::engine::packets::packet::tests::{Inner, Transport};
use crate::engine::packets::segments::{PADDING, Segments};
use crate::engine::packets::vnet::HEADER_BYTES;

const ALL: TunOffloads = TunOffloads { vnet_header: true, udp: true };

fn tcp(sequence: u32, flags: u8, payload: usize) -> Inner {
    let transport = Transport::Tcp { sequence, flags, options: 12 };
    Inner { is_ipv6: true, transport, payload: vec![sequence as u8; payload], id: 0 }
}

fn udp(payload: usize) -> Inner {
    Inner { is_ipv6: true, transport: Transport::Udp, payload: vec![payload as u8; payload], id: 0 }
}

/// Writes packets and returns for each write the number of packets, the header and the bytes.
fn written(packets: &[Vec<u8>], offloads: TunOffloads) -> Vec<(usize, Option<VnetHeader>, Vec<u8>)> {
    let mut buffer = packets.concat();
    let (mut batches, mut start) = (GroBatches::default(), 0);
    for packet in packets {
        batches.push(&buffer, start..start + packet.len(), offloads);
        start += packet.len();
    }
    let mut written = Vec::new();
    let dropped = batches.write(&mut buffer, offloads, |parts| {
        let (header, packets) = match offloads.vnet_header {
            true => {
                (<[u8; HEADER_BYTES]>::try_from(&parts[0][..]).ok().and_then(VnetHeader::parse), &parts[1..])
            }
            false => (None, parts),
        };
        written.push((packets.len(), header, packets.iter().flat_map(|part| part.to_vec()).collect()));
        true
    });
    assert_eq!((dropped, batches.is_empty()), (0, true));
    written
}

fn sizes(packets: &[Inner]) -> Vec<usize> {
    let packets: Vec<Vec<u8>> = packets.iter().map(Inner::packet).collect();
    written(&packets, ALL).into_iter().map(|(packets, ..)| packets).collect()
}

#[test]
fn only_consecutive_packets_are_merged() {
    let ack = 0x10;
    let cases: [(&str, Vec<Inner>, &[usize]); 12] = [
        ("consecutive segments", vec![tcp(0, ack, 100), tcp(100, ack, 100), tcp(200, ack, 100)], &[3]),
        ("a shorter segment", vec![tcp(0, ack, 100), tcp(100, ack, 40), tcp(140, ack, 100)], &[2, 1]),
        ("a longer segment", vec![tcp(0, ack, 40), tcp(40, ack, 100)], &[1, 1]),
        ("a gap", vec![tcp(0, ack, 100), tcp(200, ack, 100), tcp(300, ack, 100)], &[1, 2]),
        ("a duplicate", vec![tcp(0, ack, 100), tcp(0, ack, 100)], &[1, 1]),
        ("sequence number wraps", vec![tcp(u32::MAX - 49, ack, 100), tcp(50, ack, 100)], &[2]),
        (
            "PSH ends the batch",
            vec![tcp(0, ack, 9), tcp(9, 0x18, 9), tcp(18, ack, 9), tcp(27, ack, 9)],
            &[2, 2],
        ),
        ("ECE flag appears", vec![tcp(0, ack, 9), tcp(9, 0x50, 9), tcp(18, 0x50, 9)], &[1, 2]),
        ("the end of a stream", vec![tcp(0, ack, 9), tcp(9, 0x11, 9)], &[1, 1]),
        ("bare acknowledgements", vec![tcp(0, ack, 0), tcp(0, ack, 0)], &[1, 1]),
        ("a bare ACK between segments", vec![tcp(0, ack, 9), tcp(9, ack, 0), tcp(9, ack, 9)], &[1, 1, 1]),
        ("datagrams", vec![udp(9), udp(9), udp(0), udp(9), udp(7), udp(9)], &[2, 1, 2, 1]),
    ];
    for (name, packets, expected) in cases {
        assert_eq!(sizes(&packets), expected, "{name}");
    }
}

#[test]
fn packets_with_different_headers_are_not_merged() {
    let packets = [tcp(0, 0x10, 100).packet(), tcp(100, 0x10, 100).packet()];
    // Each case has a byte offset in an IPv6 TCP packet, and the bits to flip.
    let cases = [
        ("traffic class", 0, 0x01),
        ("congestion experienced", 1, 0x30),
        ("hop limit", 7, 1),
        ("another source", 23, 1),
        ("another port", 41, 1),
        ("another acknowledgement number", 51, 1),
        ("another window", 55, 1),
        ("urgent", 59, 1),
        ("an option", 63, 1),
    ];
    for (name, at, flip) in cases {
        let mut other = packets[1].clone();
        other[at] ^= flip;
        let found: Vec<_> = written(&[packets[0].clone(), other.clone()], ALL)
            .into_iter()
            .map(|(n, _, bytes)| (n, bytes))
            .collect();
        assert_eq!(found, [(1, packets[0].clone()), (1, other)], "{name}");
    }
    assert_eq!(written(&packets, ALL).len(), 1);
}

#[test]
fn only_supported_protocols_are_merged() {
    let packets = [udp(9).packet(), udp(9).packet(), tcp(0, 0x10, 9).packet(), tcp(9, 0x10, 9).packet()];
    let counts = |offloads| written(&packets, offloads).iter().map(|(n, ..)| *n).collect::<Vec<_>>();
    assert_eq!(counts(ALL), [2, 2]);
    assert_eq!(counts(TunOffloads { udp: false, ..ALL }), [1, 1, 2]);
    let plain = written(&packets, TunOffloads::default());
    let expected: Vec<_> = packets.iter().map(|packet| (1, None, packet.clone())).collect();
    assert_eq!(plain, expected);
}

#[test]
fn ipv4_ids_must_be_consecutive_unless_the_packets_are_atomic() {
    let with = |id: u16, fragments: u8| {
        let mut packet = Inner { is_ipv6: false, id, ..udp(50) }.packet();
        packet[6] = fragments;
        packet[10..12].fill(0);
        let checksum = Sum::default().bytes(&packet[..20]).checksum();
        packet[10..12].copy_from_slice(&checksum);
        packet
    };
    let cases = [
        ("consecutive ids", [with(0xffff, 0), with(0, 0)], 1),
        ("equal ids with DF", [with(0, 0x40), with(0, 0x40)], 1),
        ("equal ids without DF", [with(5, 0), with(5, 0)], 2),
        ("fragments", [with(5, 0x20), with(6, 0x20)], 2),
    ];
    for (name, packets, writes) in cases {
        assert_eq!(written(&packets, ALL).len(), writes, "{name}");
    }
}

#[test]
fn batches_have_a_maximum_length() {
    assert_eq!(sizes(&(0..130).map(|n| tcp(n * 10, 0x10, 10)).collect::<Vec<_>>()), [64, 64, 2]);
    let jumbo: Vec<Inner> = (0..9).map(|n| tcp(n * 8800, 0x10, 8800)).collect();
    assert_eq!(sizes(&jumbo), [7, 2], "no IP packet is longer than 65,535 bytes");
}

/// Splits written batches into packets, as the receiving host does.
fn read(written: Vec<(usize, Option<VnetHeader>, Vec<u8>)>) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    for (_, header, mut bytes) in written {
        let length = bytes.len();
        bytes.resize(length + PADDING, 0);
        let mut segments = Segments::new(&mut bytes, length, &header.unwrap()).unwrap();
        while let Some(packet) = segments.next_packet() {
            packets.push(packet.to_vec());
        }
    }
    packets
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    /// Interleaves several flows, and includes every kind of packet that ends a batch.
    #[test]
    fn every_flow_arrives_unchanged_and_in_order(
        steps in proptest::collection::vec((0..6_usize, 0..4_usize, 0..5_u8), 1..150),
    ) {
        let mut sequences = [0_u32; 6];
        let mut packets = Vec::new();
        for (flow, size, kind) in steps {
            let payload = [0, 30, 60, 60][size];
            let flags = [0x10, 0x10, 0x18, 0x50, 0x11][usize::from(kind)];
            let transport = match flow {
                0 | 1 => Transport::Udp,
                _ => Transport::Tcp { sequence: sequences[flow], flags, options: 0 },
            };
            let id = packets.len() as u16;
            sequences[flow] = sequences[flow].wrapping_add(payload as u32);
            let inner = Inner { is_ipv6: flow % 2 == 1, transport, payload: vec![id as u8; payload], id };
            let mut packet = inner.packet();
            let port = inner.ip_header() + 1;
            packet[port] = packet[port].wrapping_add(flow as u8);
            let checksum = inner.ip_header() + if flow < 2 { 6 } else { 16 };
            packet[checksum..checksum + 2].fill(0);
            let (addresses, protocol) = (if flow % 2 == 1 { 8..40 } else { 12..20 }, if flow < 2 { UDP } else { TCP });
            let transport = &packet[inner.ip_header()..];
            let sum = Sum::pseudo(&packet[addresses], protocol, transport.len()).bytes(transport).nonzero_checksum();
            packet[checksum..checksum + 2].copy_from_slice(&sum);
            packets.push(packet);
        }
        let arrived = read(written(&packets, ALL));
        prop_assert_eq!(arrived.len(), packets.len());
        let key = |packet: &Vec<u8>| {
            let (ip_header, protocol) = if packet[0] >> 4 == 4 { (20, packet[9]) } else { (40, packet[6]) };
            (ip_header, protocol, packet[ip_header + 1])
        };
        let sorted = |mut packets: Vec<Vec<u8>>| { packets.sort_by_key(key); packets };
        prop_assert_eq!(sorted(arrived), sorted(packets));
    }
}
