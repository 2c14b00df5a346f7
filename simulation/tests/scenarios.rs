//! Runs the named scenarios with few hosts.

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

use std::process::Command;

fn assert_passes(arguments: &[&str]) {
    let output = Command::new(env!("CARGO_BIN_EXE_simulation")).args(arguments).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
}

macro_rules! scenarios {
    ($($test:ident: $name:literal $hosts:literal;)*) => {
        $(#[test]
        fn $test() {
            assert_passes(&["--scenario", $name, "--hosts", $hosts]);
        })*
    };
}

// Omits large-region, large-redeploy, full-network and other scenarios that take minutes.
scenarios! {
    lifecycle: "lifecycle" "5";
    cold_start: "cold-start" "12";
    partition: "partition" "6";
    rolling_restart: "rolling-restart" "5";
    drained_host: "drained-host" "4";
    flapping_host: "flapping-host" "5";
    lost_seeds: "lost-seeds" "6";
    partitioned_recovery: "partitioned-recovery" "12";
    replaced_machine: "replaced-machine" "5";
    replaced_offline: "replaced-offline" "5";
    kernel_faults: "kernel-faults" "4";
    key_rotation: "key-rotation" "5";
    long_partition: "long-partition" "6";
    outdated_claims: "outdated-claims" "5";
    rules: "rules" "6";
    lost_rules: "lost-rules" "3";
    withheld_rules: "withheld-rules" "4";
    suspended_vm: "suspended-vm" "5";
    cloned_host: "cloned-host" "5";
    crash_loop: "crash-loop" "8";
    replaced_members: "replaced-members" "5";
    revoked_host: "revoked-host" "6";
    byzantine_host: "byzantine-host" "5";
}

/// The seed decides whether the Byzantine host is limited.
#[test]
fn more_byzantine_hosts() {
    assert_passes(&["--scenario", "byzantine-host", "--seeds", "2..5"]);
}

#[test]
fn runs_that_once_failed_pass() {
    let files =
        Vec::from_iter(std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/regressions")).unwrap());
    assert!(!files.is_empty());
    for file in files {
        assert_passes(&[file.unwrap().path().to_str().unwrap()]);
    }
}

/// Otherwise no seed would prove anything about them.
#[test]
fn a_run_uses_short_digests_and_their_fallback() {
    let arguments = ["--scenario", "partition", "--hosts", "4"];
    let output = Command::new(env!("CARGO_BIN_EXE_simulation")).args(arguments).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();

    for words in [" short digests matched", " did not,"] {
        let (before, _) = text.split_once(words).unwrap();
        let count: u64 = before.rsplit(' ').next().unwrap().parse().unwrap();
        assert!(count > 0, "{text}");
    }
}
