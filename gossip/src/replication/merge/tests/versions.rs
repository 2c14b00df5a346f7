//! Tests of the versions of single records.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::records::record::MemberRecord;

#[tokio::test(start_paused = true)]
async fn s44_a_relay_cannot_hide_a_change_by_lowering_the_version_of_its_record() {
    let mut region = Region::of(&[]);
    region.read_state(seen("b", 5, 10, &[host("b")]));
    let Record::Host(record) = host("b") else { unreachable!() };
    // The changed record has version 1 again.
    let view = region.read_state(seen("b", 5, 12, &[Record::Host(HostRecord { draining: true, ..record })]));
    assert!(view.hosts[&"b".parse::<HostId>().unwrap()].records.host.draining);
}

#[tokio::test(start_paused = true)]
async fn a_members_version_is_not_trusted() {
    let Record::Member(network, id, record) = member(1) else { unreachable!() };
    let renumbered = Record::Member(network, id.clone(), MemberRecord { ordinal: Some(9), ..record });
    let mut region = Region::of(&[]);
    let mut ordinal = |name: &str, version, records: &[Record]| {
        let view = region.read_state(seen(name, 1, version, records));
        view.hosts[&name.parse::<HostId>().unwrap()].records.members[&(network, id.clone())].ordinal
    };
    for name in ["a", "b"] {
        // A record's version is its position in the list.
        assert_eq!(ordinal(name, 2, &[host(name), member(1)]), Some(1));
        let with_old_version = ordinal(name, 3, &[host(name), renumbered.clone()]);
        assert_eq!(with_old_version, Some(9));
        assert_eq!(ordinal(name, 4, &[host(name), member(2), member(3), renumbered.clone()]), Some(9));
    }
}

#[tokio::test(start_paused = true)]
async fn records_do_not_depend_on_the_earlier_ones_that_they_are_compared_with() {
    let parser = Region::of(&[]).builder.parser;
    let mut rng = StdRng::seed_from_u64(1);
    let mut earlier = None;
    for round in 0..300 {
        let texts = random_texts(&mut rng);
        let texts = texts.iter().map(|(key, value)| (key.as_str(), value.as_str()));

        let alone = parser.parse("b", texts.clone(), None, None).unwrap();
        let compared = parser.parse("b", texts, None, earlier.as_ref()).unwrap();
        assert_eq!(compared.records, alone.records, "round {round}");
        assert_eq!(compared.is_clean, alone.is_clean, "round {round}");
        earlier = Some(compared);
    }
}

/// Members come and go, change, appear twice, or are malformed.
fn random_texts(rng: &mut StdRng) -> Vec<(String, String)> {
    let mut records = vec![host("b")];
    for _ in 0..rng.random_range(0..8) {
        let Record::Member(network, id, record) = member(rng.random_range(1..6)) else { unreachable!() };
        let ordinal = Some(rng.random_range(1..3));
        records.push(Record::Member(network, id, MemberRecord { ordinal, ..record }));
    }

    let mut texts = key_values(&records);
    for (_, value) in texts.iter_mut().skip(1) {
        if rng.random_bool(0.05) {
            value.clear();
        }
    }
    texts
}
