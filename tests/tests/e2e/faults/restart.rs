//! Agent restarts and host failures do not affect containers on other hosts.

use std::net::IpAddr;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use rustix::process::Signal;
use tests::clients::dns::{Poll, Reply};
use tests::ids::{AP, AP2, PN, name};
use tests::{Attached, Container, Host, Lab, eventually, seconds, want};

const PORT: u16 = 8080;

/// Minimum number of lookups that a poll must make. Each poll runs for at least a second, at 25 lookups per second.
const LOOKUPS_MIN: usize = 25;

/// Attaches one `web` member of the same app on each host, and waits until all are in DNS.
fn webs(hosts: &[Host]) -> Vec<(Container, Attached)> {
    let webs: Vec<_> = hosts.iter().map(Host::web).collect();
    let all = name(AP, PN);
    for (container, _) in &webs {
        eventually(seconds(5), "all members are in DNS", || {
            let found = container.addresses(&all);
            want(found.len() == webs.len(), found)
        });
    }
    webs
}

fn address(attached: &Attached) -> IpAddr {
    attached.address.into()
}

/// Panics unless every lookup succeeded and included `address`.
#[track_caller]
fn never_missing(answers: &[Result<Reply, String>], address: IpAddr) {
    assert!(answers.len() >= LOOKUPS_MIN, "only {} lookups were made", answers.len());
    for (i, answer) in answers.iter().enumerate() {
        let good =
            answer.as_ref().is_ok_and(|a| a.code == ResponseCode::NoError && a.addresses.contains(&address));
        assert!(good, "lookup {i} of {}: {answer:?}", answers.len());
    }
}

/// What happens to the agent of the first host in [`names_stay`].
enum Restart {
    Killed,
    Stopped,
}

/// Restarts the first host's agent while containers on the other two hosts resolve its member.
fn names_stay(restart: Restart) {
    let lab = Lab::new("names-stay");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    // Use the production interval, with which a host is declared dead after 4 to 6 s of silence.
    for host in &hosts {
        host.set("gossip.interval_ms", "500");
    }
    tests::lab::start(&hosts);
    let webs = webs(&hosts);
    let polled = webs[0].1.names[0].clone();
    let polls: Vec<Poll> = webs[1..].iter().map(|(c, _)| Poll::start(c.netns(), &polled)).collect();
    let (generation, echo) = (generation(&hosts[1], "a"), webs[0].0.echo(PORT));
    match restart {
        Restart::Killed => hosts[0].kill_agent(),
        Restart::Stopped => assert_eq!(hosts[0].stop_agent(), 0),
    }
    // Stay down for longer than a supervisor needs to notice a crash.
    tests::wait::pause(seconds(2));
    hosts[0].start_agent();
    hosts[0].wait_ready();
    eventually(seconds(10), "the other hosts see the new generation", || {
        let now = self::generation(&hosts[1], "a");
        want(now > generation, (generation, now))
    });
    tests::wait::pause(seconds(1));
    for poll in polls {
        never_missing(&poll.stop(), address(&webs[0].1));
    }
    assert_member_intact(&hosts[0], &webs);
    drop(echo);
}

/// Checks that the host's container resolves all members and is still reachable at the same address.
#[track_caller]
fn assert_member_intact(host: &Host, webs: &[(Container, Attached)]) {
    let (own, attached) = &webs[0];
    let mut all: Vec<IpAddr> = webs.iter().map(|(_, a)| address(a)).collect();
    all.sort();
    eventually(seconds(10), "the host's container resolves all names", || {
        let found = own.addresses(&name(AP, PN));
        want(found == all, found)
    });
    let row = host.members().into_iter().find(|row| row["member"] == attached.member.as_str());
    let row = row.unwrap_or_else(|| panic!("{} is no longer a member", attached.member));
    assert_eq!(row["address"], attached.address.to_string());
    assert_eq!(row["state"], "ready");
    let again = own.attach(PN, AP, &[]).json();
    assert_eq!(again["member"], attached.member.as_str(), "a repeated attach returns the existing member");
    for (peer, theirs) in &webs[1..] {
        eventually(seconds(10), &format!("{} reaches {}", peer.name(), own.name()), || {
            let reached = peer.ask_tcp(attached.address, PORT).map_err(|e| e.to_string())?;
            want(reached == own.name(), reached)
        });
        let _echo = peer.echo(PORT);
        assert_eq!(own.ask_tcp(theirs.address, PORT).unwrap(), peer.name());
    }
}

/// The generation of the host named `of`, as seen by `host`.
fn generation(host: &Host, of: &str) -> u64 {
    let rows = host.warren(&["hosts", "-o", "json"]).rows();
    rows.iter().find(|row| row["host"] == of).and_then(|row| row["generation"].as_u64()).unwrap_or(0)
}

