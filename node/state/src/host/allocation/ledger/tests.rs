use std::time::Duration;

use gossip::record::{NetworkRecord, NetworkSettings, Toggle};
use proptest::prelude::*;

use super::*;
use crate::host::allocation::fixtures::*;
use crate::host::allocation::vni_candidate;
use tokio::time::Instant;

fn key(name: &str, id: u64) -> MemberKey {
    MemberKey { host: host(name), network: pn(), member: member(id) }
}

#[test]
fn the_claim_with_the_lowest_counter_host_and_member_wins() {
    use MemberState::*;
    let cases = [
        ("counter", ("b", 1, record(4, 1, Some(1), Ready)), ("a", 2, record(5, 1, Some(1), Ready))),
        ("host", ("a", 2, record(5, 1, Some(1), Ready)), ("b", 1, record(5, 1, Some(1), Joining))),
        ("member", ("a", 1, record(5, 1, Some(1), Joining)), ("a", 2, record(5, 1, Some(1), Ready))),
    ];
    for (what, winner, loser) in cases {
        for order in [[&winner, &loser], [&loser, &winner]] {
            let mut region = TestRegion::default();
            for (name, id, record) in order {
                region.put(name, *id, record.clone());
            }
            let ledger = Ledger::from_view(&region.view);
            let holder = ledger.claims(pn()).address_holder(winner.2.address).unwrap();
            assert_eq!((&holder.host, &holder.member), (&host(winner.0), &member(winner.1)), "{what}");
            assert!(ledger.has_lost_address(&key(loser.0, loser.1), &loser.2), "{what}");
            assert!(ledger.has_lost_ordinal(&key(loser.0, loser.1), &loser.2), "{what}");
            assert!(!ledger.has_lost_address(&key(winner.0, winner.1), &winner.2), "{what}");
        }
    }
}

#[test]
fn a_released_address_cools_down_and_a_released_ordinal_is_free() {
    let mut region = TestRegion::default();
    region.put("a", 1, record(4, 1, Some(1), MemberState::Released));
    let ledger = Ledger::from_view(&region.view);
    let claims = ledger.claims(pn());
    assert!(claims.address_holder(address(1)).is_none());
    assert_eq!(claims.address_claims(address(1))[0].state, ClaimState::Released);
    let (app, web) = (AP.parse().unwrap(), "web".parse().unwrap());
    assert!(claims.ordinal_claims(app, &web, 1).is_empty(), "the ordinal is free");
    assert_eq!(ledger.next_counter(), 5, "a released claim still counts");
}

#[tokio::test(start_paused = true)]
async fn claims_of_an_expired_host_are_retained_and_reused_after_released_addresses() {
    let start = Instant::now();
    let mut region = TestRegion::of(&["a", "b"]);
    region.put("a", 1, record(1, 1, None, MemberState::Ready));
    region.put("a", 2, record(2, 2, None, MemberState::Released));
    region.put("b", 3, record(9, 3, None, MemberState::Released));
    region.put("b", 4, record(8, 4, None, MemberState::Released));
    region.set_liveness("a", Liveness::Expired, start);
    let ledger = Ledger::from_view(&region.view);
    let claims = ledger.claims(pn());
    assert!(claims.address_holder(address(1)).is_none());
    assert!(claims.address_claims(address(2)).is_empty(), "the cool-down ends when the host expires");
    let spent: Vec<Ipv4Addr> = claims.reusable(crate::host::allocation::DEFAULT_SUBNET);
    assert_eq!(spent, [address(4), address(3), address(1)]);
    assert_eq!(
        claims.count_addresses(),
        AddressCounts { released: 2, retained: 1, ..AddressCounts::default() }
    );
}

#[test]
fn the_record_with_the_lowest_counter_wins_for_a_network() {
    let mut region = TestRegion::of(&["a", "b", "c"]);
    region.put_network("b", PN, network_record(3, 30));
    region.put_network("a", PN, network_record(4, 40));
    region.put_network("c", PN2, network_record(9, 30));
    let ledger = Ledger::from_view(&region.view);
    assert_eq!(ledger.networks.get(pn()).unwrap().vni, 30);
    let other: NetworkId = PN2.parse().unwrap();
    let moved = ledger.networks.get(other).unwrap();
    assert_eq!(
        (moved.vni, moved.counter),
        (vni_candidate(other, 0), 9),
        "the newer network takes another VNI"
    );
    assert_eq!(ledger.networks.vni_holder(moved.vni), Some(other));
    // The VNI does not change again once the network's host publishes it.
    region.put_network("c", PN2, moved.clone());
    assert_eq!(Ledger::from_view(&region.view).networks.get(other), Some(moved));
}

#[test]
fn an_expired_hosts_record_counts_only_without_another() {
    let mut region = TestRegion::of(&["a", "b"]);
    region.put_network("a", PN, network_record(1, 10));
    region.put_network("b", PN, network_record(2, 20));
    region.host("a").liveness = Liveness::Expired;
    assert_eq!(Ledger::from_view(&region.view).networks.get(pn()).unwrap().vni, 20);
    region.remove_network("b", PN);
    assert_eq!(Ledger::from_view(&region.view).networks.get(pn()).unwrap().vni, 10);
}

