//! `make test` installs programs with `.ci/install`, which must leave a workstation's services alone.

use std::path::Path;

use tests::machines::machine::Machine;
use tests::process;

/// Boots a machine whose apt knows no packages, with the command `/package` of `programs/package`.
fn workstation() -> Machine {
    process::need(&["apt-get"]);
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let scripts = tests.join("../.ci").canonicalize().unwrap();
    let package = tests.join("tests/e2e/install/programs/package");

    let machine = Machine::boot("workstation", |_| (), &[(&scripts, "/ci"), (&package, "/package")]);
    machine.run("rm -rf /usr/sbin/policy-rc.d /etc/apt/sources.list* /etc/apt/apt.conf.d/*").ok();
    machine.run("rm -f /var/lib/dpkg/updates/* /var/lib/dpkg/triggers/* && : >/var/lib/dpkg/status").ok();
    machine
}

#[track_caller]
fn assert_state(machine: &Machine, service: &str, expected: [&str; 2]) {
    let outcome = machine.run(&format!("systemctl is-enabled {service}; systemctl is-active {service}"));
    assert_eq!(Vec::from_iter(outcome.stdout.lines()), expected, "{outcome:?}");
}

const ON: [&str; 2] = ["enabled", "active"];
const OFF: [&str; 2] = ["disabled", "inactive"];

#[test]
fn new_services_stay_off_and_the_users_own_keep_running() {
    let machine = workstation();
    let policy = "#!/bin/sh\nexit 0\n";
    machine.run(&format!("printf '{policy}' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d")).ok();
    machine.run("dpkg -i $(/package own 1) $(/package removed 1)").ok();
    machine.run("systemctl stop removed && dpkg --remove removed").ok();
    let pid = machine.main_pid("own");

    machine.run("/ci/install $(/package new 1) $(/package own 2) $(/package removed 1)").ok();
    assert_state(&machine, "new", OFF);
    assert_state(&machine, "removed", OFF);
    assert_state(&machine, "own", ON);
    assert_eq!(machine.main_pid("own"), pid);
    assert_eq!(machine.run("cat /usr/sbin/policy-rc.d").stdout, policy);

    // A later upgrade. The policy would tell invoke-rc.d to start even a disabled service.
    machine.run("rm /usr/sbin/policy-rc.d && dpkg -i $(/package new 2)").ok();
    assert_state(&machine, "new", OFF);

    machine.run("systemctl enable --now new").ok();
    assert_state(&machine, "new", ON);
}

#[test]
fn a_service_stays_off_when_the_user_finishes_an_interrupted_installation() {
    let machine = workstation();
    machine.run("touch /interrupt; systemd-run --wait --unit installation /ci/install $(/package new 1)");
    assert!(machine.run("dpkg --status new").stdout.contains("half-configured"));

    machine.run("rm /interrupt && dpkg --configure -a && dpkg -i $(/package own 1)").ok();
    assert_state(&machine, "new", OFF);
    assert_state(&machine, "own", ON);
}
