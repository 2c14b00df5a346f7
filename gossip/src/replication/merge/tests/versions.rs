//! Tests of the versions of single records.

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
async fn a_members_version_is_trusted_only_on_its_own_host() {
    let Record::Member(network, id, record) = member(1) else { unreachable!() };
    let renumbered = Record::Member(network, id.clone(), MemberRecord { ordinal: Some(9), ..record });
    let mut region = Region::of(&[]);
    let mut ordinal = |name: &str, version, records: &[Record]| {
        let view = region.read_state(seen(name, 1, version, records));
        view.hosts[&name.parse::<HostId>().unwrap()].records.members[&(network, id.clone())].ordinal
    };
    for (name, is_own) in [("a", true), ("b", false)] {
        // A record's version is its position in the list.
        assert_eq!(ordinal(name, 2, &[host(name), member(1)]), Some(1));
        let with_old_version = ordinal(name, 3, &[host(name), renumbered.clone()]);
        assert_eq!(with_old_version, Some(if is_own { 1 } else { 9 }));
        assert_eq!(ordinal(name, 4, &[host(name), member(2), member(3), renumbered.clone()]), Some(9));
    }
}
