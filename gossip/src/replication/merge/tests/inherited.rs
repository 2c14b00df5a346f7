//! Records from a disk, beside the members that the previous agent had in DNS.

use super::*;
use crate::config::InheritedMember;
use crate::records::record::{MemberRecord, MemberState};

fn record_of(number: u32) -> MemberRecord {
    let Record::Member(_, _, record) = member(number) else { unreachable!() };
    record
}

fn member_with(number: u32, record: MemberRecord) -> Record {
    let Record::Member(network, id, _) = member(number) else { unreachable!() };
    Record::Member(network, id, record)
}

/// Host a starts with these records of b on its disk, and inherits member 1 of b.
fn region_with_stored(records: &[Record]) -> Region {
    let stored = Region::of(&[]).read_state(seen("b", 5, 3, records));
    let Record::Member(network, id, record) = member(1) else { unreachable!() };
    let inherited = InheritedMember { host: b(), network, member: id, address: record.address };

    Region::configured(&Config {
        known_hosts: known(&stored),
        inherited_members: vec![inherited],
        ..config("a")
    })
}

fn b() -> HostId {
    "b".parse().unwrap()
}

fn is_stale_after_snapshot(records: &[Record], gossiping: &BTreeSet<String>) -> bool {
    let mut region = region_with_stored(records);
    region.builder.set_complete();
    region.builder.doubt_outdated_hosts(gossiping);
    region.after(INTERVAL).stale
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_confirms_a_silent_host_only_if_its_inherited_members_keep_their_names() {
    assert!(!is_stale_after_snapshot(&[host("b"), member(1), member(2)], &BTreeSet::new()));

    let Record::Host(undrained) = host("b") else { unreachable!() };
    let outdated = [
        [host("b"), member(2)],
        [host("b"), member_with(1, MemberRecord { state: MemberState::Joining, ..record_of(1) })],
        [host("b"), member_with(1, record_of(2))],
        [host("b"), member_with(2, record_of(1))],
        [Record::Host(HostRecord { draining: true, ..undrained }), member(1)],
    ];
    for records in outdated {
        assert!(is_stale_after_snapshot(&records, &BTreeSet::new()), "{records:?}");
        assert!(!is_stale_after_snapshot(&records, &BTreeSet::from([b().node_id()])), "{records:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_former_holder_of_an_inherited_address_is_left_out_until_its_host_confirms_it() {
    let records = [host("b"), member_with(2, record_of(1)), member(3)];
    let mut region = region_with_stored(&records);
    let view = region.after(INTERVAL);
    assert_eq!(region.members("b"), 1);

    // The next agent finds only this view, and no saved names.
    let next_region = Region::of(&known(&view));
    for mut region in [region, next_region] {
        region.read_state(seen("b", 5, 3, &records));
        assert_eq!(region.members("b"), 2);
    }
}
