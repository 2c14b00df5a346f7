//! How containers are affected when the agent, the engine or both are killed.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use tests::clients::dns::Poll;
use tests::clients::traffic::Echo;
use tests::ids::{AP, PN, name};
use tests::workloads::pulse::{Pulse, PulseStats};
use tests::{Attached, Container, Host, Lab, eventually, patience, seconds, want};

const PORT: u16 = 8080;

/// Two hosts, each with a container that runs an echo server.
struct Fixture {
    // Dropped before the hosts: an echo server keeps its container's namespace alive.
    echoes: Vec<Echo>,
    webs: Vec<(Container, Attached)>,
    hosts: Vec<Host>,
    lab: Lab,
}

impl Fixture {
    fn new(lab: &str) -> Fixture {
        Fixture::with_backend(lab, "auto")
    }

    fn with_backend(lab: &str, backend: &str) -> Fixture {
        let lab = Lab::new(lab);
        let hosts = lab.region_with_backend(&["a", "b"], backend);
        let webs: Vec<_> = hosts.iter().map(Host::web).collect();
        for (container, _) in &webs {
            eventually(seconds(5), "all members are in DNS", || {
                let found = container.addresses(&name(AP, PN));
                want(found.len() == webs.len(), found)
            });
        }
        let echoes = webs.iter().map(|(container, _)| container.echo(PORT)).collect();
        let fixture = Fixture { echoes, webs, hosts, lab };
        fixture.reaches(0);
        fixture.reaches(1);
        fixture
    }

    fn to(&self, i: usize) -> SocketAddr {
        SocketAddr::new(self.webs[i].1.address.into(), PORT)
    }

    /// Starts sending datagrams from one container to the other.
    fn pulse(&self, from: usize) -> Pulse {
        Pulse::start(self.webs[from].0.netns(), self.to(1 - from))
    }

    #[track_caller]
    fn reaches(&self, from: usize) {
        let (to, container) = (self.webs[1 - from].1.address, &self.webs[from].0);
        eventually(seconds(10), "the peer is reachable", || {
            let reached = container.ask_tcp(to, PORT).map_err(|e| e.to_string())?;
            want(reached == self.webs[1 - from].0.name(), reached)
        });
    }

    /// The complete state of the first container's interface.
    fn link(&self) -> String {
        let show = |what: &str| self.webs[0].0.netns().run(&format!("ip -o {what}"));
        show("link show wg0") + &show("address show dev wg0") + &show("route show table all dev wg0")
    }
}

#[track_caller]
fn nothing_lost(stats: PulseStats) {
    assert!(stats.sent >= 30, "{stats:?}");
    assert_eq!(stats.lost, 0, "{stats:?}");
}

/// Asserts that every lookup returned both members.
#[track_caller]
fn nothing_failed(poll: Poll, webs: &[(Container, Attached)]) -> usize {
    let answers = poll.stop();
    let mut all: Vec<IpAddr> = webs.iter().map(|(_, attached)| attached.address.into()).collect();
    all.sort();
    for (i, answer) in answers.iter().enumerate() {
        let mut answer = answer.clone().unwrap_or_else(|e| panic!("lookup {i} of {}: {e}", answers.len()));
        answer.addresses.sort();
        assert_eq!((answer.code, &answer.addresses), (ResponseCode::NoError, &all), "lookup {i}");
    }
    answers.len()
}

#[test]
fn traffic_survives_an_agent_restart() {
    let fixture = Fixture::new("agent-dies");
    let (host, engine, link) = (&fixture.hosts[0], fixture.hosts[0].engine_pid().unwrap(), fixture.link());
    let pulses = [fixture.pulse(0), fixture.pulse(1)];
    let poll = Poll::dense(fixture.webs[0].0.netns(), &name(AP, PN));
    for round in 0..3 {
        tests::wait::pause(Duration::from_millis(300));
        if round == 2 {
            assert_eq!(host.stop_agent(), 0);
        } else {
            host.kill_agent();
        }
        tests::wait::pause(Duration::from_millis(300));
        // The running engine gets the new setting. Existing interfaces stay on their threads.
        host.set("wireguard.threads", &(round + 1).to_string());
        host.restart_agent();
        host.assert_nothing_written();
    }
    let lookups = nothing_failed(poll, &fixture.webs);
    assert!(lookups >= 50, "only {lookups} lookups were made");
    pulses.into_iter().for_each(|pulse| nothing_lost(pulse.stop()));
    assert_eq!((host.engine_pid(), fixture.link()), (Some(engine), link));
    let status = host.warren(&["status", "-o", "json"]).json();
    assert_eq!(status["engine"]["pid"], engine);
    assert_eq!((&status["engine"]["listeners"], &status["engine"]["threads"]), (&1.into(), &3.into()));
    assert_eq!(host.metric("warren_engine_up", &[]), 1.0);
}