#[test]
fn the_latest_forwarding_setting_of_any_host_applies() {
    let mut region = TestRegion::of(&["a", "b", "c"]);
    let setting = |counter, off| NetworkSettings {
        forwarding: Some(Toggle { counter, disabled: off }),
        ..NetworkSettings::default()
    };
    region.put_network("a", PN, network_record(1, 10));
    region.put_network("b", PN, NetworkRecord { settings: setting(7, true), ..network_record(2, 20) });
    let mut ledger = Ledger::from_view(&region.view);
    assert_eq!(
        ledger.networks.get(pn()),
        Some(NetworkRecord { settings: setting(7, true), ..network_record(1, 10) }),
        "the setting and the winning record come from different hosts"
    );
    assert_eq!(ledger.next_counter(), 8, "the next setting is newer");
    let mut follow = |region: &TestRegion, before: &View| {
        let touched = ledger.apply(&ViewChanges::between(before, &region.view)).networks;
        (touched.get(&pn()).is_some(), ledger.networks.get(pn()).unwrap().forwards())
    };
    let before = region.view.clone();
    region.put_network("c", PN, NetworkRecord { settings: setting(8, false), ..network_record(9, 10) });
    assert_eq!(follow(&region, &before), (true, true));
    let before = region.view.clone();
    region.host("c").liveness = Liveness::Expired;
    assert!(follow(&region, &before).1, "the setting of an expired host still applies");
    let before = region.view.clone();
    region.put_network("a", PN, NetworkRecord { settings: setting(8, true), ..network_record(1, 10) });
    assert_eq!(follow(&region, &before), (true, false), "\"disabled\" wins if the counters are equal");
}

#[test]
fn a_network_gets_its_name_and_ipv6_from_any_host() {
    let mut region = TestRegion::of(&["a", "b"]);
    region.put_network("a", PN, network_record(1, 10));
    let shop = Some("shop".parse().unwrap());
    region.put_network("b", PN, NetworkRecord { name: shop.clone(), ipv6: true, ..network_record(2, 20) });
    let mut ledger = Ledger::from_view(&region.view);
    let expected = NetworkRecord { name: shop, ipv6: true, ..network_record(1, 10) };
    assert_eq!(ledger.networks.get(pn()), Some(expected));
    assert_eq!(ledger.networks.written(pn()).to_string(), "shop");
    let before = region.view.clone();
    region.remove_network("b", PN);
    ledger.apply(&ViewChanges::between(&before, &region.view));
    assert_eq!(ledger.networks.get(pn()), Some(network_record(1, 10)));
    assert_eq!(ledger.networks.written(pn()).to_string(), PN);
}

#[test]
fn the_ledger_has_claims_of_tracked_networks_only() {
    let mut region = TestRegion::of(&["a"]);
    let mut ledger = Ledger::default();
    let before = region.view.clone();
    region.put("a", 1, record(1, 1, None, MemberState::Ready));
    let touched = ledger.apply(&ViewChanges::between(&before, &region.view)).networks;
    assert!(touched.get(&pn()).is_some(), "changes to untracked networks are reported too");
    assert!(ledger.claims(pn()).address_holder(address(1)).is_none());
    assert!(ledger.track(pn(), &region.view).address_holder(address(1)).is_some());
    ledger.untrack_others(&BTreeSet::new());
    assert!(ledger.claims(pn()).address_holder(address(1)).is_none());
    assert_eq!(ledger.counter_max, 1);
}

proptest! {
    #[test]
    fn applying_changes_gives_the_same_ledger_as_starting_from_the_last_view(edits in prop::collection::vec(edit(), 1..40), pause in 0usize..4) {
        let start = Instant::now();
        let mut region = TestRegion::default();
        let mut applied = region.view.clone();
        let mut ledger = Ledger { tracked: Tracked::All, ..Ledger::default() };
        let count = edits.len();
        for (i, edit) in edits.into_iter().enumerate() {
            apply(&mut region, edit, start + Duration::from_secs(i as u64));
            if i % (pause + 1) == 0 || i + 1 == count {
                ledger.apply(&ViewChanges::between(&applied, &region.view));
                applied = region.view.clone();
            }
        }
        let mut rebuilt = Ledger::from_view(&region.view);
        prop_assert!(ledger.counter_max >= rebuilt.counter_max, "a counter is never used twice");
        rebuilt.counter_max = ledger.counter_max;
        for ledger in [&mut ledger, &mut rebuilt] {
            ledger.claims.retain(|_, claims| *claims != Claims::default());
        }
        prop_assert_eq!(ledger, rebuilt);
    }

    /// Invariant 4: one member holds each claimed address, and all other claimants have lost it.
    #[test]
    fn every_claimed_address_has_one_holder(edits in prop::collection::vec(edit(), 1..40)) {
        let start = Instant::now();
        let mut region = TestRegion::default();
        edits.into_iter().for_each(|edit| apply(&mut region, edit, start));
        let ledger = Ledger::from_view(&region.view);
        let mut held = 0;
        for (name, h) in region.view.hosts.iter().filter(|(_, h)| h.liveness != Liveness::Expired) {
            for ((pn, id), record) in h.records.members.iter().filter(|(_, r)| r.state != MemberState::Released) {
                let key = MemberKey::new(name, *pn, id);
                let holder = ledger.claims(*pn).address_holder(record.address).unwrap();
                let holds = (&holder.host, &holder.member) == (name, id);
                prop_assert_eq!(!holds, ledger.has_lost_address(&key, record));
                held += usize::from(holds);
            }
        }
        let vnis: BTreeSet<u32> = ledger.networks.iter().map(|(_, record)| record.vni).collect();
        prop_assert_eq!(vnis.len(), ledger.networks.len(), "one network for each VNI");
        prop_assert_eq!(held, ledger.claims(pn()).count_addresses().held);
    }
}
