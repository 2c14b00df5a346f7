//! What works on a Docker bridge works on warren.
//!
//! A seed gives a sequence of Docker and Compose commands. Each runs on one daemon with bridge networks, and on two
//! hosts with private networks. After each step, both sides must agree on the exit code, on the containers' states, on
//! the names that each container resolves, and on the containers that answer at those addresses. Only the differences in
//! [`intended`] are allowed.
//!
//! `make differential SEEDS=1..200` runs more seeds than `make test`.

mod compare;
mod intended;
mod steps;
mod survey;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use tests::programs::docker::major_version;
use tests::seeds::seeds;
use tests::wait::timed;
use tests::{eventually, seconds};

use compare::KeptAddresses;
use steps::{Script, Step};
use survey::{Names, Survey};
use world::World;

/// The seeds of `make test`.
const SEEDS: &str = "1..4";
/// Steps per seed.
const STEPS: usize = 16;

/// Runs a seed and panics at the first difference. Appends each step to `done` before it runs.
fn play(world: &World, seed: u64, done: &mut Vec<Step>) {
    let mut script = Script::new(seed);
    let (mut names, mut kept) = (Names::default(), KeptAddresses::default());
    let mut last = [Survey::default(), Survey::default()];
    for _ in 0..STEPS {
        let step = script.next(&last[1].containers);
        done.push(step.clone());
        let [bridge, warren] = world.apply(&step, &last);
        assert_eq!(
            bridge.code, warren.code,
            "the exit codes differ\nbridge: {bridge:#?}\nwarren: {warren:#?}"
        );
        // Names reach the other host a moment after the command has returned.
        last = eventually(seconds(20), "both sides agree", || {
            let [bridge, warren] = world.survey(&mut names)?;
            compare::surveys(&bridge, &warren).map(|()| [bridge, warren])
        });
        kept.check(&step, &last);
    }
    world.assert_no_problems();
    world.clear();
}

#[test]
fn random_commands_have_the_same_effect_on_a_bridge_and_on_warren() {
    let (mut reusable, mut failed) = (None, Vec::new());
    for seed in seeds(SEEDS) {
        let world = reusable.take().unwrap_or_else(World::start);
        let mut done = Vec::new();
        let (result, took) = timed(|| catch_unwind(AssertUnwindSafe(|| play(&world, seed, &mut done))));
        if result.is_ok() {
            eprintln!("seed {seed} holds on Docker {} ({took:.0?})", major_version());
            reusable = Some(world);
            continue;
        }
        let commands: Vec<String> = done.iter().map(ToString::to_string).collect();
        eprintln!("{}", world.diagnosis());
        eprintln!(
            "seed {seed} FAILED on Docker {}. To repeat it: make differential SEEDS={seed}",
            major_version()
        );
        eprintln!("By hand:\n{}{}\n", world::preparation(), commands.join("\n"));
        failed.push(seed);
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