#[test]
fn a_killed_engine_is_replaced_at_once() {
    let fixture = Fixture::new("engine-dies");
    let (host, link) = (&fixture.hosts[0], fixture.link());
    let pulses = [fixture.pulse(0), fixture.pulse(1)];
    let poll = Poll::dense(fixture.webs[0].0.netns(), &name(AP, PN));
    for round in 1..=3 {
        tests::wait::pause(Duration::from_millis(700));
        let killed = host.kill_engine();
        eventually(seconds(10), "a new engine is running", || {
            let status = host.warren(&["status", "-o", "json"]).json();
            let engine = &status["engine"];
            want(engine["pid"].is_i64() && engine["pid"] != killed && engine["restarts"] == round, engine)
        });
    }
    tests::wait::pause(Duration::from_millis(700));
    nothing_failed(poll, &fixture.webs);
    for stats in pulses.map(Pulse::stop) {
        eprintln!("engine killed three times: {stats:?}");
        // Packets encrypted for the old session are lost. The rest are queued.
        assert!(stats.gap < patience(seconds(2)) && stats.lost < stats.sent / 4, "{stats:?}");
    }
    assert_eq!(fixture.link(), link, "the interface, address and routes are unchanged");
    assert_eq!(
        host.metric("warren_reconcile_ops_total", &["kind=\"interface\""]),
        1.0,
        "the interface is created only once, during the attach"
    );

    // The new engine also holds all descriptors, so killing the agent is now safe.
    let pulse = fixture.pulse(1);
    let poll = Poll::dense(fixture.webs[0].0.netns(), &name(AP, PN));
    tests::wait::pause(Duration::from_millis(300));
    host.kill_agent();
    fixture.hosts[0].restart_agent();
    nothing_failed(poll, &fixture.webs);
    nothing_lost(pulse.stop());
}

#[test]
fn killing_agent_and_engine_fails_closed_and_recovers() {
    let fixture = Fixture::with_backend("both-die", "userspace");
    let (container, other) = (&fixture.webs[0].0, fixture.webs[1].1.address);
    fixture.hosts[0].kill_agent();
    fixture.hosts[0].kill_engine();
    eventually(seconds(5), "wg0 disappears when its descriptors are closed", || {
        want(!container.netns().try_run("ip link show wg0").status.success(), "wg0 still exists")
    });
    let error = container.ask_tcp(other, PORT).unwrap_err();
    assert_eq!(
        error.raw_os_error(),
        Some(libc::EHOSTUNREACH),
        "nothing leaves by another interface: {error}"
    );
    fixture.hosts[0].restart_agent();
    fixture.reaches(0);
    fixture.reaches(1);
    eventually(seconds(10), "names are served again", || {
        let found = container.addresses(&name(AP, PN));
        want(found.len() == 2, found)
    });
    assert_eq!(fixture.echoes.len(), 2);
}

#[test]
fn agent_and_engine_release_a_container_that_died_unnoticed() {
    let mut fixture = Fixture::new("went-unseen");
    let host = &fixture.hosts[0];
    let there = || host.netns().try_run("ip link show to-c-a").status.success();
    host.kill_agent();
    fixture.echoes.clear();
    fixture.webs[0].0.destroy();
    tests::wait::pause(Duration::from_millis(500));
    assert!(there(), "the engine keeps the DNS sockets, in case the container is still running");
    fixture.hosts[0].restart_agent();
    eventually(seconds(10), "the namespace and its veth pair are gone", || {
        want(!there(), "the veth pair still exists")
    });
    let status = host.warren(&["status", "-o", "json"]).json();
    assert_eq!((&status["engine"]["interfaces"], &status["engine"]["listeners"]), (&0.into(), &0.into()));
}

