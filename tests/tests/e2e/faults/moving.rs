//! Attaches while the agent restarts to take another address.

use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;
use std::{fs, thread};

use tests::ids::{AP, PN};
use tests::process::{self, Place};
use tests::programs::docker::{Docker, IMAGE};
use tests::{Host, Lab, eventually, seconds, want};

/// Two hosts. The second one detects its address, and the first one does not hear it there.
fn hosts(lab: &Lab) -> [Host; 2] {
    let [a, mut b] = ["a", "b"].map(|name| lab.host(name));
    b.add_default_route();
    a.ignore(&b);
    a.start_agent();
    [a, b]
}

fn start(host: &Host) {
    host.start_agent();
    eventually(seconds(20), "the agent answers", || want(host.warren(&["ps"]).code == 0, host.log()));
}

/// Starts an agent whose attaches wait: after many starts, it delays its join by a minute. The next agent does not.
fn start_delayed(host: &Host) {
    let starts = host.dir().join("state/starts");
    fs::create_dir_all(host.dir().join("state")).unwrap();
    fs::write(&starts, format!("{} ", UNIX_EPOCH.elapsed().unwrap().as_secs()).repeat(15)).unwrap();
    start(host);
    fs::remove_file(starts).unwrap();
}

/// `ss` has to run in the caller's namespace.
fn wait_for_caller(mut ss: Command, socket: &Path) {
    ss.args(["-Hx", "src"]).arg(socket);
    eventually(seconds(20), "a caller is connected to the agent", || {
        let connections = ss.output().unwrap();
        want(!connections.stdout.is_empty(), connections)
    });
}

#[test]
fn attaches_wait_while_the_agent_restarts_itself_at_another_address() {
    let lab = Lab::new("moving");
    let [a, b] = &hosts(&lab);
    let (docker, container) = (Docker::start(b), b.container("plain"));
    start(b);
    docker.network("shop", PN, &[]);
    let create = format!("create --name web --stop-signal KILL --network shop {IMAGE} sleep 100000");
    docker.run(&create.split(' ').collect::<Vec<_>>()).ok();
    b.stop_agent();
    start_delayed(b);
    thread::scope(|scope| {
        let started = scope.spawn(|| docker.run(&["start", "web"]));
        wait_for_caller(b.netns().command("ss"), docker.plugin());
        let calls = [started, scope.spawn(|| container.attach(PN, AP, &[]))];
        wait_for_caller(process::command("ss", Place::Here), &b.socket());
        b.netns().run("ip address add 192.0.2.9/24 dev eth0");
        b.netns().run(&format!("ip route add {} dev eth0 src 192.0.2.9", a.address()));
        let mut failed = Vec::new();
        eventually(seconds(60), "both calls have ended", || {
            // A command that starts between the two agents waits too.
            failed.push(b.warren(&["ps"]));
            want(calls.iter().all(|call| call.is_finished()), b.log())
        });
        failed.extend(calls.map(|call| call.join().unwrap()));
        failed.retain(|outcome| outcome.code != 0);
        assert!(failed.is_empty(), "{failed:#?}");
    });
    assert!(b.log().contains("restarting at 192.0.2.9"), "the calls did not span a restart");
    let (client, _) = a.web();
    eventually(seconds(20), "the other host reaches both containers", || {
        let members = b.warren(&["ps", "-o", "json"]).rows();
        let addresses =
            members.iter().filter_map(|m| m["address"].as_str()?.parse::<std::net::IpAddr>().ok());
        want(addresses.filter(|address| client.ping(*address, 56)).count() == 2, &members)
    });
}

#[test]
fn an_attach_waits_for_the_agent_that_a_supervisor_starts_at_the_new_address() {
    let lab = Lab::new("moved");
    let [_a, mut b] = hosts(&lab);
    let container = b.container("plain");
    start_delayed(&b);
    thread::scope(|scope| {
        let attach = scope.spawn(|| container.attach(PN, AP, &[]));
        wait_for_caller(process::command("ss", Place::Here), &b.socket());
        b.renumber(9);
        assert_eq!(b.wait_end(), 1);
        assert!(!attach.is_finished(), "{:?}", attach.join());
        b.start_agent();
        attach.join().unwrap().ok();
    });
    assert_eq!(b.members().len(), 1);
}
