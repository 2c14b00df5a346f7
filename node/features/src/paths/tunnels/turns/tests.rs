use super::*;
use crate::paths::tunnels::fixtures::{network, target};

/// Runs probes, which the first pair outside the `broken` networks answers. Returns how many were lost.
fn probe(turns: &mut NetworkTurns, target: &TunnelTarget, broken: &[NetworkId], probes: u32) -> u32 {
    let mut lost = 0;
    for _ in 0..probes {
        let pairs = turns.next_pairs(target);
        let mut networks = pairs.iter().filter_map(|pair| target.network_of(pair));
        match networks.find(|network| !broken.contains(network)) {
            Some(network) => turns.record_answer(network),
            None => lost += 1,
        }
    }
    lost
}

#[test]
fn any_broken_network_is_found_and_loses_no_probe() {
    for number in 0..10 {
        let target = target(10);
        let mut turns = NetworkTurns::default();

        assert_eq!(probe(&mut turns, &target, &[network(number)], 10 + MISSES_MIN), 0);
        assert_eq!(turns.silent(), [network(number)].into());

        probe(&mut turns, &target, &[], 2);
        assert_eq!(turns.silent(), [].into());
    }
}

#[test]
fn one_working_network_among_many_keeps_the_host_reachable() {
    let target = target(10);
    let broken = Vec::from_iter((0..9).map(network));
    let mut turns = NetworkTurns::default();
    probe(&mut turns, &target, &broken, 10);

    assert_eq!(probe(&mut turns, &target, &broken, 100), 0);
    assert_eq!(turns.silent(), BTreeSet::from_iter(broken));
}

#[test]
fn a_silent_agent_is_probed_in_the_oldest_network_and_loses_none() {
    let target = TunnelTarget { liveness: Liveness::Dead, ..target(3) };
    let mut turns = NetworkTurns::default();

    assert_eq!(turns.next_pairs(&target)[0], target.networks[0].pairs[0]);
    assert_eq!(probe(&mut turns, &target, &[network(0), network(2)], 20), 0);
    assert_eq!(turns.silent(), [].into());
}

#[test]
fn a_network_that_is_no_longer_shared_is_forgotten() {
    let mut turns = NetworkTurns::default();
    probe(&mut turns, &target(2), &[network(1)], 10);
    assert_eq!(turns.silent(), [network(1)].into());

    turns.follow(&target(1));
    assert_eq!(turns.silent(), [].into());
}
