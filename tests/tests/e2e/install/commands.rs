//! The README's commands on machines that lack something. Each has a `PATH` with only a few programs.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use tests::Outcome;

/// What the scripts themselves use.
const BASIC_PROGRAMS: &str = "awk bash cat cc cut dirname echo env grep head id ln make mktemp nproc realpath sed sort tee timeout tr true uname wc xargs";

struct SparseMachine(TempDir);

impl SparseMachine {
    fn new() -> SparseMachine {
        let machine = SparseMachine(tempfile::tempdir().unwrap());
        let path = std::env::var_os("PATH").unwrap();
        for name in BASIC_PROGRAMS.split(' ') {
            let mut places = std::env::split_paths(&path).map(|directory| directory.join(name));
            symlink(places.find(|place| place.exists()).unwrap(), machine.0.path().join(name)).unwrap();
        }
        machine
    }

    fn with_rust() -> SparseMachine {
        let machine = SparseMachine::new();
        machine.add_program("cargo", "");
        machine.add_program("rustc", "echo rustc 1.100.0");
        machine
    }

    fn add_program(&self, name: &str, script: &str) {
        let path = self.0.path().join(name);
        _ = fs::remove_file(&path);
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn run(&self, line: &str) -> Outcome {
        let mut command = Command::new("/bin/sh");
        command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
        command.env_clear().env("PATH", self.0.path()).args(["-c", line]);
        Outcome::of(line.to_owned(), &command.output().unwrap())
    }
}

#[test]
fn missing_packages_are_named_if_they_cannot_or_must_not_be_installed() {
    let machine = SparseMachine::with_rust();
    let without_apt = machine.run(".ci/deps test");
    assert!(without_apt.ok().stderr.contains("has no apt"), "{without_apt:?}");

    machine.add_program("apt-get", "exit 99");
    machine.add_program("id", "echo 0");
    let declined = machine.run("INSTALL=0 .ci/deps test");
    assert!(declined.ok().stderr.contains("of INSTALL=0"), "{declined:?}");
    assert!(declined.stderr.contains("zbar-tools"), "{declined:?}");
}

#[test]
fn a_package_that_cannot_be_installed_is_named_and_the_others_are_installed() {
    let machine = SparseMachine::with_rust();
    let log = machine.0.path().join("installed");
    let refusals = r#"case "$*" in update* | *tcsh*) exit 100 ;; esac"#;
    machine.add_program("apt-get", &format!("{refusals}; echo \"$*\" >>{}", log.display()));
    machine.add_program("id", "echo 0");
    // `.ci/install` ends by removing a file of this machine.
    machine.add_program("rm", "");
    machine.add_program("busybox", "");

    let outcome = machine.run(&format!("TMPDIR={} .ci/deps test", machine.0.path().display()));
    assert!(outcome.ok().stderr.contains("SKIPPED: tcsh cannot be installed"), "{outcome:?}");
    let installed = fs::read_to_string(log).unwrap();
    assert!(installed.contains("zbar-tools"), "{installed}");
    assert!(!installed.contains("busybox-static"), "it would displace the other BusyBox: {installed}");

    fs::remove_file(machine.0.path().join("cc")).unwrap();
    machine.run(&format!("TMPDIR={} .ci/deps test", machine.0.path().display())).refused(1, &["C compiler"]);
}

#[test]
fn make_says_what_is_wrong_under_sudo_and_on_macos() {
    let machine = SparseMachine::new();
    machine.run("SUDO_USER=dev make demo").refused(2, &["`sudo -v`", "without sudo"]);

    machine.add_program("uname", "echo Darwin");
    for target in ["demo", "install", "test"] {
        machine.run(&format!("make {target}")).refused(2, &["warren needs Linux"]);
    }
}

#[test]
fn a_test_without_its_program_is_skipped_and_listed() {
    const TEST: &str = "e2e::install::programs::new_services_stay_off_and_the_users_own_keep_running";
    let machine = SparseMachine::new();
    let directory = machine.0.path().display();
    let plan = format!("{TEST}\t{}\t/\n", std::env::current_exe().unwrap().display());
    fs::write(machine.0.path().join("plan"), plan).unwrap();

    machine.run(&format!(".ci/schedule {directory} {directory}/skips")).ok();
    let skips = fs::read_to_string(machine.0.path().join("skips")).unwrap();
    assert_eq!(skips, format!("{TEST}: it lacks the program apt-get (on Debian, install apt)\n"));
}
