//! Restarts, reboots, expiry, and what can break meanwhile.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};

use tests::checks::findings::{break_and_repair, break_and_undo, wait_for_finding, wait_for_no_finding};
use tests::faults::calendar::{Calendar, DAY};
use tests::programs::device::{DeviceTunnel, public_device};
use tests::wait::pause;
use tests::{Host, Lab, Netns, eventually, lab, seconds, want};

use super::{Connection, DB, add, clear_run, wait_for_state, wait_until_nothing_is_left};
use crate::tables::shop::{App, PORT, region};

fn restart(host: &Host) {
    host.stop_agent();
    host.restart_agent();
}

fn reboot(host: &Host) {
    host.kill_all();
    clear_run(host);
    host.restart_agent();
}

#[track_caller]
fn wait_until_stored(host: &Host, file: &str, text: &str) {
    eventually(seconds(90), &format!("{file} has {text}"), || {
        let stored = fs::read_to_string(host.dir().join(file)).unwrap();
        want(stored.contains(text), stored)
    });
}

/// wg-access-server#66
#[test]
fn a_guest_outlasts_restarts_and_reboots() {
    let lab = Lab::new("guest-restart");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let _db = App::start(b, "db", "db", "");
    let laptop = public_device(&lab, 100);
    let file = add(a, "alice");
    let tunnel = DeviceTunnel::up(&laptop, &file);
    let mut connection = Connection::open(&tunnel);
    wait_until_stored(a, "state/guests.json", r#""last_seen_s":1"#);

    // The next agent calls the device where it is now, even if it has only just moved.
    for port in 4000..4003 {
        laptop.run(&format!("wg set {} listen-port {port}", tunnel.ifname));
        connection.assert_works();
        restart(a);
        connection.assert_works();
    }

    laptop.run(&format!("wg set {} listen-port 4242", tunnel.ifname));
    connection.assert_works();
    wait_until_stored(a, "run/guests/sightings.json", ":4242");
    a.kill_agent();
    a.restart_agent();
    connection.assert_works();
    a.shell("warren rotate-keys").ok();
    connection.assert_works();

    let namespace = fs::read_dir(a.dir().join("run/guests/netns")).unwrap().next().unwrap().unwrap();
    Netns::at(namespace.path()).run("ip link del guest");
    connection.assert_works();

    drop(tunnel);
    reboot(a);
    wait_for_state(b, "alice", "offline");
    DeviceTunnel::up(&laptop, &file).reaches(DB, PORT);

    a.stop_agent();
    fs::write(a.dir().join("state/guests.json"), "{").unwrap();
    a.restart_agent();
    wait_for_finding(a, ("state-damaged", "guests.damaged"), seconds(20));
    wait_until_nothing_is_left(a);

    add(a, "alice");
    a.stop_agent();
    a.shell(&format!("warren reset --config {}", a.write_config().display())).ok();
    assert!(!a.dir().join("run/guests").exists() && !a.dir().join("state/guests.json").exists());
}

#[test]
fn a_removal_or_a_revocation_ends_a_guests_access() {
    let lab = Lab::new("guest-removal");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let _db = App::start(b, "db", "db", "");
    let alice = DeviceTunnel::up(&public_device(&lab, 100), &add(b, "alice"));
    let bob = DeviceTunnel::up(&public_device(&lab, 101), &add(b, "bob"));
    let [mut lost, mut other] = [&alice, &bob].map(Connection::open);

    b.shell("warren guest rm alice").ok();
    lost.assert_is_cut();
    other.assert_works();

    // The next device of that name has another key.
    DeviceTunnel::up(&public_device(&lab, 102), &add(b, "alice")).reaches(DB, PORT);
    lost.assert_is_cut();

    a.shell("warren region revoke b").ok();
    wait_for_state(b, "bob", "cut-off");
    eventually(seconds(10), "the connection is cut", || want(other.echo(seconds(1)).is_err(), ()));
}

/// wg-easy#2584
#[test]
fn a_guest_expires_and_no_clock_brings_it_back() {
    let lab = Lab::new("guest-expiry");
    let calendar = Calendar::new(&lab);
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    let [a, b, _] = &hosts;
    for host in &hosts {
        calendar.apply_to(host);
    }
    lab::start(&hosts);
    let _db = App::start(a, "db", "db", "");
    let tunnel = DeviceTunnel::up(&public_device(&lab, 100), &add(a, "alice --for 1d"));
    add(a, "bob");

    // After a suspension of the host, the device still uses a session that the gate has dropped.
    let mut connection = Connection::open(&tunnel);
    calendar.pass(200);
    eventually(seconds(20), "the gate has replaced the session", || {
        connection.assert_works();
        want(a.metric("warren_guest_drops_total", &["reason=\"no-session\""]) > 0.0, ())
    });

    // The guest has expired by its host's clock, and then by the others. At last, all show a time before it was added.
    for (wrong_hosts, error_s) in [(&hosts[..1], 2 * DAY), (&hosts[1..], 2 * DAY), (&hosts[..], -DAY)] {
        let mut connection = Connection::open(&tunnel);
        for host in wrong_hosts {
            calendar.set_error(host, error_s);
        }
        // A host notices a jump of its own clock at once, but reads the others only once a minute.
        let limit_s = if wrong_hosts[0].name() == a.name() { 30 } else { 90 };
        wait_for_finding(a, ("guest-clock", "alice"), seconds(limit_s));
        eventually(seconds(10), "the connection is cut", || want(connection.echo(seconds(1)).is_err(), ()));
        wait_for_state(a, "bob", "never-connected");
        if error_s > 0 {
            a.shell("warren guest add carol --network shop --for 1h").refused(6, &["clock"]);
        }

        for host in wrong_hosts {
            calendar.set_error(host, 0);
        }
        wait_for_no_finding(a, "guest-clock", seconds(30));
    }

    // Only the wall clocks move, so WireGuard's session stays valid.
    let mut connection = Connection::open(&tunnel);
    for host in &hosts {
        calendar.set_error(host, 2 * DAY);
    }
    wait_until_stored(a, "state/guests.json", r#""has_expired":true"#);
    connection.assert_is_cut();

    for host in &hosts {
        calendar.set_error(host, 0);
    }
    restart(a);
    wait_for_state(b, "alice", "expired");
    a.shell("warren explain alice.guest db").refused(4, &["alice has expired", "add it again"]);
    DeviceTunnel::up(&public_device(&lab, 101), &add(a, "alice")).reaches(DB, PORT);
}

#[test]
fn a_guest_keeps_its_access_while_no_clock_says_that_it_has_expired() {
    let lab = Lab::new("guest-skew");
    let calendar = Calendar::new(&lab);
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let [a, b] = &hosts;
    calendar.apply_to(b);
    lab::start(&hosts);
    let _db = App::start(a, "db", "db", "");
    let tunnel = DeviceTunnel::up(&public_device(&lab, 100), &add(a, "alice --for 30d"));

    for (name, error_s) in [("bob", 360), ("carol", -360)] {
        calendar.set_error(b, error_s);
        restart(a);
        eventually(seconds(30), "the host doubts its clock", || {
            let status = a.shell("warren status -o json").json();
            want(status["clock_doubted"] == true, status)
        });

        add(a, &format!("{name} --for 30d"));
        tunnel.reaches(DB, PORT);
        wait_for_state(a, "alice", "connected");
    }
}

#[test]
fn a_guest_that_expires_before_it_is_ready_gets_no_file() {
    let lab = Lab::new("guest-brief");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let _db = App::start(a, "db", "db", "");

    // After a start, an attach first waits for the hosts that were known.
    b.kill_agent();
    a.stop_agent();
    a.start_agent();
    eventually(seconds(20), "the agent answers", || want(a.shell("warren network ls").code == 0, ()));
    a.shell("warren guest add alice --network shop --for 1s").refused(6, &["before it was ready"]);
    wait_until_nothing_is_left(a);

    DeviceTunnel::up(&public_device(&lab, 100), &add(a, "alice --for 1h")).reaches(DB, PORT);
}

#[test]
fn what_keeps_a_guest_out_is_reported() {
    let lab = Lab::new("guest-findings");
    let [a, b] = &mut region(&lab, ["a", "b"], "");
    let _db = App::start(a, "db", "db", "");
    let laptop = public_device(&lab, 100);
    let file = add(b, "alice");

    break_and_undo(
        b,
        ("guest-port-taken", "51900"),
        seconds(20),
        || {
            b.stop_agent();
            let rival = b.netns().enter(|| UdpSocket::bind("0.0.0.0:51900")).unwrap();
            b.restart_agent();
            wait_for_state(b, "alice", "cut-off");
            rival
        },
        drop,
    );
    DeviceTunnel::up(&laptop, &file).reaches(DB, PORT);

    // wg-easy#735, netmaker#1677
    for change in ["guests.port", "no longer 192.0.2.2"] {
        b.stop_agent();
        if change == "guests.port" {
            b.set("guests.port", "443");
        } else {
            b.renumber(9);
        }
        b.restart_agent();
        wait_for_finding(b, ("guest-outdated", change), seconds(20));

        b.shell("warren guest rm alice").ok();
        DeviceTunnel::up(&laptop, &add(b, "alice")).reaches(DB, PORT);
        wait_for_no_finding(b, "guest-outdated", seconds(20));
    }

    break_and_repair(&[b], ("guest-cut-off", "drained"), seconds(30), || {
        b.shell("warren drain --host").ok();
        reboot(b);
        b.shell("warren network rm shop").refused(6, &["has the guest alice"]);
    });
    b.shell("warren guest add bob --network shop").refused(6, &["drained"]);
    wait_until_nothing_is_left(b);
}

#[test]
fn a_guest_that_is_cut_off_from_one_network_keeps_the_other() {
    let lab = Lab::new("guest-subnet");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let _db = App::start(b, "db", "db", "");
    a.shell("warren network create blog --subnet 10.77.0.0/24").ok();
    let wiki = a.container("wiki");
    wiki.join("blog", "wiki", "web");
    let file = add(a, "alice --network blog");

    // As if the file were from a time when the network had another subnet.
    a.stop_agent();
    let book = a.dir().join("state/guests.json");
    fs::write(&book, fs::read_to_string(&book).unwrap().replace("10.77.0.0", "10.78.0.0")).unwrap();
    a.restart_agent();
    wait_for_finding(a, ("guest-outdated", "the subnet of blog"), seconds(20));
    wait_for_state(b, "alice", "cut-off");

    let explain = format!("warren explain alice.guest db:{PORT}");
    let steps = b.shell(&explain).stdout;
    assert!(steps.contains("alice has never connected"), "{steps}");

    let tunnel = DeviceTunnel::up(&public_device(&lab, 100), &file);
    tunnel.reaches(DB, PORT);
    b.shell(&explain).ok();
    let steps = b.shell("warren explain alice.guest wiki").stdout;
    assert!(steps.contains("alice is cut off"), "{steps}");

    a.shell("warren guest rm alice").ok();
    add(a, "alice --network blog");
    wait_for_no_finding(a, "guest-outdated", seconds(20));
}

#[test]
fn a_server_reaches_an_idle_guest_when_a_restored_session_has_expired() {
    let lab = Lab::new("guest-idle");
    let [a] = &region(&lab, ["a"], "");
    let db = App::start(a, "db", "db", "");
    let tunnel = DeviceTunnel::up(&public_device(&lab, 100), &add(a, "alice"));
    let server = db.container.netns().enter(|| TcpListener::bind("0.0.0.0:22")).unwrap();
    let address = tunnel.resolve(DB);
    let mut client = tunnel.netns.enter(|| TcpStream::connect((address, 22))).unwrap();
    let mut session = server.accept().unwrap().0;

    // The session ends after 180 s, and the device would renew it with its keepalive after 200 s.
    restart(a);
    pause(seconds(183));
    session.write_all(b"x").unwrap();
    client.set_read_timeout(Some(seconds(8))).unwrap();
    client.read_exact(&mut [0]).unwrap();
}
