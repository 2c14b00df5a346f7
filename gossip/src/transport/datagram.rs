//! Cuts packets into the datagrams of a link, and puts them together again. Pure.
//!
//! ```text
//! host (8 bytes) | VNI (3) | number (1) | index (1) | relayed (1 bit), count (7 bits) | piece of the packet
//! ```
//!
//! `host` is the receiver, until a relay replaces it by the sender and sets `relayed`. The packets with one such label are
//! numbered.

use std::collections::{BTreeMap, VecDeque};

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::records::stand_in::LinkId;

const HEADER_BYTES: usize = 14;
/// With its header, a piece fits into QUIC's smallest packet, so no hop has to know the path's MTU.
const PIECE_BYTES_MAX: usize = 1100;
/// Longest piece with its header.
pub(crate) const DATAGRAM_BYTES_MAX: usize = HEADER_BYTES + PIECE_BYTES_MAX;
/// What a piece takes in a QUIC packet besides its payload: its header, and the type and length of QUIC's frame.
const OVERHEAD_BYTES: usize = HEADER_BYTES + 3;
const PIECES_MAX: usize = 60;
/// Longest packet in bytes: a batch of 64 KiB, with its headers.
pub const PACKET_BYTES_MAX: usize = PIECES_MAX * PIECE_BYTES_MAX;
/// How many incomplete packets a link keeps: at most 2 MB.
const INCOMPLETE_MAX: usize = 32;
/// After this many further packets, an incomplete one is lost. Numbers repeat after 256.
const AGE_MAX: u8 = 128;
const RELAYED: u8 = 0x80;

/// Why a datagram or a packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dropped {
    /// Its header or its content is impossible.
    Malformed,
    /// A piece is missing.
    Incomplete,
    /// The piece has arrived before.
    Repeated,
    /// This host has no such network.
    Network,
    /// No link leads to its host.
    NoPath,
    /// A queue is full.
    Queue,
    /// This host is no relay, or has reached its limit.
    Refused,
}

impl Dropped {
    /// The metric's label.
    pub fn reason(self) -> &'static str {
        match self {
            Dropped::Malformed => "malformed",
            Dropped::Incomplete => "incomplete",
            Dropped::Repeated => "repeated",
            Dropped::Network => "network",
            Dropped::NoPath => "no-path",
            Dropped::Queue => "queue",
            Dropped::Refused => "refused",
        }
    }
}

/// Where a packet goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PacketLabel {
    /// The receiver, or the sender if `is_relayed`.
    pub host: LinkId,
    /// Whether a relay has passed it on.
    pub is_relayed: bool,
    /// Its network.
    pub vni: u32,
}

/// One datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece<'a> {
    /// Its packet's label.
    pub label: PacketLabel,
    number: u8,
    index: u8,
    count: u8,
    payload: &'a [u8],
}

impl<'a> Piece<'a> {
    /// Parses any bytes.
    pub fn parse(datagram: &'a [u8]) -> Result<Piece<'a>, Dropped> {
        let (host, rest) = datagram.split_first_chunk().ok_or(Dropped::Malformed)?;
        let (&[v0, v1, v2, number, index, last], payload) =
            rest.split_first_chunk().ok_or(Dropped::Malformed)?;
        let (host, vni) = (LinkId(u64::from_be_bytes(*host)), u32::from_be_bytes([0, v0, v1, v2]));
        let (is_relayed, count) = (last & RELAYED != 0, last & !RELAYED);
        let is_possible = index < count
            && usize::from(count) <= PIECES_MAX
            && (1..=PIECE_BYTES_MAX).contains(&payload.len());
        is_possible
            .then_some(Piece { label: PacketLabel { host, is_relayed, vni }, number, index, count, payload })
            .ok_or(Dropped::Malformed)
    }

    fn encode(&self, buffer: &mut BytesMut) -> Bytes {
        buffer.reserve(HEADER_BYTES + self.payload.len());
        buffer.put_u64(self.label.host.0);
        buffer.put_uint(self.label.vni.into(), 3);
        buffer.put_slice(&[
            self.number,
            self.index,
            self.count | if self.label.is_relayed { RELAYED } else { 0 },
        ]);
        buffer.put_slice(self.payload);
        buffer.split().freeze()
    }
}

/// Cuts the packets of one link.
///
/// quinn puts as many waiting datagrams into a QUIC packet as fit. So a packet's first piece is cut to fill the room that
/// the previous packet has left. QUIC's packets are then few, and equally long, so that one system call sends several.
#[derive(Debug, Default)]
pub struct Cutter {
    /// The last number of each label, by a hash. Other hosts choose the labels that a relay sends.
    numbers: BTreeMap<u8, u8>,
    /// The payload that still fits into the last QUIC packet.
    room: usize,
}

impl Cutter {
    /// Notes that all earlier datagrams have left.
    pub fn flushed(&mut self) {
        self.room = 0;
    }

