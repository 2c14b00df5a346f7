//! Tests of complete allocations that involve several hosts.

mod boot;
mod former;
mod replaced;
mod takeover;
mod world;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::liveness::Liveness;
use gossip::record::{MemberState, NetworkRecord};
use proptest::prelude::*;
use tokio::time::Instant;

use super::allocator::{AddressRequirement, AllocationError, OrdinalRequirement, ROUNDS_MAX};
use super::fixtures::*;
use super::ledger::ClaimState;
use super::resource::{hash, rank};
use super::*;
use world::{STABILIZATION_PERIOD, World};

fn requirements() -> Requirements {
    Requirements {
        network: pn(),
        subnet: DEFAULT_SUBNET,
        address: AddressRequirement::Any,
        ordinal: Some(OrdinalRequirement {
            app: AP.parse().unwrap(),
            process: "web".parse().unwrap(),
            chosen: None,
        }),
    }
}

fn address_request(preferred: Ipv4Addr, chosen: bool) -> AllocationRequest {
    AllocationRequest::Address { network: pn(), subnet: DEFAULT_SUBNET, preferred, chosen }
}

fn coordinator_of(names: &[&str], resource: &Resource) -> HostId {
    names.iter().map(|n| host(n)).max_by_key(|h| rank(resource.hash(), hash(h.as_str().as_bytes()))).unwrap()
}

