//! Cuts packets into the datagrams of a link, and puts them together again. Pure.
//!
//! ```text
//! host (8 bytes) | VNI (3) | number (1) | index (1) | relayed (1 bit), count (7 bits) | piece of the packet
//! ```
//!
//! `host` is the receiver, until a relay replaces it by the sender and sets `relayed`. The sender numbers the packets of
//! each VNI.

use std::collections::VecDeque;

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::records::stand_in::LinkId;

const HEADER_BYTES: usize = 14;
/// With its header, a piece fits into QUIC's smallest packet, so no hop has to know the path's MTU.
const PIECE_BYTES_MAX: usize = 1100;
const PIECES_MAX: usize = 60;
/// Longest packet in bytes: a batch of 64 KiB, with its headers.
pub const PACKET_BYTES_MAX: usize = PIECES_MAX * PIECE_BYTES_MAX;
/// How many incomplete packets a link keeps: at most 2 MB.
const INCOMPLETE_MAX: usize = 32;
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

/// One datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece<'a> {
    /// The receiver, or the sender if `is_relayed`.
    pub host: LinkId,
    /// Whether a relay has passed it on.
    pub is_relayed: bool,
    /// The packet's network.
    pub vni: u32,
    /// The packet's number.
    pub number: u8,
    /// The position of this piece.
    pub index: u8,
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
            .then_some(Piece { host, is_relayed, vni, number, index, count, payload })
            .ok_or(Dropped::Malformed)
    }

    /// The datagram that a relay sends on.
    pub fn relayed_from(self, sender: LinkId) -> Bytes {
        Piece { host: sender, is_relayed: true, ..self }.encode(&mut BytesMut::new())
    }

    fn encode(&self, buffer: &mut BytesMut) -> Bytes {
        buffer.reserve(HEADER_BYTES + self.payload.len());
        buffer.put_u64(self.host.0);
        buffer.put_uint(self.vni.into(), 3);
        buffer.put_slice(&[self.number, self.index, self.count | if self.is_relayed { RELAYED } else { 0 }]);
        buffer.put_slice(self.payload);
        buffer.split().freeze()
    }
}

/// The datagrams of a packet of 1 to [`PACKET_BYTES_MAX`] bytes. They are equally long, so that one system call sends
/// several.
pub fn cut(host: LinkId, vni: u32, number: u8, packet: &[u8]) -> impl Iterator<Item = Bytes> {
    let pieces = packet.chunks(packet.len().div_ceil(packet.len().div_ceil(PIECE_BYTES_MAX)));
    let (count, mut buffer) =
        (pieces.len() as u8, BytesMut::with_capacity(packet.len() + pieces.len() * HEADER_BYTES));
    pieces.zip(0..).map(move |(payload, index)| {
        Piece { host, is_relayed: false, vni, number, index, count, payload }.encode(&mut buffer)
    })
}

/// The incomplete packets of one link, the oldest first. Pieces must arrive in order.
#[derive(Debug, Default)]
pub struct Reassembly(VecDeque<Incomplete>);

#[derive(Debug)]
struct Incomplete {
    /// The sender and the VNI.
    source: (LinkId, u32),
    number: u8,
    count: u8,
    /// The index of the next piece; `None` once one is missing.
    next: Option<u8>,
    bytes: Vec<u8>,
}