    /// The datagrams of a packet of 1 to [`PACKET_BYTES_MAX`] bytes.
    pub fn cut<'p>(&mut self, label: PacketLabel, packet: &'p [u8]) -> impl Iterator<Item = Bytes> + use<'p> {
        // A packet in more pieces is lost more often.
        let pieces_min = packet.len().div_ceil(PIECE_BYTES_MAX);
        let fills = packet.len() <= self.room || (self.room > 0 && (2..PIECES_MAX).contains(&pieces_min));
        let room = if fills { self.room } else { PIECE_BYTES_MAX };
        let (first, rest) = packet.split_at(room.min(packet.len()));
        let rest = rest.chunks(PIECE_BYTES_MAX);
        let left = rest.clone().next_back().map_or(room - first.len(), |last| PIECE_BYTES_MAX - last.len());
        self.room = left.saturating_sub(OVERHEAD_BYTES);
        let last = self.numbers.entry(label.host.0 as u8 ^ label.vni as u8).or_default();
        *last = last.wrapping_add(1);
        let (number, count) = (*last, 1 + rest.len() as u8);
        let mut buffer = BytesMut::with_capacity(packet.len() + usize::from(count) * HEADER_BYTES);
        [first]
            .into_iter()
            .chain(rest)
            .zip(0..)
            .map(move |(payload, index)| Piece { label, number, index, count, payload }.encode(&mut buffer))
    }
}

/// The incomplete packets of one link, the oldest first. Pieces may arrive in any order.
#[derive(Debug, Default)]
pub struct Reassembly(VecDeque<Incomplete>);

#[derive(Debug)]
struct Incomplete {
    label: PacketLabel,
    number: u8,
    count: u8,
    /// How many packets have begun since.
    age: u8,
    /// The length of each piece; 0 while it is missing.
    lengths: [u16; PIECES_MAX],
    bytes: Vec<u8>,
}

impl Reassembly {
    /// Adds a piece, and returns the packet that it completes. Calls `dropped` for each packet that it gives up.
    pub fn add(&mut self, piece: &Piece<'_>, mut dropped: impl FnMut(Dropped)) -> Option<Vec<u8>> {
        let Piece { label, number, count, payload, .. } = *piece;
        let at = self.0.iter().rposition(|of| (of.label, of.number, of.count) == (label, number, count));
        let at = at.unwrap_or_else(|| {
            (0..self.make_room()).for_each(|_| dropped(Dropped::Incomplete));
            let bytes = Vec::with_capacity(usize::from(count) * PIECE_BYTES_MAX);
            self.0.push_back(Incomplete { label, number, count, age: 0, lengths: [0; PIECES_MAX], bytes });
            self.0.len() - 1
        });
        let (Incomplete { lengths, bytes, .. }, index) = (&mut self.0[at], usize::from(piece.index));
        if lengths[index] != 0 {
            dropped(Dropped::Repeated);
            return None;
        }
        lengths[index] = payload.len() as u16;
        bytes.extend_from_slice(payload);
        bytes[lengths[..index].iter().copied().map(usize::from).sum()..].rotate_right(payload.len());
        (!lengths[..count.into()].contains(&0)).then(|| self.0.remove(at))?.map(|packet| packet.bytes)
    }

    /// Gives up old packets, because another one begins. Returns how many.
    fn make_room(&mut self) -> usize {
        let before = self.0.len();
        self.0.retain_mut(|packet| {
            packet.age += 1;
            packet.age < AGE_MAX
        });
        if self.0.len() == INCOMPLETE_MAX {
            self.0.pop_front();
        }
        before - self.0.len()
    }

