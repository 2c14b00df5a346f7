//! A coordinator crashes, and is declared dead while an attach is waiting for it.

use super::*;
use crate::allocation::allocator::Allocation;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// Allocates an address on host a. Host b coordinates it, and is declared dead after this many timeouts.
fn allocate(successor: &str, timeouts: u32) -> (Result<Allocation, AllocationError>, Duration) {
    let mut region = TestRegion::of(&NAMES);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&NAMES, &region);
    world.silent.insert(host("b"));
    let is_taken_over = |address: &Ipv4Addr| {
        let resource = Resource::Address(pn(), *address);
        coordinator_of(&NAMES, &resource) == host("b")
            && coordinator_of(&["a", "c"], &resource) == host(successor)
    };
    let address = AddressRequirement::Chosen(DEFAULT_SUBNET.hosts().find(is_taken_over).unwrap());
    world.allocate_with("a", &Requirements { address, ordinal: None, ..requirements() }, |world, round| {
        if round == timeouts {
            region.set_liveness("b", Liveness::Dead, world.now);
            world.update_all(&region);
        }
    })
}

#[tokio::test(start_paused = true)]
async fn the_attach_succeeds_as_soon_as_the_next_coordinator_takes_over() {
    for successor in ["a", "c"] {
        for timeouts in 0..ROUNDS_MAX {
            let (allocation, took) = allocate(successor, timeouts);
            assert!(allocation.is_ok(), "{successor} after {timeouts} timeouts: {allocation:?}");
            let takeover = Attempt::RESPONSE_TIMEOUT * timeouts + STABILIZATION_PERIOD;
            assert!((takeover..takeover + Duration::from_millis(10)).contains(&took), "{took:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_attach_that_runs_out_of_time_names_the_host_that_did_not_respond() {
    for successor in ["a", "c"] {
        let error = allocate(successor, ROUNDS_MAX).0.unwrap_err();
        assert!(error.to_string().contains("coordinator b did not grant it"), "{error}");
    }
}
