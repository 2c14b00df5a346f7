//! Restores that do not go as the guide's do. Each test follows the advice that it is given. Comments name the public
//! reports about other products that a check repeats.

mod addresses;
mod copies;
mod files;
mod outdated;

use std::fs;

use tests::machines::machine::{Init, Machine, WARREN};
use tests::{Lab, Outcome, eventually, seconds, want};

const FILE: &str = "/root/backup";
const RESTORE: &str = "up --restore /root/backup";

/// A machine at 192.0.2.`number`.
fn machine(lab: &Lab, name: &str, number: u8) -> Machine {
    let machine = Machine::with_binary(Init::Systemd, name);
    machine.connect(lab, number);
    machine
}

/// The region of host-a and host-b.
fn pair(lab: &Lab) -> [Machine; 2] {
    let a = machine(lab, "host-a", 1);
    let b = machine(lab, "host-b", 2);
    b.warren(&format!("up {}", a.warren("up --region lab").token())).ok();
    wait_until_ready(&a, 2);
    [a, b]
}

/// Waits until a host has the records of this many live hosts. It changes no authority before that.
#[track_caller]
fn wait_until_ready(host: &Machine, hosts: usize) {
    eventually(seconds(20), "the host has all records", || {
        let status = host.warren("status -o json").json();
        want(status["ready"] == true && status["hosts"]["alive"] == hosts, status)
    });
}

#[track_caller]
fn back_up(host: &Machine) -> Vec<u8> {
    host.warren(&format!("backup {FILE}")).ok();
    fs::read(host.file(FILE)).unwrap()
}

/// A new machine that has a backup in [`FILE`].
fn spare(lab: &Lab, number: u8, backup: &[u8]) -> Machine {
    let spare = machine(lab, "spare", number);
    fs::write(spare.file(FILE), backup).unwrap();
    spare
}

/// Runs the first command in backquotes after `words` in some advice. `address` takes the place of `ADDRESS`.
#[track_caller]
fn follow(machine: &Machine, advice: &str, words: &str, address: &str) -> Outcome {
    let command = advice.split_once(words).and_then(|(_, rest)| rest.split('`').nth(1));
    let command = command.unwrap_or_else(|| panic!("no command after {words:?} in: {advice}"));
    let command = command.replace("FILE", FILE).replace("ADDRESS", address);
    machine.run(&format!("warren() {{ {WARREN} \"$@\"; }}; {command}"))
}

/// Waits until a host lists another in this state, and with an address that starts so.
#[track_caller]
fn lists(observer: &Machine, host: &str, liveness: &str, address: &str) {
    eventually(seconds(60), &format!("{host} is {liveness} at {address}"), || {
        let rows = observer.warren("hosts -o json").rows();
        let row = rows.iter().find(|row| row["host"] == host && row["liveness"] == liveness);
        want(row.is_some_and(|row| row["address"].as_str().unwrap().starts_with(address)), &rows)
    });
}

/// Stops a host's agent, as the shutdown of its machine does.
#[track_caller]
fn switch_off(host: &Machine) {
    host.run("systemctl stop warren.socket warren").ok();
}