impl Reassembly {
    /// Adds a piece, and returns the packet that it completes. Calls `dropped` once for each packet that is lost.
    pub fn add(
        &mut self,
        sender: LinkId,
        piece: &Piece<'_>,
        mut dropped: impl FnMut(Dropped),
    ) -> Option<Vec<u8>> {
        let (source, Piece { number, count, index, .. }) = ((sender, piece.vni), *piece);
        let mut at = self.0.iter().position(|packet| packet.source == source);
        let is_other = |at: &usize| (self.0[*at].number, self.0[*at].count) != (number, count);
        let oldest = (at.is_none() && self.0.len() == INCOMPLETE_MAX).then_some(0);
        let stale = at.take_if(|at| is_other(at)).or(oldest);
        if stale.and_then(|at| self.0.remove(at)).is_some_and(|packet| packet.next.is_some()) {
            dropped(Dropped::Incomplete);
        }
        let at = at.unwrap_or_else(|| {
            let bytes = Vec::with_capacity(usize::from(count) * piece.payload.len());
            self.0.push_back(Incomplete { source, number, count, next: Some(0), bytes });
            self.0.len() - 1
        });
        let packet = &mut self.0[at];
        match packet.next? {
            next if index < next => dropped(Dropped::Repeated),
            next if index > next => {
                (packet.next, packet.bytes) = (None, Vec::new());
                dropped(Dropped::Incomplete);
            }
            next => {
                packet.bytes.reserve_exact(piece.payload.len());
                packet.bytes.extend_from_slice(piece.payload);
                packet.next = Some(next + 1);
            }
        }
        (packet.next == Some(count)).then(|| self.0.remove(at))?.map(|packet| packet.bytes)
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

    const SENDER: LinkId = LinkId(7);

    /// The packets and the drops that these datagrams cause.
    fn receive(datagrams: impl IntoIterator<Item = Bytes>) -> (Vec<Vec<u8>>, Vec<Dropped>) {
        let (mut reassembly, mut packets, mut drops) = (Reassembly::default(), Vec::new(), Vec::new());
        for datagram in datagrams {
            match Piece::parse(&datagram) {
                Ok(piece) => packets.extend(reassembly.add(piece.host, &piece, |why| drops.push(why))),
                Err(why) => drops.push(why),
            }
            assert!(reassembly.bytes() <= Reassembly::BYTES_MAX);
        }
        (packets, drops)
    }

    fn packet(length: usize, first: u8) -> Vec<u8> {
        (0..length).map(|at| first.wrapping_add((at % 251) as u8)).collect()
    }

    #[test]
    fn a_missing_piece_drops_one_packet_and_a_repeated_one_none() {
        let pieces = |number| cut(SENDER, 5, number, &packet(3000, number)).collect::<Vec<_>>();
        let (first, second) = (pieces(1), pieces(2));
        let received =
            |order: &[usize]| receive(order.iter().map(|at| first[*at].clone()).chain(second.clone()));
        for missing in [[1, 2], [0, 2], [0, 1]] {
            assert_eq!(received(&missing), (vec![packet(3000, 2)], vec![Dropped::Incomplete]), "{missing:?}");
        }
        assert_eq!(
            received(&[0, 1, 1, 2]),
            (vec![packet(3000, 1), packet(3000, 2)], vec![Dropped::Repeated])
        );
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
        let first = |sender| cut(LinkId(sender), 5, 0, &packet(PACKET_BYTES_MAX, 0)).next().unwrap();
        assert_eq!(receive((0..100).map(first)), (vec![], vec![Dropped::Incomplete; 100 - INCOMPLETE_MAX]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

        #[test]
        fn packets_of_two_networks_pass_a_relay_whole(
            one in 1..=PACKET_BYTES_MAX,
            other in 1..3000_usize,
            vni in 1..1_u32 << 24,
        ) {
            let relayed = |datagram: Bytes| Piece::parse(&datagram).unwrap().relayed_from(SENDER);
            let mut datagrams: Vec<_> = cut(LinkId(1), vni, 9, &packet(one, 1)).map(relayed).collect();
            let piece = Piece::parse(&datagrams[0]).unwrap();
            prop_assert_eq!((piece.host, piece.is_relayed, piece.vni), (SENDER, true, vni));
            let middle = datagrams.len() / 2;
            datagrams.splice(middle..middle, cut(LinkId(1), vni - 1, 9, &packet(other, 2)).map(relayed));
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