#[test]
fn names_resolve_while_an_agent_is_killed_and_restarted() {
    names_stay(Restart::Killed);
}

#[test]
fn names_resolve_while_an_agent_is_stopped_and_restarted() {
    names_stay(Restart::Stopped);
}

#[test]
fn a_suspended_agent_declares_no_host_dead() {
    let lab = Lab::new("still");
    let hosts = lab.region(&["a", "b", "c"]);
    let webs = webs(&hosts);
    let echo = webs[0].0.echo(PORT);
    hosts[0].signal_agent(Signal::STOP);
    eventually(seconds(20), "the other hosts declare the suspended host dead", || {
        let found = webs[1].0.addresses(&name(AP, PN));
        want(found.len() == 2, found)
    });
    tests::wait::pause(seconds(1));
    hosts[0].signal_agent(Signal::CONT);
    // The other hosts are not declared dead: this agent was the one that stalled.
    let poll = Poll::start(webs[0].0.netns(), &webs[1].1.names[0]);
    eventually(seconds(20), "the other hosts see the resumed host as alive", || {
        let found = webs[1].0.addresses(&name(AP, PN));
        want(found.len() == 3, found)
    });
    tests::wait::pause(seconds(1));
    never_missing(&poll.stop(), address(&webs[1].1));
    assert_member_intact(&hosts[0], &webs);
    drop(echo);
}

#[test]
fn a_dead_hosts_names_disappear_until_it_returns() {
    let lab = Lab::new("loss");
    let hosts = lab.region(&["a", "b", "c"]);
    let webs = webs(&hosts);
    let all = name(AP, PN);
    let (lost, kept) = (&webs[0], &webs[1..]);
    let witness = Poll::start(kept[0].0.netns(), &kept[1].1.names[0]);

    hosts[0].cut();
    hosts[0].kill_agent();
    for (container, _) in kept {
        eventually(seconds(10), "the dead host leaves DNS", || {
            let numbered = container.addresses(&lost.1.names[0]);
            want(numbered.is_empty() && container.addresses(&all).len() == 2, numbered)
        });
        assert_eq!(
            container.lookup(&lost.1.names[0], hickory_proto::rr::RecordType::A).unwrap().code,
            ResponseCode::NXDomain
        );
    }
    let echo = kept[1].0.echo(PORT);
    assert_eq!(kept[0].0.ask_tcp(kept[1].1.address, PORT).unwrap(), kept[1].0.name());
    drop(echo);
    never_missing(&witness.stop(), address(&kept[1].1));
    is_reported_dead(&hosts[1], "a", &lost.1);
    stays_dead_after_a_restart(&hosts[1], kept, &lost.1);

    hosts[0].heal();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    for (container, _) in kept {
        eventually(seconds(15), "the host's names return to DNS", || {
            let found = container.addresses(&lost.1.names[0]);
            want(found == [address(&lost.1)], found)
        });
    }
    let _echo = lost.0.echo(PORT);
    assert_member_intact(&hosts[0], &webs);
}

/// Asserts that every status output reports the dead host.
#[track_caller]
fn is_reported_dead(host: &Host, dead: &str, member: &Attached) {
    let status = host.warren(&["status", "--check"]);
    assert_eq!(status.code, 7, "{status:?}");
    assert!(status.stdout.contains(&format!("host {dead} has been dead for")), "{status:?}");
    let ps = host.warren(&["ps", "--all"]).ok().stdout.clone();
    let row = ps.lines().find(|line| line.contains(&member.member)).unwrap_or_else(|| panic!("{ps}"));
    assert!(row.contains("unreachable"), "{ps}");
    let events = host.warren(&["events", "-o", "json"]).rows();
    assert!(events.iter().any(|event| event["kind"] == "host-dead"), "{events:?}");
    assert!(host.log().contains(&format!("host {dead} is dead")));
    assert_eq!(host.get("/readyz").unwrap().status, 200, "this host is healthy");
}

/// Asserts that a restarted agent still treats a dead host as dead, after loading it from disk and from other hosts.
#[track_caller]
fn stays_dead_after_a_restart(host: &Host, webs: &[(Container, Attached)], dead: &Attached) {
    eventually(seconds(5), "the dead host is saved to disk", || {
        let view = std::fs::read_to_string(host.dir().join("state/view.json")).map_err(|e| e.to_string())?;
        let hosts: Vec<serde_json::Value> = serde_json::from_str(&view).map_err(|e| e.to_string())?;
        want(hosts.iter().any(|host| host["down_ms"].is_u64()), view)
    });
    let poll = Poll::start(webs[0].0.netns(), &name(AP, PN));
    host.kill_agent();
    host.restart_agent();
    // Wait longer than the grace period for a newly discovered host.
    tests::wait::pause(seconds(3));
    let answers = poll.stop();
    let found: Vec<_> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
    assert!(found.iter().any(|answer| answer.addresses.contains(&address(&webs[1].1))), "{found:?}");
    assert!(!found.iter().any(|answer| answer.addresses.contains(&address(dead))), "a dead host is in DNS");
}

