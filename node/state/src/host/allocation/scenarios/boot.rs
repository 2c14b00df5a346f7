//! A host that starts while hosts from its disk are off.

use gossip::view::RecordSource;

use super::*;

const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// The view of host a before it has heard from any other.
fn stored_region(names: &[&str]) -> TestRegion {
    let mut region = TestRegion::of(names);
    region.view.complete = false;
    for name in &names[1..] {
        region.host(name).source = RecordSource::Disk;
    }
    region
}

fn confirm_all(region: &mut TestRegion) {
    region.view.complete = true;
    for name in NAMES {
        region.host(name).source = RecordSource::Snapshot;
    }
}

#[tokio::test(start_paused = true)]
async fn a_host_that_hears_from_no_other_allocates_one_stabilization_period_after_its_start() {
    for names in [&NAMES[..2], &NAMES] {
        let wanted = address_coordinated_by(names, "b");
        for address in [AddressRequirement::Chosen(wanted), AddressRequirement::Former(wanted, None)] {
            let mut world = World::empty();
            let started = world.now;
            world.start("a", &stored_region(names));
            world.advance(Duration::from_secs(2));
            let joined = world.now;
            world.node("a").coordinators.set_published(joined);

            let (allocation, _) = world.allocate("a", &Requirements { address, ..requirements() });

            assert_eq!(allocation.unwrap().address, Some(wanted));
            assert_eq!(world.now - started, STABILIZATION_PERIOD);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_host_that_is_heard_from_late_counts_as_a_healed_partition() {
    let mut region = stored_region(&NAMES);
    let mut world = World::settled(&["a"], &region);
    let resource = Resource::Address(pn(), address_coordinated_by(&NAMES, "b"));
    let now = world.now;
    assert!(world.node("a").coordinators.coordinates(&resource, now));

    confirm_all(&mut region);
    world.update_all(&region);

    let coordinators = &world.node("a").coordinators;
    assert_eq!(coordinators.coordinator_of(&resource), &host("b"));
    assert!(coordinators.check_ready(now).is_err());
}

#[tokio::test(start_paused = true)]
async fn an_attach_outlasts_hosts_that_are_off_although_a_snapshot_lists_them_as_alive() {
    let mut region = stored_region(&NAMES);
    let mut world = World::empty();
    world.start("a", &region);
    confirm_all(&mut region);
    world.update_all(&region);
    let detected = world.now + Duration::from_secs(6);
    let wanted = address_coordinated_by(&NAMES, "b");
    let needed = Requirements { address: AddressRequirement::Chosen(wanted), ..requirements() };

    let (allocation, _) = world.allocate_with("a", &needed, |world, _| {
        if world.now >= detected {
            for name in &NAMES[1..] {
                region.set_liveness(name, Liveness::Dead, detected);
            }
            world.update_all(&region);
        }
    });

    assert_eq!(allocation.unwrap().address, Some(wanted));
}

#[tokio::test(start_paused = true)]
async fn an_attach_outlasts_a_coordinator_that_joins_meanwhile() {
    let mut world = World::empty();
    world.start("a", &TestRegion::of(&NAMES[..2]));
    world.start("b", &TestRegion::of(&NAMES[..2]));
    let mut joins_at = Some(world.now + Duration::from_secs(2));
    let wanted = address_coordinated_by(&NAMES[..3], "c");

    let needed = Requirements { address: AddressRequirement::Chosen(wanted), ..requirements() };
    let (allocation, _) = world.allocate_with("a", &needed, |world, _| {
        if joins_at.take_if(|at| *at <= world.now).is_some() {
            let region = TestRegion::of(&NAMES[..3]);
            world.start("c", &region);
            world.update_all(&region);
        }
    });
    assert_eq!(allocation.unwrap().address, Some(wanted));
}
