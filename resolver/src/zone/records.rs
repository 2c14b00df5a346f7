//! Address and TXT records, encoded once and copied into replies.

use crate::message::{QUESTION_NAME, RECORD_HEADER_BYTES, push_record, rtype};
use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

/// Maximum size of a record set that is shuffled. Larger sets are rotated by a random offset, because shuffling 1,022
/// records costs more than the rest of a reply.
const SHUFFLED_MAX: usize = 64;

/// The address records of one name and type. Members on suspect hosts come last in every reply.
#[derive(Debug, Default)]
pub(crate) struct RecordSet {
    /// Records of equal length, those on suspect hosts last.
    wire: Box<[u8]>,
    record_bytes: usize,
    /// Number of records that are not on suspect hosts.
    preferred: usize,
}

impl RecordSet {
    /// Encodes A records. `addresses` maps each address to whether its host is suspect.
    pub(crate) fn a(ttl_s: u32, addresses: &BTreeMap<Ipv4Addr, bool>) -> RecordSet {
        RecordSet::new(rtype::A, ttl_s, addresses.iter().map(|(a, suspect)| (a.octets(), *suspect)))
    }

    /// Encodes AAAA records. `addresses` maps each address to whether its host is suspect.
    pub(crate) fn aaaa(ttl_s: u32, addresses: &BTreeMap<Ipv6Addr, bool>) -> RecordSet {
        RecordSet::new(rtype::AAAA, ttl_s, addresses.iter().map(|(a, suspect)| (a.octets(), *suspect)))
    }

