//! The same seed always gives the same run.

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

use std::process::Command;
use std::thread;

const SIMULATION: &str = env!("CARGO_BIN_EXE_simulation");

/// Runs a seed. Returns the summary, which includes a hash of the trace.
fn summary(seed: u64) -> String {
    let mut simulation = Command::new(SIMULATION);
    output(simulation.args(["--hosts", "4", "--scenario", "lifecycle", "--seed", &seed.to_string()]))
}

fn output(simulation: &mut Command) -> String {
    let output = simulation.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    text
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 1..=4 {
        let other = thread::spawn(move || summary(seed));
        let one = summary(seed);
        assert_eq!(one, other.join().unwrap());
    }
}

/// A large region runs on several threads.
#[test]
fn the_trace_of_a_large_region_does_not_depend_on_the_number_of_cores() {
    let arguments = ["--hosts", "61", "--virtual-seconds", "10", "--seed", "3"];
    let many = thread::spawn(move || output(Command::new(SIMULATION).args(arguments)));
    let one = output(Command::new("taskset").args(["-c", "0", SIMULATION]).args(arguments));
    assert_eq!(many.join().unwrap(), one);
}

#[test]
fn another_seed_gives_another_trace() {
    let hash = |seed| summary(seed).rsplit_once(' ').unwrap().1.to_owned();
    assert_ne!(hash(1), hash(2));
}

#[test]
fn parallel_seeds_are_reported_in_order_and_not_repeated_after_they_have_passed() {
    let file = std::env::temp_dir().join(format!("simulation-seeds-{}", std::process::id()));
    let run = || {
        let mut simulation = Command::new(SIMULATION);
        simulation
            .args(["--hosts", "3", "--scenario", "lifecycle", "--seeds", "7..9", "--resume"])
            .arg(&file);
        output(&mut simulation)
            .lines()
            .map(|line| line.split([':', ',']).next().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(run()[1..], ["seed 7", "seed 8", "seed 9", "3 passed"]);
    assert_eq!(run()[1..], ["3 already passed", "0 passed"]);
    std::fs::remove_file(file).unwrap();
}
