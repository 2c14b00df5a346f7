use super::*;
use crate::paths::tunnels::fixtures::{lossless_answer, network, target};

/// Runs probes, which the first pair outside the `broken` networks answers. Returns how many were lost.
fn probe(turns: &mut ProbeTurns, target: &TunnelTarget, broken: &[NetworkId], probes: u32) -> u32 {
    let mut lost = 0;
    for _ in 0..probes {
        let pairs = turns.next_pairs(target);
        match pairs.iter().find(|pair| !broken.contains(&target.network_of(pair).unwrap())) {
            Some(pair) => turns.record_answer(target.network_of(pair).unwrap(), pair),
            None => lost += 1,
        }
    }
    lost
}

#[test]
fn any_broken_network_is_found_and_loses_no_probe() {
    for number in 0..10 {
        let target = target(10);
        let mut turns = ProbeTurns::default();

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
    let mut turns = ProbeTurns::default();
    probe(&mut turns, &target, &broken, 10);

    assert_eq!(probe(&mut turns, &target, &broken, 100), 0);
    assert_eq!(turns.silent(), BTreeSet::from_iter(broken));
}

#[test]
fn a_silent_agent_is_probed_in_the_oldest_network_and_loses_none() {
    let target = TunnelTarget { liveness: Liveness::Dead, ..target(3) };
    let mut turns = ProbeTurns::default();

    assert_eq!(turns.next_pairs(&target)[0], target.networks[0].pairs[0]);
    assert_eq!(probe(&mut turns, &target, &[network(0), network(2)], 20), 0);
    assert_eq!(turns.silent(), [].into());
}

#[test]
fn a_network_that_is_no_longer_shared_is_forgotten() {
    let mut turns = ProbeTurns::default();
    probe(&mut turns, &target(2), &[network(1)], 10);
    assert_eq!(turns.silent(), [network(1)].into());

    turns.follow(&target(1));
    assert_eq!(turns.silent(), [].into());
}

#[test]
fn broken_members_cost_one_probe_and_are_no_outage() {
    let mut target = target(1);
    let working = target.networks[0].pairs[0].clone();
    for name in ["broken-1", "broken-2", "broken-3"] {
        target.networks[0].pairs.insert(0, ProbePair { from: name.to_owned(), ..working.clone() });
    }
    let late = TunnelAnswer { lost_attempts: 3, is_lossless: false, ..lossless_answer() };
    let mut turns = ProbeTurns::default();

    assert_eq!(turns.next_pairs(&target)[3], working);
    assert_eq!(turns.loss_of_line(&late).lost_attempts, 0);
    turns.record_answer(network(0), &working);

    assert_eq!(turns.next_pairs(&target)[0], working);
    assert_eq!(turns.loss_of_line(&late).lost_attempts, 3);
}
