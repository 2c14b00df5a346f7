//! A revoked host is permanently excluded, even by hosts that were offline at the time.

use std::net::SocketAddr;
use std::time::Duration;

use tests::ids::{AP, PN};
use tests::wait::pause;
use tests::workloads::pulse::Pulse;
use tests::{Attached, Container, Host, Lab, eventually, patience, seconds, want};

const PORT: u16 = 8080;
/// Interval between datagrams.
const PERIOD: Duration = Duration::from_millis(10);

/// Whether a host's view contains the named host.
fn knows(observer: &Host, name: &str) -> bool {
    observer.warren(&["hosts", "-o", "json"]).rows().iter().any(|row| row["host"] == name)
}

fn events(host: &Host, kind: &str) -> Vec<String> {
    let events = host.warren(&["events", "-o", "json"]).rows();
    let ours = events.iter().filter(|event| event["kind"] == kind);
    ours.map(|event| event["detail"].as_str().unwrap().to_owned()).collect()
}

fn reaches(from: &Container, to: &Attached) -> bool {
    from.ask_tcp(to.address, PORT).is_ok()
}

#[track_caller]
fn all_reach(members: &[(Container, Attached)]) {
    for (from, _) in members {
        for (other, to) in members {
            eventually(seconds(10), &format!("{} reaches {}", from.name(), other.name()), || {
                want(reaches(from, to), "no answer")
            });
        }
    }
}

/// Asserts that the hosts have removed the revoked host from their views, DNS and kernels.
#[track_caller]
fn assert_excluded(
    hosts: &[&Host],
    members: &[(Container, Attached)],
    (revoked, member): &(Container, Attached),
) {
    let name = format!("{AP}.{PN}.private-network.internal");
    for (host, (client, _)) in hosts.iter().zip(members) {
        eventually(seconds(5), &format!("{} has removed c", host.name()), || {
            let names = client.addresses(&name);
            want(!knows(host, "c") && !names.contains(&member.address.into()), names)
        });
        // The kernel is updated shortly after the view.
        eventually(seconds(1), "the revoked host's member is unreachable", || {
            want(!reaches(client, member), client.name())
        });
    }
    for (client, to) in members {
        eventually(seconds(1), "the revoked host cannot reach other members", || {
            want(!reaches(revoked, to), client.name())
        });
    }
}