    fn new<const N: usize>(
        rtype: u16,
        ttl_s: u32,
        addresses: impl ExactSizeIterator<Item = ([u8; N], bool)> + Clone,
    ) -> RecordSet {
        let mut wire = Vec::with_capacity(addresses.len() * (RECORD_HEADER_BYTES + N));
        let preferred = addresses.clone().filter(|(_, suspect)| !suspect);
        let suspect = addresses.filter(|(_, suspect)| *suspect);
        for (address, _) in preferred.clone().chain(suspect) {
            push_record(&mut wire, QUESTION_NAME, rtype, ttl_s, &address);
        }
        let record_bytes = RECORD_HEADER_BYTES + N;
        RecordSet { wire: wire.into_boxed_slice(), record_bytes, preferred: preferred.count() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.wire.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.wire.len().checked_div(self.record_bytes).unwrap_or(0)
    }

    /// The data of each record: sorted, those on suspect hosts last.
    pub(crate) fn data(&self) -> impl Iterator<Item = &[u8]> {
        self.wire.chunks_exact(self.record_bytes.max(1)).map(|record| &record[RECORD_HEADER_BYTES..])
    }

    /// Appends as many records as fit into `room_bytes`, in random order. Returns how many were appended.
    pub(crate) fn append(&self, out: &mut Vec<u8>, room_bytes: usize, rng: &mut impl Rng) -> usize {
        let fitting = room_bytes.checked_div(self.record_bytes).unwrap_or(0).min(self.len());
        let (preferred, suspect) = self.wire.split_at(self.preferred * self.record_bytes);
        let from_preferred = fitting.min(self.preferred);
        self.append_part(preferred, from_preferred, out, rng);
        self.append_part(suspect, fitting - from_preferred, out, rng);
        fitting
    }

    /// Appends `count` random records of `part`, in random order.
    fn append_part(&self, part: &[u8], count: usize, out: &mut Vec<u8>, rng: &mut impl Rng) {
        let bytes = self.record_bytes;
        let records = part.len().checked_div(bytes).unwrap_or(0);
        if count == 0 {
            return;
        }
        let wanted = count * bytes;
        if records <= SHUFFLED_MAX {
            let start = out.len();
            out.extend_from_slice(part);
            shuffle(&mut out[start..], bytes, rng);
            out.truncate(start + wanted);
        } else {
            let (before, from) = part.split_at(rng.random_range(0..records) * bytes);
            let first = wanted.min(from.len());
            out.extend_from_slice(&from[..first]);
            out.extend_from_slice(&before[..wanted - first]);
        }
    }
}

/// The content of a TXT record: character strings (RFC 1035 §3.3.14) of at most 255 bytes; longer strings are
/// truncated. Copies share the bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxtRecord(Arc<[u8]>);

impl<T: AsRef<str>> FromIterator<T> for TxtRecord {
    fn from_iter<I: IntoIterator<Item = T>>(texts: I) -> TxtRecord {
        let mut data = Vec::new();
        for text in texts {
            let text = text.as_ref().as_bytes();
            let text = &text[..text.len().min(usize::from(u8::MAX))];
            data.push(text.len() as u8);
            data.extend_from_slice(text);
        }
        TxtRecord(data.into())
    }
}

impl TxtRecord {
    /// The character strings.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = self.data();
        std::iter::from_fn(move || {
            let (&length, data) = rest.split_first()?;
            let (text, after) = data.split_at_checked(length.into())?;
            rest = after;
            Some(text)
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The record's data in wire format.
    pub(crate) fn data(&self) -> &[u8] {
        &self.0
    }
}

/// Shuffles blocks of `bytes` bytes (Fisher-Yates).
fn shuffle(records: &mut [u8], bytes: usize, rng: &mut impl Rng) {
    for last in (1..records.len() / bytes).rev() {
        let chosen = rng.random_range(0..=last);
        if chosen != last {
            let (head, tail) = records.split_at_mut(last * bytes);
            head[chosen * bytes..(chosen + 1) * bytes].swap_with_slice(&mut tail[..bytes]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{SeedableRng, rngs::SmallRng};

    fn addresses(count: u8, suspect_from: u8) -> BTreeMap<Ipv4Addr, bool> {
        (0..count).map(|n| (Ipv4Addr::new(10, 240, 0, n), n >= suspect_from)).collect()
    }

    fn last_bytes(wire: &[u8]) -> Vec<u8> {
        wire.as_chunks::<16>().0.iter().map(|record| record[15]).collect()
    }

    #[test]
    fn an_address_record_is_encoded_as_in_rfc_1035() {
        let set = RecordSet::a(30, &addresses(1, 9));
        let expected = b"\xc0\x0c\0\x01\0\x01\0\0\0\x1e\0\x04\x0a\xf0\0\0";
        let mut out = Vec::new();
        assert_eq!(set.append(&mut out, 16, &mut SmallRng::seed_from_u64(1)), 1);
        assert_eq!(out, expected);
        assert_eq!(set.data().collect::<Vec<_>>(), [[10, 240, 0, 0]]);
    }

    #[test]
    fn long_texts_are_cut_to_255_bytes() {
        let (long, wide) = ("x".repeat(256), format!("{}é", "x".repeat(254)));
        let record: TxtRecord = ["", "a=b", &long[..255], &long, &wide].into_iter().collect();
        let texts: Vec<_> = record.iter().collect();
        assert_eq!(
            texts,
            [
                b"",
                b"a=b".as_slice(),
                &long.as_bytes()[..255],
                &long.as_bytes()[..255],
                &wide.as_bytes()[..255]
            ]
        );
        assert!(TxtRecord::default().is_empty() && !record.is_empty());
        assert_eq!([""; 0].into_iter().collect::<TxtRecord>(), TxtRecord::default());
    }

    #[test]
    fn records_on_suspect_hosts_come_last_and_are_dropped_first() {
        let rng = &mut SmallRng::seed_from_u64(2);
        for (count, suspect_from, room) in [(10, 7, 160), (10, 7, 159), (10, 7, 16 * 7), (200, 150, 3200)] {
            let set = RecordSet::a(30, &addresses(count, suspect_from));
            let mut out = Vec::new();
            let appended = set.append(&mut out, room, rng);
            assert_eq!(appended, (room / 16).min(usize::from(count)));
            let order = last_bytes(&out);
            let (preferred, suspect) = order.split_at(usize::from(suspect_from).min(appended));
            assert!(
                preferred.iter().all(|n| *n < suspect_from) && suspect.iter().all(|n| *n >= suspect_from)
            );
        }
    }

    #[test]
    fn every_address_is_equally_likely_at_every_position() {
        const ROUNDS: u32 = 20_000;
        let rng = &mut SmallRng::seed_from_u64(3);
        let set = RecordSet::a(30, &addresses(20, 20));
        let mut seen = [[0u32; 20]; 20];
        for _ in 0..ROUNDS {
            let mut out = Vec::new();
            set.append(&mut out, 320, rng);
            for (position, n) in last_bytes(&out).into_iter().enumerate() {
                seen[position][usize::from(n)] += 1;
            }
        }
        let expected = f64::from(ROUNDS) / 20.0;
        for (position, row) in seen.iter().enumerate() {
            let chi_square: f64 = row.iter().map(|n| (f64::from(*n) - expected).powi(2) / expected).sum();
            // 43.8 is the 0.1 % point of chi-square with 19 degrees of freedom.
            assert!(chi_square < 43.8, "position {position}: {chi_square} {row:?}");
        }
    }

    #[test]
    fn a_part_of_a_large_set_starts_at_a_random_record() {
        let rng = &mut SmallRng::seed_from_u64(4);
        let set = RecordSet::a(30, &addresses(200, 200));
        let mut first = [0u32; 200];
        for _ in 0..20_000 {
            let mut out = Vec::new();
            assert_eq!(set.append(&mut out, 16 * 23 + 5, rng), 23);
            let order = last_bytes(&out);
            assert!(order.windows(2).all(|w| w[1] == (w[0] + 1) % 200), "not consecutive: {order:?}");
            first[usize::from(order[0])] += 1;
        }
        assert!(first.iter().all(|n| (50..=160).contains(n)), "{first:?}");
    }
}
