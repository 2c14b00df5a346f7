//! A year of random events, in which every machine is replaced.

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tests::programs::device::{DeviceTunnel, device_at};
use tests::seeds::seeds;
use tests::wait::timed;
use tests::{Lab, Netns};

use super::faults::{Event, WrongClock};
use super::region::{CLOSED_PORT, HOME, OPEN_PORT, Region};
use crate::guests;

/// The place of the machine that has a guest.
const GUESTS_HOST: usize = 1;

fn wrong_clock(rng: &mut StdRng, errors: &[i64]) -> WrongClock {
    WrongClock {
        ahead_days: *errors.choose(rng).unwrap(),
        begins_at_boot: rng.random(),
        ends_at_boot: rng.random(),
    }
}

fn events(rng: &mut StdRng) -> Vec<Event> {
    let mut events = Vec::from_iter((0..=HOME).map(|place| Event::Replace { place }));
    for days in [0..=0, 1..=80, 81..=150] {
        events.push(Event::Off { place: rng.random_range(0..=HOME), days: rng.random_range(days) });
    }
    events.push(Event::Offline { place: rng.random_range(0..=HOME), days: rng.random_range(2..=100) });

    // The last error leads to the 1970s.
    for errors in [&[730][..], &[1, -1, 30, -30, 200, -730, -20_000]] {
        events.push(Event::WrongClock { place: rng.random_range(0..=HOME), clock: wrong_clock(rng, errors) });
    }
    events.push(match rng.random() {
        true => Event::AllOff { days: rng.random_range(0..=120) },
        false => Event::AllClocksWrong(wrong_clock(rng, &[30, -30, 730, -730])),
    });

    for _ in 0..2 {
        events.push(Event::CreateNetwork { place: rng.random_range(0..HOME) });
        events.push(Event::Quiet { days: rng.random_range(1..=20) });
    }
    events.push(Event::RemoveNetwork);
    events.shuffle(rng);
    events.extend([Event::RemoveNetwork, Event::StopContainers]);
    events
}

/// A guest. It gets a new file only when its host has been replaced.
pub struct Visitor {
    laptop: Netns,
    /// By the name of the host.
    files: BTreeMap<String, String>,
}

impl Visitor {
    /// A guest at the remote site, whom the rules allow to reach the open port.
    pub fn allowed(lab: &Lab, region: &Region<'_>) -> Visitor {
        region.host(0).shell(&format!("warren allow --network shop alice.guest web:{OPEN_PORT}")).ok();
        Visitor { laptop: device_at(lab, &region.site, 200), files: BTreeMap::new() }
    }

    pub fn visit(&mut self, region: &Region<'_>) {
        let host = region.host(GUESTS_HOST);
        let file = self.files.entry(host.name().to_owned()).or_insert_with(|| guests::add(host, "alice"));

        let tunnel = DeviceTunnel::up(&self.laptop, file);
        let address = tunnel.reaches("web.shop.internal", OPEN_PORT);
        assert!(tunnel.ask(address, CLOSED_PORT).is_err(), "the rules do not apply to the guest");
    }

    fn leave(&mut self, region: &Region<'_>) {
        region.host(GUESTS_HOST).shell("warren guest rm alice").ok();
        self.files.clear();
    }
}

fn live(seed: u64) {
    let lab = Lab::new("year");
    let mut region = Region::new(&lab);
    let mut visitor = Visitor::allowed(&lab, &region);
    visitor.visit(&region);

    for event in events(&mut StdRng::seed_from_u64(seed)) {
        // The network has to outlast all of its members.
        if matches!(event, Event::StopContainers) {
            visitor.leave(&region);
        }
        region.live_through(event);
        visitor.visit(&region);
    }

    let days = (365 - region.calendar.day()).max(2);
    region.live_through(Event::Quiet { days });
    visitor.visit(&region);
}

#[test]
fn a_region_that_nobody_tends_is_whole_after_a_year() {
    let mut failed = Vec::new();
    for seed in seeds("1") {
        let (result, took) = timed(|| catch_unwind(|| live(seed)));
        if result.is_ok() {
            eprintln!("seed {seed} holds ({took:.0?})");
        } else {
            eprintln!("seed {seed} FAILED. To repeat it: make year SEEDS={seed}");
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
