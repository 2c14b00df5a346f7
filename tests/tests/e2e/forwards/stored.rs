//! `-d`.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::clients::traffic::Echo;
use tests::{Host, Lab, eventually, patience, seconds, want};

use crate::tables::shop::{App, prints, region};

const EXPOSE: &str = "warren expose -d -o json --network shop db 127.0.0.1:5432";
const FORWARD: &str = "warren forward -d -o json --network shop 7001=db:5432";

fn kill_forwards(host: &Host) {
    for pid in host.forward_pids() {
        host.run("kill", &["-9", &pid.to_string()]).ok();
    }
}

/// Takes the port of a forward, as at a boot in which another program is quicker.
fn take_port(host: &Host) -> TcpListener {
    host.stop_agent();
    kill_forwards(host);
    let rival = eventually(seconds(10), "the port is free", || {
        host.netns().enter(|| TcpListener::bind("127.0.0.1:7001")).map_err(|error| error.to_string())
    });
    host.restart_agent();
    rival
}

#[test]
fn stored_forwards_outlast_agents_and_crashes_until_they_are_removed() {
    let lab = Lab::new("stored");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let server = b.netns().enter(|| TcpListener::bind("127.0.0.1:5432")).unwrap();
    for is_new in [true, false] {
        assert_eq!(b.shell(EXPOSE).json()["changed"], is_new);
        assert_eq!(a.shell(FORWARD).json()["changed"], is_new);
    }
    b.shell(&format!("{EXPOSE} 5433")).refused(6, &["stored already", "warren expose rm expose-db.shop"]);
    let pids = [a.forward_pids(), b.forward_pids()].concat();
    assert_eq!(pids.len(), 2);

    let _probe = server.accept().unwrap();
    let mut client = a.netns().enter(|| TcpStream::connect("127.0.0.1:7001")).unwrap();
    client.set_read_timeout(Some(patience(seconds(20)))).unwrap();
    let mut session = server.accept().unwrap().0;
    for host in [a, b] {
        host.stop_agent();
        session.write_all(b"1").unwrap();
        client.read_exact(&mut [0; 1]).unwrap();
        host.restart_agent();
    }
    prints(a, "forward ls", "running");
    session.write_all(b"2").unwrap();
    client.read_exact(&mut [0; 1]).unwrap();
    assert_eq!([a.forward_pids(), b.forward_pids()].concat(), pids);

    kill_forwards(b);
    assert!(client.read(&mut [0; 1]).is_err(), "a broken stream must not look complete");
    prints(b, "expose ls", "running");

    for host in [a, b] {
        let before = host.forward_pids();
        host.shell("warren forward restart").ok();
        let after = host.forward_pids();
        assert!(after.len() == 1 && after != before, "{before:?}, then {after:?}");
    }

    let rival = take_port(a);
    a.shell("warren forward restart 7001").refused(6, &["cannot restart", "Address already in use"]);
    wait_for_finding(a, ("forward-stopped", "Address already in use"), seconds(20));
    drop(rival);
    wait_for_no_finding(a, "forward-stopped", seconds(30));

    a.shell("warren forward rm 7001").ok();
    a.stop_agent();
    a.restart_agent();
    assert!(a.shell("warren forward ls -o json").rows().is_empty() && a.forward_pids().is_empty());

    b.stop_agent();
    b.shell(&format!("warren reset --config {}", b.write_config().display())).ok();
    eventually(seconds(5), "the process has gone", || want(b.forward_pids().is_empty(), ()));
    assert!(!b.dir().join("state/forwards.json").exists());
}

/// `warren down` stops the agent, which may just then be starting a forward again.
#[test]
fn a_forward_that_is_still_starting_ends_with_its_agent() {
    let lab = Lab::new("stored-starting");
    let [a] = &region(&lab, ["a"], "");
    let _server = a.netns().enter(|| TcpListener::bind("127.0.0.1:5432")).unwrap();
    a.shell(EXPOSE).ok();

    for is_crash in [false, true] {
        // The next process waits for this lock during its start.
        let status_file = File::create(a.dir().join("run/forwards/.expose-db.shop")).unwrap();
        status_file.lock().unwrap();
        let old_pids = a.forward_pids();
        kill_forwards(a);
        eventually(seconds(10), "another process starts", || {
            let pids = a.forward_pids();
            want(pids.iter().any(|pid| !old_pids.contains(pid)), pids)
        });

        if is_crash {
            a.kill_agent();
        } else {
            a.stop_agent();
        }
        eventually(seconds(5), "the process has gone", || want(a.forward_pids().is_empty(), is_crash));

        drop(status_file);
        a.restart_agent();
        prints(a, "expose ls", "running");
    }
}

