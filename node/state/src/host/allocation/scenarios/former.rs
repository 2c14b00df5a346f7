//! Containers that ask for the address that they had last.

use super::*;

const NAMES: [&str; 3] = ["a", "b", "c"];

#[tokio::test(start_paused = true)]
async fn a_former_address_is_granted_only_if_free_or_cooling_down_after_the_same_container() {
    use MemberState::{Ready, Released};
    let former = address_coordinated_by(&NAMES, "b");
    let last = (former.to_bits() - DEFAULT_SUBNET.network().to_bits()) as u16;
    // The container's own release has the counter 100.
    for (own, other, other_host, expected) in [
        (false, None, Liveness::Alive, true),
        (true, None, Liveness::Alive, true),
        (true, Some((99, Released)), Liveness::Alive, true),
        (true, Some((101, Released)), Liveness::Alive, false),
        (false, Some((99, Released)), Liveness::Alive, false),
        (true, Some((101, Ready)), Liveness::Alive, false),
        (false, Some((101, Ready)), Liveness::Dead, false),
    ] {
        let mut region = TestRegion::of(&NAMES);
        region.put_network("a", PN, network_record(1, 42));
        if own {
            region.put("a", 1, record(100, last, None, Released));
        }
        if let Some((counter, state)) = other {
            region.put("c", 2, record(counter, last, None, state));
        }
        region.set_liveness("c", other_host, Instant::now());
        let address = AddressRequirement::Former(former, own.then(|| member(1)));
        let needed = Requirements { address, ..requirements() };
        let granted = World::settled(&NAMES, &region).allocate("a", &needed).0.unwrap().address.unwrap();
        assert_eq!(granted == former, expected, "own release: {own}, other: {other:?} on {other_host:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_coordinator_costs_the_former_address_but_not_the_attach() {
    let mut region = TestRegion::of(&NAMES);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&NAMES, &region);
    world.silent = BTreeSet::from([host("b")]);
    let former = address_coordinated_by(&NAMES, "b");
    let needed =
        Requirements { address: AddressRequirement::Former(former, None), ordinal: None, ..requirements() };
    let (allocation, took) = world.allocate("a", &needed);
    assert_ne!(allocation.unwrap().address.unwrap(), former);
    assert_eq!(took, Duration::from_millis(1500));
}
