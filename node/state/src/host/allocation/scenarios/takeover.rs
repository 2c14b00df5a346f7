//! A coordinator crashes, and is declared dead while an attach is waiting for it.

use super::*;
use crate::host::allocation::allocator::Allocation;

const NAMES: [&str; 3] = ["a", "b", "c"];

fn passes_from_b_to(successor: &str, address: Ipv4Addr) -> bool {
    let resource = Resource::Address(pn(), address);
    coordinator_of(&NAMES, &resource) == host("b")
        && coordinator_of(&["a", "c"], &resource) == host(successor)
}

/// Allocates an address on host a. Host b coordinates it, and is declared dead after this many timeouts.
fn allocate(
    successor: &str,
    timeouts: u32,
    ordinal: Option<OrdinalRequirement>,
) -> (Result<Allocation, AllocationError>, Duration) {
    let mut region = TestRegion::of(&NAMES);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&NAMES, &region);
    world.silent.insert(host("b"));
    let address = DEFAULT_SUBNET.hosts().find(|address| passes_from_b_to(successor, *address)).unwrap();
    let address = AddressRequirement::Chosen(address);
    world.allocate_with("a", &Requirements { address, ordinal, ..requirements() }, |world, round| {
        if round == timeouts {
            region.set_liveness("b", Liveness::Dead, world.now);
            world.update_all(&region);
        }
    })
}

#[tokio::test(start_paused = true)]
async fn the_attach_succeeds_as_soon_as_the_next_coordinator_takes_over() {
    // The grant of an ordinal expires during the wait, so the ordinal is requested again.
    let chosen = requirements().ordinal.map(|ordinal| OrdinalRequirement { chosen: Some(1), ..ordinal });
    for (successor, ordinal) in [("a", None), ("c", None), ("a", chosen.clone()), ("c", chosen)] {
        for timeouts in 0..ROUNDS_MAX {
            let (allocation, took) = allocate(successor, timeouts, ordinal.clone());
            assert!(allocation.is_ok(), "{successor} after {timeouts} timeouts: {allocation:?}");
            let takeover = Attempt::RESPONSE_TIMEOUT * timeouts + STABILIZATION_PERIOD;
            assert!((takeover..takeover + Duration::from_millis(10)).contains(&took), "{took:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_attach_that_runs_out_of_time_names_the_host_that_did_not_respond() {
    for successor in ["a", "c"] {
        let error = allocate(successor, ROUNDS_MAX, None).0.unwrap_err();
        assert!(error.to_string().contains("coordinator b did not grant it"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_attach_gets_an_address_if_the_takeover_ends_while_the_response_is_in_flight() {
    let mut subnets = DEFAULT_SUBNET.subnets(30).unwrap();
    let subnet = subnets.find(|subnet| subnet.hosts().all(|address| passes_from_b_to("c", address))).unwrap();
    let mut region = TestRegion::of(&NAMES);
    region.put_network("a", PN, NetworkRecord::new(1, 42, subnet));
    let mut world = World::settled(&NAMES, &region);
    region.set_liveness("b", Liveness::Dead, world.now);
    world.update_all(&region);
    world.advance(STABILIZATION_PERIOD - Duration::from_micros(500));
    let allocation = world.allocate("a", &Requirements { ordinal: None, ..requirements() }).0.unwrap();
    assert!(allocation.address.is_some());
}