#[test]
fn a_revoked_host_is_out_within_a_second_and_stays_out() {
    let lab = Lab::new("revocation");
    let hosts = lab.region(&["a", "b", "c", "d"]);
    let [a, b, c, d] = &hosts[..] else { unreachable!() };
    let mut members: Vec<(Container, Attached)> = hosts.iter().map(Host::web).collect();
    let _echoes: Vec<_> = members.iter().map(|(container, _)| container.echo(PORT)).collect();
    all_reach(&members);
    let ca = lab.dir().join("region").display().to_string();
    let revoke = |host: &Host, name: &str| host.warren(&["region", "revoke", name, "--dir", &ca]);
    revoke(a, "x").refused(4, &["no host x"]);
    revoke(a, "a").refused(6, &["another host"]);
    a.warren(&["region", "revoke", "c"]).refused(5, &["no signing key", "--dir"]);

    // One host is offline and receives the revocation later.
    d.cut();
    eventually(seconds(20), "d is dead", || {
        let rows = a.warren(&["hosts", "-o", "json"]).rows();
        want(rows.iter().any(|row| row["host"] == "d" && row["liveness"] == "dead"), rows)
    });
    let (to, from) = (SocketAddr::new(members[2].1.address.into(), PORT), members[0].0.netns());
    let pulses = [
        Pulse::every(PERIOD, from, to),
        Pulse::every(PERIOD, members[2].0.netns(), SocketAddr::new(members[1].1.address.into(), PORT)),
    ];
    let note = revoke(a, "c").ok().stderr.clone();
    assert!(note.contains("out of reach trust c") && note.ends_with(": d\n"), "{note}");
    pause(seconds(2));
    for stats in pulses.map(Pulse::stop) {
        let reached = PERIOD * (stats.sent - stats.lost) as u32;
        assert!(!reached.is_zero() && reached < patience(seconds(1)), "reached for {reached:?}: {stats:?}");
    }
    let away = members.pop().unwrap();
    let revoked = members.pop().unwrap();
    assert_excluded(&[a, b], &members, &revoked);
    for host in [a, b, c] {
        assert_eq!(events(host, "host-revoked"), ["host c was revoked"], "{}", host.name());
    }
    let status = c.warren(&["status", "--check"]);
    assert!(status.code == 7 && status.stdout.contains("revoked this host"), "{status:?}");
    let shown = b.warren(&["region", "show", "-o", "json"]).json();
    assert_eq!(shown["revocations"][0]["host"], "c");

    // The host that was offline still lists the revoked host, and drops it as soon as it reconnects.
    d.heal();
    members.push(away);
    assert_excluded(&[a, b, d], &members, &revoked);
    all_reach(&members);

    // The revocation survives restarts.
    for host in &hosts {
        host.kill_agent();
        let _ = std::fs::remove_file(host.dir().join("state/starts"));
        host.start_agent();
    }
    for host in [a, b, d] {
        host.wait_ready();
        host.wait_hosts(3);
    }
    c.wait_serving();
    pause(seconds(3));
    assert_excluded(&[a, b, d], &members, &revoked);
    assert!(c.warren(&["status"]).ok().stdout.contains("revoked this host"));
    let late = c.container("late");
    late.attach(PN, AP, &["--type", "web"]).refused(6, &["host c was revoked"]);

    // The host can rejoin with a new key.
    c.kill_agent();
    std::fs::remove_file(lab.dir().join("region/c.key")).unwrap();
    c.issue(&lab.dir().join("region"), &["--force"]).ok();
    c.restart_agent();
    for host in &hosts {
        host.wait_hosts(4);
    }
    members.push(revoked);
    all_reach(&members);
    for (container, _) in &members {
        container.detach(PN).ok();
    }
    lab.assert_clean();
}

#[test]
fn a_revocation_succeeds_only_when_other_hosts_have_it() {
    let lab = Lab::new("revocation-alone");
    let hosts = lab.region(&["a", "b", "c"]);
    let [a, b, c] = &hosts[..] else { unreachable!() };
    a.make_issuer();
    let members = [a.web(), c.web()];
    let _echoes = members.each_ref().map(|(container, _)| container.echo(PORT));
    all_reach(&members);
    // The thief stops the agent, so that it does not remove its own peers.
    c.kill_agent();
    b.cut();
    // With only the saved records of the others, an agent normally removes no peers.
    a.stop_agent();
    a.start_agent();
    a.wait_serving();
    all_reach(&members);
    let revoke = || a.warren(&["region", "revoke", "c"]);
    let alone = revoke();
    assert!(alone.code == 7 && alone.stderr.contains("not confirmed"), "{alone:?}");
    assert!(!reaches(&members[1].0, &members[0].1));

    a.kill_agent();
    std::fs::write(a.dir().join("state/statements.json"), "").unwrap();
    std::fs::remove_file(a.dir().join("state/starts")).unwrap();
    a.start_agent();
    a.wait_serving();
    assert_eq!(a.warren(&["region", "show", "-o", "json"]).json()["revocations"][0]["host"], "c");
    b.heal();
    eventually(seconds(30), "b confirms", || {
        let again = revoke();
        want(again.code == 0 && again.stdout == "revoked c on 2 of 2 hosts\n", again)
    });
    b.cut();
    let silent = revoke();
    assert!(silent.code == 7 && silent.stdout.contains("on 1 of 2 hosts\nnot on b: "), "{silent:?}");
}