fn address_coordinated_by(names: &[&str], coordinator: &str) -> Ipv4Addr {
    let mut addresses = DEFAULT_SUBNET.hosts();
    addresses.find(|a| coordinator_of(names, &Resource::Address(pn(), *a)).as_str() == coordinator).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_grants_an_address_to_one_host() {
    let region = TestRegion::of(&["a", "b", "c"]);
    let mut world = World::settled(&["a", "b", "c"], &region);
    let address = address_coordinated_by(&["a", "b", "c"], "c");
    let first = world.request(&host("c"), &host("a"), &address_request(address, false));
    assert_eq!(first, Some(AllocationResponse::Address(address)));
    let Some(AllocationResponse::Address(second)) =
        world.request(&host("c"), &host("b"), &address_request(address, false))
    else {
        panic!("c coordinates other free addresses");
    };
    assert_ne!(second, address);
    let chosen = world.request(&host("c"), &host("b"), &address_request(address, true));
    assert_eq!(
        chosen,
        Some(AllocationResponse::Taken { host: host("a"), member: None }),
        "the response names the holder"
    );
    // Host a repeats its request, because the response was lost.
    let again = world.request(&host("c"), &host("a"), &address_request(address, true));
    assert_eq!(again, Some(AllocationResponse::Address(address)));
}

/// The delay ensures that addresses granted by the previous coordinators are in the new host's view.
#[tokio::test(start_paused = true)]
async fn a_new_host_coordinates_only_after_the_stabilization_period() {
    let mut region = TestRegion::of(&["a", "b"]);
    let mut world = World::settled(&["a", "b"], &region);
    region.host("new");
    let address = address_coordinated_by(&["a", "b", "new"], "new");
    let resource = Resource::Address(pn(), address);
    let before = coordinator_of(&["a", "b"], &resource);
    assert_eq!(
        world.request(&before, &host("a"), &address_request(address, true)),
        Some(AllocationResponse::Address(address))
    );
    world.update_all(&region);
    world.start("new", &region);
    assert_eq!(
        world.request(&before, &host("a"), &address_request(address, true)),
        Some(AllocationResponse::NotCoordinator(host("new"))),
        "a and b hand the address over at once"
    );
    let early = world.request(&host("new"), &host("b"), &address_request(address, true));
    std::assert_matches!(early, Some(AllocationResponse::RetryAfter(_)));
    world.advance(STABILIZATION_PERIOD);
    let late = world.request(&host("new"), &host("b"), &address_request(address, true));
    assert_eq!(late, Some(AllocationResponse::Address(address)), "the earlier grant to host a has expired");
}

#[tokio::test(start_paused = true)]
async fn a_new_host_attaches_without_waiting_for_its_own_stabilization() {
    let mut region = TestRegion::of(&["a", "b", "c"]);
    let mut world = World::settled(&["a", "b", "c"], &region);
    world.attach("a", &requirements(), &mut region).unwrap();
    world.update_all(&region);
    region.host("new");
    world.update_all(&region);
    world.start("new", &region);
    let began = world.now;
    let addresses_only = Requirements { ordinal: None, ..requirements() };
    for _ in 0..50 {
        for name in ["new", "a", "b"] {
            world.attach(name, &addresses_only, &mut region).unwrap();
            world.update_all(&region);
        }
    }
    assert!(world.now - began < Duration::from_millis(1500), "took {:?}", world.now - began);
    let ledger = Ledger::from_view(&region.view);
    assert_eq!(
        (ledger.claims(pn()).count_addresses().held, ledger.claims(pn()).count_addresses().conflicts),
        (151, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_attaches_on_five_hosts_get_consecutive_ordinals() {
    let names = ["a", "b", "c", "d", "e"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&names, &region);
    let mut claims = region.clone();
    let mut ordinals = Vec::new();
    for name in names.iter().cycle().take(50) {
        ordinals.push(world.attach(name, &requirements(), &mut claims).unwrap().1.ordinal.unwrap());
    }
    ordinals.sort_unstable();
    assert_eq!(ordinals, (1..=50).collect::<Vec<_>>());
    world.update_all(&claims);
    // A released ordinal is free at once.
    let first = claims.view.hosts.iter().find_map(|(name, h)| {
        let found = h.records.members.iter().find(|(_, r)| r.ordinal == Some(1))?;
        Some((name.clone(), u64::from_str_radix(found.0.1.as_str(), 16).unwrap(), found.1.clone()))
    });
    let (name, id, mut gone) = first.unwrap();
    gone.state = MemberState::Released;
    claims.put(name.as_str(), id, gone);
    world.update_all(&claims);
    assert_eq!(world.attach("d", &requirements(), &mut claims).unwrap().1.ordinal, Some(1));
}

#[tokio::test(start_paused = true)]
async fn two_hosts_that_create_a_network_at_once_get_the_same_record() {
    let region = TestRegion::of(&["a", "b", "c"]);
    let mut world = World::settled(&["a", "b", "c"], &region);
    let other = Requirements { subnet: "10.99.0.0/24".parse().unwrap(), ..requirements() };
    let (first, _) = world.allocate("a", &requirements());
    let (second, _) = world.allocate("b", &other);
    assert_eq!(first.unwrap().network, second.unwrap().network);
    // The VNI is granted, so another network has to take its next candidate.
    let vni = vni_candidate(pn(), 0);
    let request = AllocationRequest::Network { network: PN2.parse().unwrap(), vni, subnet: DEFAULT_SUBNET };
    let coordinator = coordinator_of(&["a", "b", "c"], &Resource::Vni(vni));
    assert_eq!(world.request(&coordinator, &host("a"), &request), Some(AllocationResponse::VniTaken(pn())));
}

#[tokio::test(start_paused = true)]
async fn retained_claims_are_reused_only_when_no_address_is_free() {
    let mut region = TestRegion::of(&["a", "gone"]);
    region.put_network("a", PN, network_record(1, 42));
    region.put("gone", 1, record(1, 1, Some(1), MemberState::Ready));
    region.set_liveness("gone", Liveness::Expired, Instant::now());
    let vanished = gossip::view::VanishedMember {
        record: record(2, 2, Some(2), MemberState::Ready),
        since: Instant::now(),
    };
    region.view.vanished_members.insert((host("b"), pn(), member(2)), vanished);
    let mut world = World::settled(&["a"], &region);
    let (_, allocation) = world.attach("a", &requirements(), &mut region).unwrap();
    assert_eq!(allocation.ordinal, Some(3), "vanished members keep their ordinals");
    for last in 3..1023 {
        if Ledger::from_view(&region.view).claims(pn()).address_claims(address(last)).is_empty() {
            region.put("a", 5000 + u64::from(last), record(5, last, None, MemberState::Ready));
        }
    }
    world.update_all(&region);
    let mut reused = Vec::new();
    for _ in 0..2 {
        reused.push(
            world
                .attach("a", &Requirements { ordinal: None, ..requirements() }, &mut region)
                .unwrap()
                .1
                .address
                .unwrap(),
        );
        world.update_all(&region);
    }
    reused.sort();
    assert_eq!(reused, [address(1), address(2)], "the only addresses left");
    let (full, _) = world.allocate("a", &requirements());
    let full = full.unwrap_err();
    assert!(matches!(full, AllocationError::Full { .. }), "{full}");
    assert!(full.to_string().contains("10.240.0.0/22 has 1022 addresses, with 1022 held"), "{full}");
}

#[tokio::test(start_paused = true)]
async fn a_redeploy_of_600_members_reuses_no_address_that_cools_down() {
    let names = ["a", "b", "c"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&names, &region);
    let addresses_only = Requirements { ordinal: None, ..requirements() };
    let mut live = Vec::new();
    for (i, name) in names.iter().cycle().take(600).enumerate() {
        live.push((*name, world.attach(name, &addresses_only, &mut region).unwrap().0));
        if i % 20 == 0 {
            world.update_all(&region);
        }
    }
    for (name, id) in live {
        let mut released = region.view.hosts[&host(name)].records.members[&(pn(), member(id))].clone();
        released.state = MemberState::Released;
        released.counter = Ledger::from_view(&region.view).next_counter();
        region.put(name, id, released);
        world.update_all(&region);
        world.attach(name, &addresses_only, &mut region).unwrap();
        world.update_all(&region);
    }
    let counts = Ledger::from_view(&region.view).claims(pn()).count_addresses();
    assert_eq!((counts.held, counts.conflicts), (600, 0));
    assert_eq!(counts.held + counts.released, 1022, "no address was reused while another was free");
}

#[tokio::test(start_paused = true)]
async fn a_network_fills_to_its_last_address() {
    let names = ["a", "b", "c", "d"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&names, &region);
    let addresses_only = Requirements { ordinal: None, ..requirements() };
    for (i, name) in names.iter().cycle().take(1022).enumerate() {
        if let Err(error) = world.attach(name, &addresses_only, &mut region) {
            panic!("attach {i} failed: {error}");
        }
        if i % 7 == 0 {
            world.update_all(&region);
        }
    }
    world.update_all(&region);
    let counts = Ledger::from_view(&region.view).claims(pn()).count_addresses();
    assert_eq!((counts.held, counts.conflicts), (1022, 0));
    std::assert_matches!(world.allocate("b", &addresses_only).0, Err(AllocationError::Full { .. }));
}

/// Each round with an unresponsive coordinator takes 300 ms.
#[tokio::test(start_paused = true)]
async fn an_attach_gives_up_after_five_silent_rounds() {
    let names = ["a", "b", "c"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&names, &region);
    world.silent = BTreeSet::from([host("b"), host("c")]);
    for _ in 0..20 {
        let (allocation, took) = world.allocate("a", &requirements());
        assert!(allocation.unwrap().ordinal.is_some(), "this host picks the lowest free ordinal in its view");
        assert!(took <= Duration::from_millis(1500), "{took:?}");
    }
    let address = address_coordinated_by(&names, "b");
    let (error, took) =
        world.allocate("a", &Requirements { address: AddressRequirement::Chosen(address), ..requirements() });
    let error = error.unwrap_err();
    assert!(
        matches!(&error, AllocationError::Unreachable { coordinator, rounds: ROUNDS_MAX, .. } if *coordinator == host("b")),
        "{error}"
    );
    assert_eq!(took, Duration::from_millis(1500));
}

#[tokio::test(start_paused = true)]
async fn when_all_hosts_start_at_once_attaches_wait_for_one_stabilization_period() {
    for hosts in [2, 5, 20] {
        let names: Vec<String> = (0..hosts).map(|n| format!("h{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let region = TestRegion::of(&names);
        let mut world = World::empty();
        let began = world.now;
        names.iter().for_each(|name| world.start(name, &region));
        for name in names {
            let (allocation, took) = world.allocate(name, &requirements());
            assert!(allocation.is_ok(), "{allocation:?}");
            assert!(took < STABILIZATION_PERIOD + Duration::from_millis(1500), "{took:?} for {hosts} hosts");
        }
        assert!(world.now - began >= STABILIZATION_PERIOD);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attach_fails_with_the_reason_if_no_coordinator_becomes_ready() {
    let mut region = TestRegion::of(&["a", "b"]);
    region.view.complete = false;
    let mut world = World::settled(&["a"], &region);
    world.silent.insert(host("b"));
    let (error, took) = world.allocate("a", &Requirements { ordinal: None, ..requirements() });
    let error = error.unwrap_err();
    assert!(
        matches!(&error, AllocationError::NotReady { reason, .. } if reason.contains("all records")),
        "{error}"
    );
    assert!(took <= STABILIZATION_PERIOD + Duration::from_millis(1500), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_healed_partition_suspends_a_coordinator_at_most_once_a_minute() {
    let mut region = TestRegion::of(&["a", "b"]);
    let mut world = World::settled(&["a"], &region);
    let is_ready = |world: &mut World| {
        let now = world.now;
        world.node("a").coordinators.check_ready(now).is_ok()
    };
    let mut partition = |world: &mut World, generation: u64, lasting: Duration| {
        let now = world.now;
        region.set_liveness("b", Liveness::Dead, now);
        world.update_all(&region);
        world.advance(lasting);
        region.host("b").generation = generation;
        region.set_liveness("b", Liveness::Alive, now);
        world.update_all(&region);
    };
    partition(&mut world, 1, STABILIZATION_PERIOD / 2);
    assert!(is_ready(&mut world), "no host took over from b in so short a time");
    partition(&mut world, 1, STABILIZATION_PERIOD);
    assert!(!is_ready(&mut world));
    world.advance(STABILIZATION_PERIOD);
    assert!(is_ready(&mut world));
    partition(&mut world, 1, STABILIZATION_PERIOD);
    assert!(is_ready(&mut world), "no second suspension within a minute");
    world.advance(Duration::from_secs(60));
    partition(&mut world, 2, STABILIZATION_PERIOD);
    assert!(is_ready(&mut world), "a restarted host has granted nothing");
    partition(&mut world, 2, STABILIZATION_PERIOD);
    assert!(!is_ready(&mut world));
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_began_before_a_restart_suspends_a_coordinator_when_it_heals() {
    let mut region = TestRegion::of(&["a", "b"]);
    let mut world = World::empty();
    region.set_liveness("b", Liveness::Dead, world.now);
    world.advance(STABILIZATION_PERIOD);
    world.start("a", &region);
    world.advance(2 * STABILIZATION_PERIOD);
    let now = world.now;
    assert!(world.node("a").coordinators.check_ready(now).is_ok(), "no other host is live");
    region.set_liveness("b", Liveness::Alive, now);
    world.update_all(&region);
    assert!(world.node("a").coordinators.check_ready(now).is_err());
}

#[tokio::test(start_paused = true)]
async fn a_host_that_is_alone_is_ready_at_once() {
    for (unreached, others, at_once) in [(false, false, true), (true, false, false), (false, true, false)] {
        let mut region = TestRegion::of(if others { &["a", "b"] } else { &["a"] });
        region.view.seeds_unreachable = unreached;
        let mut world = World::empty();
        world.start("a", &region);
        let now = world.now;
        assert_eq!(world.node("a").coordinators.check_ready(now).is_ok(), at_once, "{unreached} {others}");
        world.advance(STABILIZATION_PERIOD);
        let now = world.now;
        assert!(world.node("a").coordinators.check_ready(now).is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_event_loop_suspends_a_coordinator() {
    let region = TestRegion::of(&["a"]);
    let mut world = World::settled(&["a"], &region);
    let later = world.now + STABILIZATION_PERIOD * 100;
    let coordinators = &mut world.node("a").coordinators;
    coordinators.detect_stall(later);
    assert!(coordinators.check_ready(later).is_err());
    coordinators.detect_stall(later + STABILIZATION_PERIOD / 2);
    coordinators.detect_stall(later + STABILIZATION_PERIOD);
    assert!(coordinators.check_ready(later + STABILIZATION_PERIOD).is_ok());
}

/// Each side prefers addresses for which it outranks all known hosts.
#[tokio::test(start_paused = true)]
async fn two_sides_of_a_partition_allocate_different_addresses() {
    let names = ["a", "b"];
    let mut region = TestRegion::of(&names);
    region.put_network("a", PN, network_record(1, 42));
    let mut world = World::settled(&names, &region);
    let now = world.now;
    let (mut left, mut right) = (region.clone(), region.clone());
    left.set_liveness("b", Liveness::Dead, now);
    right.set_liveness("a", Liveness::Dead, now);
    world.update("a", &left);
    world.update("b", &right);
    world.advance(STABILIZATION_PERIOD);
    let addresses_only = Requirements { ordinal: None, ..requirements() };
    for _ in 0..200 {
        world.attach("a", &addresses_only, &mut left).unwrap();
        world.update("a", &left);
        world.attach("b", &addresses_only, &mut right).unwrap();
        world.update("b", &right);
    }
    left.view.hosts.insert(host("b"), right.view.hosts[&host("b")].clone());
    assert_eq!(Ledger::from_view(&left.view).claims(pn()).count_addresses().conflicts, 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Invariants 1 and 8.
    #[test]
    fn no_resource_is_granted_twice(requests in prop::collection::vec((0u8..3, 0u16..12, any::<bool>(), any::<bool>()), 1..60)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut region = TestRegion::of(&["a", "b", "c"]);
            region.put_network("a", PN, network_record(1, 42));
            let mut world = World::settled(&["a", "b", "c"], &region);
            let mut granted = BTreeSet::new();
            let subnet = "10.240.0.0/28".parse().unwrap();
            for (coordinator, preferred, chosen, ordinal) in requests {
                let (coordinator, requester) = (host(["a", "b", "c"][coordinator as usize]), host(if ordinal { "x" } else { "y" }));
                let request = if ordinal {
                    AllocationRequest::Ordinal { network: pn(), app: AP.parse().unwrap(), process: "web".parse().unwrap(), chosen: None }
                } else {
                    AllocationRequest::Address { network: pn(), subnet, preferred: address(preferred + 1), chosen: chosen && granted.is_empty() }
                };
                match world.request(&coordinator, &requester, &request) {
                    Some(AllocationResponse::Address(address)) => assert!(granted.insert((coordinator, address.to_string())), "{address} twice"),
                    Some(AllocationResponse::Ordinal(ordinal)) => assert!(granted.insert((coordinator, ordinal.to_string())), "{ordinal} twice"),
                    _ => {}
                }
            }
            // No two coordinators grant the same resource either.
            let resources: BTreeSet<&String> = granted.iter().map(|(_, resource)| resource).collect();
            assert_eq!(resources.len(), granted.len());
        });
    }

    /// Invariants 2 and 6, ignoring timing.
    #[test]
    fn the_ledger_counts_what_is_attached_and_what_was_detached(changes in prop::collection::vec((0usize..3, any::<bool>(), 0usize..8), 1..80)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let names = ["a", "b", "c"];
            let mut region = TestRegion::of(&names);
            let mut world = World::settled(&names, &region);
            let (mut live, mut released) = (Vec::new(), 0);
            for (host_number, attach, which) in changes {
                if attach || live.is_empty() {
                    let name = names[host_number];
                    live.push((name, world.attach(name, &requirements(), &mut region).unwrap().0));
                } else {
                    let (name, id) = live.swap_remove(which % live.len());
                    let mut record = region.view.hosts[&host(name)].records.members[&(pn(), member(id))].clone();
                    record.state = MemberState::Released;
                    region.put(name, id, record);
                    released += 1;
                }
                world.update_all(&region);
            }
            let ledger = Ledger::from_view(&region.view);
            let counts = ledger.claims(pn()).count_addresses();
            assert_eq!((counts.held, counts.released, counts.conflicts), (live.len(), released, 0));
            assert_eq!(ledger.claims(pn()).count_ordinals(), (live.len(), 0));
            assert!(ledger.claims(pn()).addresses().all(|(_, c)| !matches!(c.state, ClaimState::Retained(_))));
            let subnets: BTreeSet<_> = ledger.networks.iter().map(|(_, r): (_, NetworkRecord)| r.vni).collect();
            assert_eq!(subnets.len(), ledger.networks.len());
        });
    }
}