    /// The memory that the incomplete packets take, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|packet| packet.bytes.capacity()).sum()
    }

    /// The most that [`bytes`](Self::bytes) can return.
    pub const BYTES_MAX: usize = INCOMPLETE_MAX * PACKET_BYTES_MAX;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const LABEL: PacketLabel = PacketLabel { host: LinkId(7), is_relayed: true, vni: 5 };

    /// The packets and the drops that these datagrams cause.
    fn receive(datagrams: impl IntoIterator<Item = Bytes>) -> (Vec<Vec<u8>>, Vec<Dropped>) {
        let (mut reassembly, mut packets, mut drops) = (Reassembly::default(), Vec::new(), Vec::new());
        for datagram in datagrams {
            match Piece::parse(&datagram) {
                Ok(piece) => packets.extend(reassembly.add(&piece, |why| drops.push(why))),
                Err(why) => drops.push(why),
            }
            assert!(reassembly.bytes() <= Reassembly::BYTES_MAX);
        }
        (packets, drops)
    }

    fn packet(length: usize, first: u8) -> Vec<u8> {
        (0..length).map(|at| first.wrapping_add((at % 251) as u8)).collect()
    }

    fn cut(host: LinkId, vni: u32, packet: &[u8]) -> impl Iterator<Item = Bytes> {
        Cutter::default().cut(PacketLabel { host, vni, ..LABEL }, packet)
    }

    /// Enough packets of the usual size that their numbers repeat, and their datagrams.
    fn upload() -> (Vec<Vec<u8>>, Vec<Bytes>) {
        let (mut cutter, packets) =
            (Cutter::default(), Vec::from_iter((0..600).map(|n| packet(1466, (n % 251) as u8))));
        let datagrams = packets.iter().flat_map(|packet| cutter.cut(LABEL, packet)).collect();
        (packets, datagrams)
    }

    #[test]
    fn a_missing_piece_costs_its_packet_and_a_late_or_repeated_one_none() {
        let (packets, datagrams) = upload();
        for at in 0..12 {
            let (mut arriving, mut expected) = (datagrams.clone(), packets.clone());
            let piece = arriving.remove(at);
            let late = expected.remove(usize::from(Piece::parse(&piece).unwrap().number) - 1);
            assert!(receive(arriving.clone()) == (expected, vec![Dropped::Incomplete]), "without piece {at}");
            arriving.insert(200, piece);
            let (received, drops) = receive(arriving);
            assert!(
                received.len() == packets.len() && received[..200].contains(&late) && drops.is_empty(),
                "piece {at}"
            );
        }
        assert!(
            receive([datagrams[0].clone()].into_iter().chain(datagrams))
                == (packets, vec![Dropped::Repeated])
        );
    }

    #[test]
    fn pieces_fill_the_packets_of_quic() {
        let (full, mut filled) = (PIECE_BYTES_MAX + OVERHEAD_BYTES, 0);
        for bytes in upload().1.iter().map(|datagram| datagram.len() - HEADER_BYTES + OVERHEAD_BYTES) {
            if filled + bytes > full {
                assert!(std::mem::take(&mut filled) >= PIECE_BYTES_MAX);
            }
            filled += bytes;
        }
    }

    #[test]
    fn impossible_headers_are_rejected() {
        let with = |index: u8, count: u8, length| [&[0; 12][..], &[index, count], &vec![0; length]].concat();
        assert!(Piece::parse(&with(59, 60, 1100)).is_ok());
        for datagram in [
            vec![],
            vec![0; 13],
            with(0, 1, 0),
            with(0, 0, 1),
            with(1, 1, 1),
            with(0, 61, 1),
            with(0, 1, 1101),
        ] {
            assert_eq!(Piece::parse(&datagram), Err(Dropped::Malformed), "{datagram:?}");
        }
    }

    #[test]
    fn first_pieces_of_many_senders_take_bounded_memory() {
        let first = |sender| cut(LinkId(sender), 5, &packet(PACKET_BYTES_MAX, 0)).next().unwrap();
        assert_eq!(receive((0..100).map(first)), (vec![], vec![Dropped::Incomplete; 100 - INCOMPLETE_MAX]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

        #[test]
        fn packets_of_two_networks_arrive_whole(
            one in 1..=PACKET_BYTES_MAX,
            other in 1..3000_usize,
            vni in 1..1_u32 << 24,
        ) {
            let mut datagrams: Vec<_> = cut(LinkId(1), vni, &packet(one, 1)).collect();
            let piece = Piece::parse(&datagrams[0]).unwrap();
            prop_assert_eq!(piece.label, PacketLabel { host: LinkId(1), is_relayed: true, vni });
            let middle = datagrams.len() / 2;
            datagrams.splice(middle..middle, cut(LinkId(1), vni - 1, &packet(other, 2)));
            prop_assert_eq!(receive(datagrams), (vec![packet(other, 2), packet(one, 1)], vec![]));
        }

        #[test]
        fn any_datagrams_give_packets_of_a_possible_length(
            pieces in prop::collection::vec((0..3_u8, 0..2_u8, 0..5_u8, 0..5_u8, 0..1200_usize), 0..200),
        ) {
            let datagram = |(host, number, index, count, length)| {
                Bytes::from([&[host; 11][..], &[number, index, count], &vec![0; length]].concat())
            };
            let (packets, _) = receive(pieces.into_iter().map(datagram));
            prop_assert!(packets.iter().all(|packet| (1..=4 * PIECE_BYTES_MAX).contains(&packet.len())));
        }
    }
}
