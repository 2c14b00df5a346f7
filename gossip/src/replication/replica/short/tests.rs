use std::net::SocketAddr;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::records::stand_in::LinkId;

const MISMATCH: Result<RoundMessage, ExpandError> = Err(ExpandError::Mismatch(RoundMessage::Syn));

fn ordinary(name: &str) -> ChitchatId {
    ChitchatId::new(name, 7, SocketAddr::from(([192, 0, 2, 1], 7946)))
}

fn remote(name: &str) -> ChitchatId {
    ChitchatId::new(name, 7, LinkId(1).address())
}

fn entry(id: &ChitchatId, heartbeat: u64) -> DigestEntry<'_> {
    DigestEntry { id, heartbeat, gc: 0, version: 5, is_obsolete: false }
}

fn send(sent: &[DigestEntry<'_>], own: &mut [DigestEntry<'_>]) -> Result<RoundMessage, ExpandError> {
    expand(&encode(RoundMessage::Syn, sent), own)
}

#[test]
fn a_short_digest_takes_one_byte_for_each_host() {
    let ids = Vec::from_iter((0..1000).map(|number| ordinary(&format!("host-{number}"))));
    let entries = Vec::from_iter(ids.iter().map(|id| entry(id, 1 << 30)));
    assert_eq!(encode(RoundMessage::Syn, &entries).len(), 1009);
}

/// Agents of different releases must compute the same bytes.
#[test]
fn the_format_is_fixed() {
    let a = ordinary("a");
    let b = remote("b");
    assert_eq!(encode(RoundMessage::Syn, &[entry(&a, 0x0102)]), [0, 117, 208, 32, 96, 110, 222, 206, 85, 2]);
    assert_eq!(
        encode(RoundMessage::SynAck, &[entry(&a, 0x0102), entry(&b, 0x03_0405)]),
        [1, 234, 160, 5, 134, 182, 247, 136, 55, 2, 1, 5, 4]
    );
}

#[test]
fn any_other_host_or_version_is_a_mismatch() {
    let a = ordinary("a");
    let b = ordinary("b");
    let c = ordinary("c");
    let restarted = ChitchatId { generation_id: 8, ..b.clone() };
    let moved = ChitchatId { gossip_advertise_addr: SocketAddr::from(([192, 0, 2, 2], 7946)), ..b.clone() };

    for sent in [
        vec![entry(&a, 9)],
        vec![entry(&a, 9), entry(&b, 9), entry(&c, 9)],
        vec![entry(&a, 9), entry(&c, 9)],
        vec![entry(&a, 9), entry(&restarted, 9)],
        vec![entry(&a, 9), entry(&moved, 9)],
        vec![entry(&a, 9), DigestEntry { version: 6, ..entry(&b, 9) }],
    ] {
        assert_eq!(send(&sent, &mut [entry(&a, 9), entry(&b, 9)]), MISMATCH, "{sent:?}");
    }
}

#[test]
fn collected_tombstones_and_obsolete_generations_do_not_count() {
    let current = ordinary("a");
    let former = ChitchatId { generation_id: 6, ..remote("a") };
    let obsolete = DigestEntry { is_obsolete: true, ..entry(&former, 900) };

    let mut own = [obsolete, entry(&current, 9)];
    assert_eq!(send(&[DigestEntry { gc: 4, ..entry(&current, 12) }], &mut own), Ok(RoundMessage::Syn));
    assert_eq!(own, [obsolete, entry(&current, 12)]);
}

#[test]
fn the_heartbeat_of_a_busy_relay_is_guessed() {
    let relay = ordinary("relay");
    let home = remote("x");
    let mut own = [entry(&relay, 70_000), entry(&home, 9)];
    let sent = [entry(&relay, 72_000), entry(&home, 10)];
    assert_eq!(send(&sent, &mut own), Ok(RoundMessage::Syn));
    assert_eq!(own, sent);
}

#[test]
fn a_message_without_a_checksum_or_of_another_kind_is_malformed() {
    for bytes in [&[][..], &[0], &[0; 8], &[2; 9]] {
        assert_eq!(expand(bytes, &mut []), Err(ExpandError::Malformed), "{bytes:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    /// A heartbeat that is 200 behind looks like one that is 56 ahead. That guess would revive a dead host.
    #[test]
    fn a_heartbeat_is_either_right_or_a_mismatch(known in 0..100_000_u64, distance in -600..600_i64) {
        let id = ordinary("a");
        let sent = known.saturating_add_signed(distance);
        let mut own = [entry(&id, known)];

        let outcome = send(&[entry(&id, sent)], &mut own);
        if (-128..128).contains(&sent.checked_signed_diff(known).unwrap()) {
            prop_assert_eq!(outcome, Ok(RoundMessage::Syn));
            prop_assert_eq!(own[0].heartbeat, sent);
        } else {
            prop_assert_eq!(outcome, MISMATCH);
        }
    }

    #[test]
    fn arbitrary_bytes_are_refused(kind in 0..3_u8, rest in prop::collection::vec(any::<u8>(), 0..24)) {
        prop_assert!(!fuzzing::read_short_digest(&[&[kind], &rest[..]].concat()));
    }
}
