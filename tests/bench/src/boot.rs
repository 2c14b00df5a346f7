//! How much longer a server takes to boot and to shut down with warren than without it.

use std::time::Duration;

use tests::machines::breakage::{Breakage, SPARE};
use tests::machines::rack::Server;
use tests::wait::timed;
use tests::{Lab, process};

use crate::report::{Row, Samples, ms};

const ROUNDS: usize = 3;
/// The containers in `private`, which is a bridge on the control.
const CONTAINERS: [&str; 3] = ["web", "api", "db"];
const CONTROL: &str = "without warren";

/// Median times, in milliseconds.
struct Reboot {
    shutdown_ms: f64,
    boot_ms: f64,
}

pub fn measure() -> Vec<Row> {
    let lab = Lab::new("boot");
    let mut control = Server::rent(&lab, 3, None);
    control.run("docker network create private").ok();
    start_containers(&control);
    let plugged = reboots(&mut control, &CONTAINERS);
    control.set_plugged(false);
    let unplugged = reboots(&mut control, &CONTAINERS);
    drop(control);

    let mut peer = Server::rent(&lab, 1, None);
    let mut server = Server::rent(&lab, 2, None);
    peer.install(&process::warren());
    server.install(&process::warren());
    server.run(&format!("warren up {}", peer.run("warren up").token())).ok();
    peer.serve("far", "private");
    start_containers(&server);

    let mut rows = Vec::new();
    rows.extend(compare("warren works", &reboots(&mut server, &CONTAINERS), &plugged, 5_000.0));
    server.set_plugged(false);
    rows.extend(compare("no cable", &reboots(&mut server, &CONTAINERS), &unplugged, 5_000.0));
    server.set_plugged(true);
    server.reaches("web", "far");
    peer.cut_power();
    rows.extend(compare("the other host is off", &reboots(&mut server, &CONTAINERS), &plugged, 5_000.0));

    for breakage in [Breakage::MistypedKey, Breakage::MissingBinary, Breakage::Hang] {
        breakage.cause(&server);
        rows.extend(compare(&format!("{breakage:?}"), &reboots(&mut server, &[]), &plugged, 30_000.0));
        for command in ["status", "doctor"] {
            let time = time_to_cause(&server, command, breakage);
            rows.push(
                Row::millis(format!("{command} shows the cause, {breakage:?}"), ms(time)).at_most(3_000.0),
            );
        }
        breakage.repair(&server);
    }
    rows
}

fn start_containers(server: &Server) {
    server.serve("plain", "bridge");
    for container in CONTAINERS {
        server.serve(container, "private");
    }
}

/// Reboots several times. A boot counts only if the bridge's container and the `members` run afterwards.
fn reboots(server: &mut Server, members: &[&str]) -> Reboot {
    let mut shutdowns = Vec::new();
    let mut boots = Vec::new();
    for _ in 0..ROUNDS {
        shutdowns.push(server.shut_down());
        boots.push(server.boot());
        server.reaches("plain", "localhost");
        for member in members {
            server.reaches(member, "web");
        }
    }
    Reboot { shutdown_ms: Samples::new(shutdowns).p50(), boot_ms: Samples::new(boots).p50() }
}

fn compare(case: &str, measured: &Reboot, control: &Reboot, allowed_ms: f64) -> [Row; 2] {
    let boot = Row::millis(format!("boot, {case}"), measured.boot_ms);
    let shutdown = Row::millis(format!("shutdown, {case}"), measured.shutdown_ms);
    [
        boot.beside(CONTROL, control.boot_ms).at_most(control.boot_ms + allowed_ms),
        shutdown.beside(CONTROL, control.shutdown_ms).at_most(control.shutdown_ms + 2_000.0),
    ]
}

fn time_to_cause(server: &Server, command: &str, breakage: Breakage) -> Duration {
    let (outcome, took) = timed(|| server.run(&format!("{SPARE} {command} 2>&1")));
    assert!(outcome.stdout.contains(breakage.words()), "{outcome:?}");
    took
}
