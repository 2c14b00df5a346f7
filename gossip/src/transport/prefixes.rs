//! Header compression, which lets a packet of the full size cross a line with an MTU of 1,492 bytes in one piece. In two, it
//! would be lost twice as often. Pure.
//!
//! The long packets of one flow have the same label and the same first bytes. The receiver offers a number for this prefix,
//! and the sender then puts the number in its place. An agent of 0.3.0 makes no offers, and ignores them.
//!
//! ```text
//! number (2 bytes) | rest of the packet
//! ```
//!
//! Such a datagram is longer than any piece.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::datagram::{DATAGRAM_BYTES_MAX, PacketLabel};

/// The length of a packet's headers, up to WireGuard's.
const PREFIX_BYTES: usize = 44;
/// The lengths of the packets that are compressed.
const PACKET_BYTES: std::ops::Range<usize> = DATAGRAM_BYTES_MAX + PREFIX_BYTES..1500;
/// How many offers a sender uses. The receiver keeps twice as many, and pauses between them. So a number stays valid for
/// six seconds after the offer that ends its use.
const USED_MAX: usize = 64;
const OFFER_PAUSE: Duration = Duration::from_millis(100);

/// A number for a prefix.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PrefixOffer {
    number: u16,
    label: PacketLabel,
    prefix: Vec<u8>,
}

/// The offers for one direction of a link, the newest first. Both of its ends have a copy.
#[derive(Debug, Default)]
pub(crate) struct Prefixes {
    offers: VecDeque<PrefixOffer>,
    offered_at: Option<Instant>,
}

impl Prefixes {
    /// The offer that the receiver of a packet should make now, if any.
    pub(crate) fn offer(&mut self, label: PacketLabel, packet: &[u8], now: Instant) -> Option<PrefixOffer> {
        let is_due =
            PACKET_BYTES.contains(&packet.len()) && self.offered_at.is_none_or(|at| at + OFFER_PAUSE <= now);
        (is_due && self.number(label, packet).is_none()).then(|| {
            self.offered_at = Some(now);
            let number = self.offers.front().map_or(0, |last| last.number.wrapping_add(1));
            PrefixOffer { number, label, prefix: packet[..PREFIX_BYTES].to_vec() }
        })
    }

    /// Adds an offer that was sent or has arrived.
    pub(crate) fn add(&mut self, offer: PrefixOffer) {
        self.offers.truncate(2 * USED_MAX - 1);
        self.offers.push_front(offer);
    }

    /// A packet as one datagram of at most `bytes_max`, if that is possible.
    pub(crate) fn compress(&self, label: PacketLabel, packet: &[u8], bytes_max: usize) -> Option<Bytes> {
        let fits = PACKET_BYTES.contains(&packet.len()) && packet.len() - PREFIX_BYTES + 2 <= bytes_max;
        let number = fits.then(|| self.number(label, packet))??;
        Some([&number.to_be_bytes(), &packet[PREFIX_BYTES..]].concat().into())
    }

    /// The packet in a datagram; `None` for a piece, and for an unknown number.
    pub(crate) fn expand(&self, datagram: &[u8]) -> Option<(PacketLabel, Vec<u8>)> {
        let (number, rest) = datagram.split_first_chunk().filter(|_| datagram.len() > DATAGRAM_BYTES_MAX)?;
        let offer = self.offers.iter().find(|offer| offer.number.to_be_bytes() == *number)?;
        Some((offer.label, [&offer.prefix, rest].concat()))
    }

    fn number(&self, label: PacketLabel, packet: &[u8]) -> Option<u16> {
        let mut used = self.offers.iter().take(USED_MAX);
        used.find(|offer| offer.label == label && offer.prefix == packet[..PREFIX_BYTES])
            .map(|offer| offer.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::stand_in::LinkId;

    const LABEL: PacketLabel = PacketLabel { host: LinkId(7), is_relayed: false, vni: 5 };

    #[test]
    fn packets_arrive_whole_although_offers_are_late_and_flows_are_many() {
        let (mut sender, mut receiver, start) = (Prefixes::default(), Prefixes::default(), Instant::now());
        // Offers take three seconds.
        let (mut under_way, mut compressed) = (VecDeque::from(vec![None; 3000]), 0);
        for ms in 0..60_000_u32 {
            let (label, packet) = (PacketLabel { vni: ms % 2, ..LABEL }, vec![(ms % 101) as u8; 1466]);
            let offer = match sender.compress(label, &packet, 1426) {
                Some(datagram) => {
                    assert!(receiver.expand(&datagram) == Some((label, packet)), "after {ms} ms");
                    compressed += 1;
                    None
                }
                None => receiver.offer(label, &packet, start + Duration::from_millis(ms.into())),
            };
            under_way.push_back(offer.inspect(|offer| receiver.add(offer.clone())));
            under_way.pop_front().flatten().into_iter().for_each(|offer| sender.add(offer));
        }
        assert!(compressed > 15_000 && sender.offers.len() == 2 * USED_MAX, "{compressed}");
    }

    #[test]
    fn a_compressed_packet_fits_and_is_never_taken_for_a_piece() {
        let mut prefixes = Prefixes::default();
        let offer = prefixes.offer(LABEL, &[0; 1466], Instant::now()).unwrap();
        prefixes.add(offer);
        let lengths = Vec::from_iter(
            (0..2000).filter_map(|bytes| Some(prefixes.compress(LABEL, &vec![0; bytes], 1426)?.len())),
        );
        assert!(lengths[0] > DATAGRAM_BYTES_MAX && lengths.last() == Some(&1426));
        assert_eq!(prefixes.expand(&[0; DATAGRAM_BYTES_MAX]).or(prefixes.expand(&[1; 1400])), None);
    }
}