#[test]
fn a_reset_removes_everything_and_stops_the_engine() {
    let fixture = Fixture::new("reset");
    let host = &fixture.hosts[0];
    let config = host.write_config().display().to_string();
    let reset = || host.run(&tests::process::warren().display().to_string(), &["reset", "--config", &config]);
    reset().refused(6, &["stop the agent"]);
    fixture.reaches(0);

    assert_eq!(host.stop_agent(), 0);
    fixture.reaches(0);
    let engine = host.engine_pid().unwrap();
    reset().ok();
    eventually(seconds(5), "the engine has exited", || {
        let stat = std::fs::read_to_string(format!("/proc/{engine}/stat")).unwrap_or_default();
        want(stat.is_empty() || stat.contains(") Z "), stat)
    });
    let left: Vec<String> =
        fixture.lab.left().into_iter().filter(|w| !w.contains("/b/") && !w.starts_with("b ")).collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(!host.dir().join("run").exists());

    fixture.hosts[0].restart_agent();
    let again = fixture.webs[0].0.join(PN, AP, "web");
    assert_eq!(fixture.webs[1].0.ask_tcp(again.address, PORT).unwrap(), fixture.webs[0].0.name());
}

#[test]
fn wg_show_works_and_wg_set_is_refused() {
    let fixture = Fixture::with_backend("wg-shows", "userspace");
    tests::process::need(&["wg"]);
    let (own, other) = (&fixture.webs[0].1, &fixture.webs[1].1);
    let key = |attached: &Attached| attached.json["public_key"].as_str().unwrap().to_owned();
    let name = format!("wr{}", &own.member[..12]);
    // Run `wg` on the host, where each interface has a unique name. Inside containers, many are called wg0.
    let shown = fixture.hosts[0].run("wg", &["show", &name, "dump"]).ok().stdout.clone();
    let lines: Vec<Vec<&str>> = shown.lines().map(|line| line.split('\t').collect()).collect();
    assert_eq!((lines.len(), lines[0][1], lines[0][2]), (2, key(own).as_str(), "51820"), "{shown}");
    let (endpoint, allowed) = (format!("{}:51820", other.address), format!("{}/32", other.address));
    assert_eq!((lines[1][0], lines[1][2]), (key(other).as_str(), endpoint.as_str()), "{shown}");
    assert!(lines[1][3].split(',').any(|address| address == allowed) && lines[1][4] != "0", "{shown}");
    let set = fixture.hosts[0].run("wg", &["set", &name, "listen-port", "7"]);
    assert!(set.code != 0 && set.stderr.contains("not permitted"), "{set:?}");
    fixture.reaches(0);
    fixture.webs[0].0.detach(PN).ok();
    eventually(seconds(5), "the member's WireGuard socket is removed", || {
        want(!tests::host::wg_socket(&own.member).exists(), "the socket still exists")
    });
}

#[test]
fn the_namespace_of_an_ended_container_is_freed_with_or_without_an_agent() {
    let lab = Lab::new("freed");
    let host = &lab.region(&["a"])[0];
    let attach = |n: u8| {
        let pair = [host.bare_container(&format!("mount{n}")), host.container_of_process(&format!("pid{n}"))];
        for container in &pair {
            container.join(PN, AP, "web");
            let (name, netns) = (container.name(), container.netns().path().display());
            host.netns().run(&format!("ip link add {name} type veth peer name witness netns {netns}"));
        }
        pair
    };
    // The host's end of the veth disappears only when the kernel destroys the namespace.
    let end = |pair: [Container; 2]| {
        pair.iter().for_each(Container::destroy);
        // Like `ip netns delete`, also delete the mount point. The engine cannot detect an unmount alone.
        std::fs::remove_file(pair[0].netns().path()).unwrap();
        eventually(seconds(10), "the namespaces are freed", || {
            let links = host.netns().run("ip -br link");
            want(pair.iter().all(|container| !links.contains(container.name())), links)
        });
    };
    let [first, second, running] = [1, 2, 3].map(attach);
    end(first);
    // The descriptors used to detect a container's exit must survive a restart of the agent and of the engine.
    host.kill_agent();
    host.restart_agent();
    host.kill_engine();
    eventually(seconds(10), "the engine is replaced", || {
        let restarts = host.metric("warren_engine_restarts_total", &[]);
        want(restarts == 1.0, restarts)
    });
    host.kill_agent();
    end(second);
    for container in &running {
        container.netns().run("ip link show wg0");
    }
}
