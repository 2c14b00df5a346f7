//! Members of a dead host that are started again elsewhere, with the same address and ordinal.

use super::*;

fn by_name(last: u16, ordinal: u32) -> Requirements {
    let number = requirements().ordinal.map(|number| OrdinalRequirement { chosen: Some(ordinal), ..number });
    Requirements { address: AddressRequirement::Chosen(address(last)), ordinal: number, ..requirements() }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_keeps_its_address_when_the_dead_host_returns() {
    let mut region = TestRegion::of(&["a", "b", "c", "d"]);
    region.put_network("a", PN, network_record(1, 42));
    region.put("d", 1, record(100, 5, Some(1), MemberState::Ready));
    let mut world = World::settled(&["a", "b", "c", "d"], &region);
    let held = |error: Result<_, AllocationError>| {
        matches!(error, Err(AllocationError::AddressHeld { .. } | AllocationError::OrdinalHeld { .. }))
    };
    assert!(held(world.allocate("a", &by_name(5, 1)).0), "the holder's host is live");
    let mut last = host("d");
    for next in ["a", "b"] {
        region.set_liveness(last.as_str(), Liveness::Dead, world.now);
        world.update_all(&region);
        world.advance(STABILIZATION_PERIOD);
        let (_, allocation) = world.attach(next, &by_name(5, 1), &mut region).unwrap();
        assert_eq!((allocation.address, allocation.ordinal), (Some(address(5)), Some(1)));
        last = host(next);
        world.update_all(&region);
        assert!(held(world.allocate("c", &by_name(5, 1)).0), "{next} now holds the address");
    }
    let lowest = world.allocate("c", &requirements()).0.unwrap();
    assert_eq!(lowest.ordinal, Some(2));
    // The hosts return one after another.
    for back in ["d", "a"] {
        region.set_liveness(back, Liveness::Alive, world.now);
        let ledger = Ledger::from_view(&region.view);
        let claims = ledger.claims(pn());
        assert_eq!(claims.address_holder(address(5)).unwrap().host, last);
        assert_eq!(
            claims.ordinal_holder(AP.parse().unwrap(), &"web".parse().unwrap(), 1).unwrap().host,
            last
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_address_is_not_taken_from_a_host_that_only_some_hosts_believe_dead() {
    let names = ["a", "b", "c"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let address = address_coordinated_by(&names, "b");
    let last = (address.to_bits() - DEFAULT_SUBNET.network().to_bits()) as u16;
    region.put("c", 1, record(100, last, None, MemberState::Ready));
    let mut world = World::settled(&names, &region);
    let chosen = Requirements { ordinal: None, ..by_name(last, 1) };
    let mut without = region.clone();
    without.set_liveness("c", Liveness::Dead, world.now);
    world.update("b", &without);
    world.advance(STABILIZATION_PERIOD);
    let (error, took) = world.allocate("a", &chosen);
    assert!(error.is_err(), "{error:?}");
    assert!(took <= STABILIZATION_PERIOD + Duration::from_millis(1500), "{took:?}");
    without.set_liveness("a", Liveness::Dead, world.now);
    without.view.isolated = true;
    world.update("b", &without);
    world.advance(STABILIZATION_PERIOD);
    let error = world.allocate("b", &chosen).0.unwrap_err();
    assert!(matches!(error, AllocationError::AddressHeld { .. }), "{error}");
}

/// As after `warren hosts rm c && warren attach --address ...` on host a.
#[tokio::test(start_paused = true)]
async fn an_address_of_a_removed_host_is_granted_once_its_coordinator_knows() {
    let names = ["a", "b", "c"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let address = address_coordinated_by(&names, "b");
    let last = (address.to_bits() - DEFAULT_SUBNET.network().to_bits()) as u16;
    region.put("c", 1, record(100, last, None, MemberState::Ready));
    let mut world = World::settled(&names, &region);
    let chosen = Requirements { ordinal: None, ..by_name(last, 1) };

    let records = region.host("c").records.clone();
    region.view.removed_hosts.insert(host("c"), records);
    region.remove("c", 1);
    region.set_liveness("c", Liveness::Expired, world.now);
    world.update("a", &region);

    let (refused, took) = world.allocate("a", &chosen);
    assert!(matches!(refused, Err(AllocationError::AddressHeld { .. })), "b still hears c: {refused:?}");
    assert!(took <= STABILIZATION_PERIOD + Duration::from_millis(1500), "{took:?}");

    let (allocation, _) = world.allocate_with("a", &chosen, |world, round| {
        if round == 3 {
            world.update("b", &region);
        }
    });
    assert_eq!(allocation.unwrap().address, Some(address));
}

/// Host c has booted from an old disk, and dies while the member that it has lost is still retained.
#[tokio::test(start_paused = true)]
async fn a_vanished_member_can_be_replaced_once_its_host_is_dead() {
    let names = ["a", "b", "c"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let vanished = gossip::view::VanishedMember {
        record: record(100, 5, Some(1), MemberState::Ready),
        since: Instant::now(),
    };
    region.view.vanished_members.insert((host("c"), pn(), member(1)), vanished);
    let mut world = World::settled(&names, &region);
    assert!(world.allocate("a", &by_name(5, 1)).0.is_err(), "its container may still run");

    region.set_liveness("c", Liveness::Dead, world.now);
    world.update_all(&region);
    world.advance(STABILIZATION_PERIOD);
    let allocation = world.allocate("a", &by_name(5, 1)).0.unwrap();
    assert_eq!(allocation.address, Some(address(5)));
    assert_eq!(allocation.ordinal, Some(1));
}