#[test]
fn a_stored_forward_does_not_bring_a_removed_network_back() {
    let lab = Lab::new("stored-removed");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let network = a.shell("warren network create back -o json").json()["network"].clone();
    prints(b, "networks", "back");
    b.shell(&format!("warren forward -d --network {network} 7001=db:5432")).ok();
    b.shell("warren network rm back").refused(6, &["warren forward rm"]);

    let rival = take_port(b);
    eventually(seconds(30), "the network is removed", || {
        let removal = a.shell("warren network rm back");
        want(removal.code == 0, removal)
    });
    wait_for_finding(b, ("forward-stopped", "back was removed"), seconds(30));
    drop(rival);
    b.shell("warren network create back").ok();
    wait_for_no_finding(b, "forward-stopped", seconds(30));

    assert_eq!(b.shell(&format!("warren forward ls --network {network} -o json")).rows().len(), 1);
    assert!(b.shell("warren forward list --network shop -o json").rows().is_empty());
}

#[test]
fn a_forward_reports_an_unknown_name_and_a_missing_rule() {
    let lab = Lab::new("forward-nowhere");
    let [a] = &region(&lab, ["a"], "");
    a.shell("warren network update shop --rules enforce --yes").ok();
    let started = a.shell("warren forward -d --network shop 7001=api:3000");
    wait_for_finding(a, ("target-down", "does not resolve"), seconds(10));
    let _api = App::start(a, "one", "api", "");
    wait_for_no_finding(a, "target-down", seconds(10));

    let _client = a.netns().enter(|| TcpStream::connect("127.0.0.1:7001")).unwrap();
    wait_for_finding(a, ("target-down", "a rule denies"), seconds(10));
    a.shell(started.stderr.split('`').nth(1).unwrap()).ok();
    wait_for_no_finding(a, "target-down", seconds(10));
}

#[test]
fn ports_are_named_in_their_ordinary_forms() {
    let lab = Lab::new("stored-forms");
    let [a] = &region(&lab, ["a"], "");
    for (command, arguments, ports, name) in [
        ("expose", "db 8000-8010", 11, "DB"),
        ("forward", "web:80,443", 2, "web:80,443"),
        ("forward", "web:8000-8002", 3, "localhost:8001"),
        ("forward", "8080=http://web:80", 1, ":8080"),
    ] {
        let started = a.shell(&format!("warren {command} -d -o json --network shop {arguments}")).json();
        assert_eq!(started["ports"].as_array().unwrap().len(), ports);
        a.shell(&format!("warren {command} rm 8080/udp")).refused(4, &["matches 8080/udp"]);
        a.shell(&format!("warren {command} rm 8080,9090")).refused(4, &["matches 8080,9090"]);
        a.shell(&format!("warren {command} rm {name}")).ok();
    }
    a.shell("warren forward -d --network shop 8080=web:80,443").refused(2, &["several ports"]);

    let unclear = a.shell("warren expose -d --network shop nas 192.0.2.1:445 22").ok().stderr.clone();
    assert!(unclear.contains("Write 127.0.0.1:22") && unclear.contains("write 192.0.2.1:22"), "{unclear}");
}

#[test]
fn an_agent_that_would_lose_sight_of_a_forward_refuses_it_and_names_the_capability() {
    const CAUSE: &str = "the agent lacks CAP_SYS_PTRACE";
    let lab = Lab::new("no-ptrace");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let _server = Echo::serve(b.netns(), "db", 5432);
    b.shell(EXPOSE).ok();

    b.stop_agent();
    b.start_agent_without("sys_ptrace");
    b.wait_ready();
    wait_for_finding(b, ("forward-stopped", CAUSE), seconds(30));
    for line in [
        "warren forward -d --network shop 7001=db:5432",
        "warren expose -d --network shop other 127.0.0.1:5432",
        "warren expose --network shop other 127.0.0.1:5432",
    ] {
        b.shell(line).refused(5, &[CAUSE, "--cap-add SYS_PTRACE"]);
    }

    b.stop_agent();
    b.restart_agent();
    super::reaches(&super::client(a), "db", 5432, "db");
    wait_for_no_finding(b, "forward-stopped", seconds(30));
    assert_eq!(b.forward_pids().len(), 1, "a refused forward was stored");
}