#[test]
fn a_healed_partition_leaves_one_region() {
    let lab = Lab::new("cut");
    let hosts = lab.region(&["a", "b", "c"]);
    let webs = webs(&hosts);
    hosts[0].cut();
    eventually(seconds(10), "the other hosts see the isolated host as down", || {
        let found = webs[1].0.addresses(&name(AP, PN));
        want(found.len() == 2, found)
    });
    eventually(seconds(10), "the host reports its isolation", || {
        let answer = hosts[0].get("/readyz").map_err(|e| e.to_string())?;
        want(answer.status == 503 && answer.body.contains("no other host is responding"), &answer)
    });
    eventually(seconds(2), "an isolated host keeps its DNS records", || {
        let found = webs[0].0.addresses(&name(AP, PN));
        want(found.len() == 3, found)
    });
    // Attaches still work during the partition.
    let there = hosts[1].container("there");
    let there_joined = there.join(PN, AP2, "web");

    hosts[0].heal();
    for host in &hosts {
        host.wait_hosts(3);
        host.wait_ready();
    }
    eventually(seconds(10), "the member attached during the partition resolves", || {
        let found = webs[0].0.addresses(&there_joined.names[0]);
        want(found == [address(&there_joined)], found)
    });
    let _echo = webs[0].0.echo(PORT);
    assert_member_intact(&hosts[0], &webs);
}

#[test]
fn a_container_that_died_while_the_agent_was_down_is_removed() {
    let lab = Lab::new("missed");
    let hosts = lab.region(&["a", "b"]);
    let webs = webs(&hosts);
    let kept = hosts[0].container("kept");
    let kept_joined = kept.join(PN, AP2, "web");
    hosts[0].kill_agent();
    webs[0].0.destroy();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    eventually(seconds(10), "the dead container leaves DNS on all hosts", || {
        let found = webs[1].0.addresses(&name(AP, PN));
        want(found == [address(&webs[1].1)], found)
    });
    eventually(seconds(5), "the dead container's kernel objects are removed", || {
        let binding = hosts[0].inner(&format!("bind-{}", webs[0].1.member));
        want(!binding.path().exists(), binding.path())
    });
    let _echo = kept.echo(PORT);
    eventually(seconds(5), "the other container still works", || {
        let reached = webs[1].0.ask_tcp(kept_joined.address, PORT).map_err(|e| e.to_string())?;
        want(reached == "kept", reached)
    });
}

#[test]
fn an_agent_killed_during_an_attach_leaves_nothing_behind() {
    let lab = Lab::new("amid");
    let hosts = lab.region(&["a", "b"]);
    let far = hosts[1].container("far");
    let far_member = far.join(PN, AP2, "web");
    let echo = far.echo(PORT);
    for delay_ms in [0, 4, 8, 12, 16, 20, 30, 45, 70, 120] {
        let container = hosts[0].container(&format!("c{delay_ms}"));
        std::thread::scope(|scope| {
            let attach = scope.spawn(|| container.attach(PN, AP, &[]));
            tests::wait::pause(Duration::from_millis(delay_ms));
            hosts[0].kill_agent();
            hosts[0].restart_agent();
            // A command that has reached the old agent goes on with the new one.
            let outcome = attach.join().unwrap();
            assert!([0, 3].contains(&outcome.code), "{delay_ms} ms: {outcome:?}");
        });
        let member = container.join(PN, AP, "web");
        assert_eq!(member.ifname, "wg0", "{delay_ms} ms: the first attempt left no interface");
        eventually(seconds(5), &format!("{delay_ms} ms: the second attach works"), || {
            let reached = container.ask_tcp(far_member.address, PORT).map_err(|e| e.to_string())?;
            want(reached == "far", reached)
        });
        container.detach(PN).ok();
        eventually(seconds(20), &format!("{delay_ms} ms: nothing is left"), || {
            let left: Vec<String> = lab
                .left()
                .into_iter()
                .filter(|what| !what.contains("/b/") && !what.starts_with("b "))
                .collect();
            want(left.is_empty(), left)
        });
    }
    drop(echo);
    far.detach(PN).ok();
    lab.assert_clean();
}

#[test]
fn a_partially_created_namespace_is_removed() {
    let lab = Lab::new("half");
    let hosts = lab.region(&["a"]);
    let container = hosts[0].container("c1");
    let member = container.join(PN, AP, "web");
    hosts[0].kill_agent();
    container.destroy();
    // Simulate an agent that died between creating the file and mounting the namespace on it.
    hosts[0].inner(&format!("bind-{}", member.member)).unmount();
    hosts[0].start_agent();
    hosts[0].wait_ready();
    lab.assert_clean();
}
