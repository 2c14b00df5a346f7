//! Kernel WireGuard, alone and mixed with the userspace backend. Needs the kernel module: `make e2e-kernel`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tests::clients::traffic::Echo;
use tests::ids::{AP, PN, name};
use tests::underlay::line::{Line, LineShape};
use tests::wait::{patience, timed};
use tests::workloads::first_calls::FirstCaller;
use tests::workloads::pulse::{self, Pulse, PulseStats};
use tests::{Attached, Container, Host, Lab, eventually, seconds, want};

const PORT: u16 = 8080;
/// Combined length of the IPv4 and UDP headers.
const HEADERS: usize = 28;
/// A public key that belongs to no member.
const UNKNOWN_KEY: &str = "YSBzdHJhbmdlciB0byB0aGlzIG5ldHdvcmssIGhlcmU=";
/// How long to wait for the next audit. Audits run every 30 s.
const AUDIT: Duration = seconds(45);

/// Two hosts with the given backends, each with a container that runs an echo server.
struct Fixture {
    // Dropped before the hosts: an echo server keeps its container's namespace alive.
    _echoes: Vec<Echo>,
    webs: Vec<(Container, Attached)>,
    hosts: Vec<Host>,
    lab: Lab,
}

impl Fixture {
    fn new(lab: &str, backends: [&str; 2]) -> Fixture {
        let lab = Lab::new(lab);
        let hosts: Vec<Host> = ["a", "b"].map(|name| lab.host(name)).into();
        for (host, backend) in hosts.iter().zip(backends) {
            host.set("wireguard.backend", backend);
        }
        tests::lab::start(&hosts);
        let webs: Vec<_> = hosts.iter().map(Host::web).collect();
        let echoes = webs.iter().map(|(container, _)| container.echo(PORT)).collect();
        let fixture = Fixture { _echoes: echoes, webs, hosts, lab };
        fixture.both_reach();
        fixture
    }

    fn pulse(&self, from: usize) -> Pulse {
        self.pulse_every(pulse::PERIOD, from)
    }

    fn pulse_every(&self, period: Duration, from: usize) -> Pulse {
        let to = SocketAddr::new(self.webs[1 - from].1.address.into(), PORT);
        Pulse::every(period, self.webs[from].0.netns(), to)
    }

    /// Asserts that the containers reach each other over TCP and with full-size datagrams.
    #[track_caller]
    fn both_reach(&self) {
        for from in [0, 1] {
            let ((container, attached), (other, theirs)) = (&self.webs[from], &self.webs[1 - from]);
            eventually(seconds(20), "the peer is reachable", || {
                let reached = container.ask_tcp(theirs.address, PORT).map_err(|e| e.to_string())?;
                want(reached == other.name(), reached)
            });
            let full = attached.mtu - HEADERS;
            assert_eq!(container.ask_udp(theirs.address, PORT, full).unwrap(), other.name());
            let to = theirs.address6.expect("IPv6 is on");
            assert_eq!(container.ask_udp(to, PORT, 64).unwrap(), other.name());
        }
    }

    /// Runs a command in the first container.
    fn inside(&self, command: &str) -> String {
        self.webs[0].0.netns().run(command)
    }

    /// The peer's endpoint, allowed IPs and latest handshake, from `wg show` in the first container.
    fn peer(&self) -> Vec<String> {
        let shown = self.inside("wg show wg0 dump");
        let line = shown.lines().nth(1).unwrap_or_default();
        line.split('\t').skip(2).take(3).map(str::to_owned).collect()
    }

    fn endpoint(&self) -> String {
        format!("{}:51820", self.webs[1].1.address)
    }

    #[track_caller]
    fn is_clean_after_detach(&self) {
        for (container, _) in &self.webs {
            container.detach(PN).ok();
        }
        self.lab.assert_clean();
    }
}

/// Asserts that at most 10% of the packets were lost. Some loss is expected: on an emulated machine, the echo server
/// and the sender stall in turn and their sockets overflow.
#[track_caller]
fn assert_low_loss(stats: PulseStats) {
    assert!(stats.sent >= 30 && stats.lost <= stats.sent / 10, "{stats:?}");
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn the_kernels_wireguard_is_used_where_it_exists() {
    let fixture = Fixture::new("chosen", ["auto", "kernel"]);
    for (host, (container, attached)) in fixture.hosts.iter().zip(&fixture.webs) {
        assert!(container.netns().run("ip -d link show wg0").contains("wireguard"));
        let status = host.warren(&["status", "-o", "json"]).json();
        assert_eq!(status["wireguard"], "kernel");
        // The engine holds only DNS sockets.
        assert_eq!((&status["engine"]["interfaces"], &status["engine"]["listeners"]), (&0.into(), &1.into()));
        assert!(!tests::host::wg_socket(&attached.member).exists());
        assert!(!container.netns().run("ss -Hlnu").contains(":51820"));
        let binding = host.inner(&format!("bind-{}", attached.member));
        assert!(binding.run("ss -Hlnu").contains(":51820"), "the socket is in the binding namespace");
        assert!(!binding.run("ip -o link").contains("wg0"));
    }
    let own = fixture.inside("wg show wg0 dump");
    let own: Vec<&str> = own.lines().next().unwrap().split('\t').collect();
    assert_eq!((own[1], own[2]), (fixture.webs[0].1.json["public_key"].as_str().unwrap(), "51820"));
    let peer = fixture.peer();
    assert_eq!(peer[0], fixture.endpoint());
    let addresses: Vec<&str> = peer[1].split(',').collect();
    assert!(addresses.contains(&format!("{}/32", fixture.webs[1].1.address).as_str()), "{peer:?}");
    assert_ne!(peer[2], "0", "a handshake has completed");
    assert!(fixture.inside("wg show wg0 persistent-keepalive").trim().ends_with("off"));
    // Another test's new interface has a thread for a moment.
    eventually(seconds(5), "no peer has a kernel thread", || {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let names = processes.filter_map(|entry| std::fs::read_to_string(entry.path().join("comm")).ok());
        let threads: Vec<String> = names.filter(|name| name.starts_with("napi/wg0")).collect();
        want(threads.is_empty(), threads)
    });
    for direction in ["transmit", "receive"] {
        eventually(seconds(5), &format!("the metrics count the bytes to {direction}"), || {
            let bytes = fixture.hosts[0].metric(&format!("warren_wireguard_{direction}_bytes_total"), &[]);
            want(bytes > 1000.0, bytes)
        });
    }
    assert!(
        fixture.hosts[0].get("/metrics").unwrap().body.contains("warren_wireguard_handshake_age_seconds{")
    );
    fixture.is_clean_after_detach();
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn a_host_with_the_module_and_one_without_reach_each_other() {
    for (lab, backends) in [("mixed", ["kernel", "userspace"]), ("mixed-back", ["userspace", "kernel"])] {
        let fixture = Fixture::new(lab, backends);
        let kind = |i: usize| fixture.webs[i].0.netns().run("ip -d link show wg0").contains("wireguard");
        assert_eq!([kind(0), kind(1)], backends.map(|backend| backend == "kernel"));
        for (container, _) in &fixture.webs {
            eventually(seconds(5), "both members are in DNS", || {
                let found = container.addresses(&name(AP, PN));
                want(found.len() == 2, found)
            });
        }
        // A member that attaches after its remote peer also completes the handshake immediately.
        let late = fixture.hosts[0].container("late");
        late.join(PN, AP, "worker");
        assert_eq!(late.ask_tcp(fixture.webs[1].1.address, PORT).unwrap(), fixture.webs[1].0.name());
        late.detach(PN).ok();
        fixture.is_clean_after_detach();
    }
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn traffic_survives_the_death_of_agent_and_engine() {
    let fixture = Fixture::new("outlived", ["kernel", "kernel"]);
    let show = || {
        let of = ["link show wg0", "address show dev wg0", "route show table all dev wg0"];
        of.map(|what| fixture.inside(&format!("ip -o {what}")))
    };
    let (link, host) = (show(), &fixture.hosts[0]);
    let pulses = [fixture.pulse(0), fixture.pulse(1)];
    for both in [false, true] {
        tests::wait::pause(Duration::from_millis(300));
        host.kill_agent();
        if both {
            host.kill_engine();
        }
        tests::wait::pause(Duration::from_millis(300));
        fixture.hosts[0].restart_agent();
        host.assert_nothing_written();
    }
    for stats in pulses.map(Pulse::stop) {
        assert_low_loss(stats);
    }
    assert_eq!(show(), link);
    // Killing both processes closed the DNS listeners, so the restarted agent must open new ones.
    eventually(seconds(10), "names are served", || {
        let found = fixture.webs[0].0.addresses(&name(AP, PN));
        want(found.len() == 2, found)
    });
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn first_calls_in_both_directions_do_not_wait_for_a_second_handshake() {
    let lab = Lab::new("tiebreak");
    let hosts = lab.region(&["a", "b"]);
    let callers = Vec::from_iter((0..8).map(|number| FirstCaller::attach(&hosts[number % 2], number)));
    let _line = Line::insert(lab.underlay(), 1, LineShape { delay_ms: 10, ..LineShape::default() });

    // The table ends with its agent, and the next one installs it again.
    let network = hosts[0].inner(&format!("net-{PN}"));
    hosts[0].kill_agent();
    assert_eq!(network.run("nft list tables"), "");
    hosts[0].restart_agent();
    eventually(seconds(5), "the table is back", || {
        let rules = network.run("nft list ruleset");
        want(rules.contains("queue"), rules)
    });

    let mut times = Vec::new();
    for (position, caller) in callers.iter().enumerate() {
        times.extend(callers[..position].iter().filter_map(|other| caller.meet(other)));
    }
    // Twelve of the 28 pairs share a host.
    assert!(times.len() >= 20, "too many pairs had met before: {times:?}");
    assert!(times.iter().all(|time| *time < seconds(4)), "{times:?}");
}

/// Key rotation must not stall traffic, even though kernel WireGuard supports only one key per interface, and retries a
/// lost handshake initiation only after 5 s.
#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn keys_are_replaced_without_a_pause() {
    // The kernel queues 128 packets until the other host has the new key. That can take two seconds on an emulated
    // machine, so send more slowly there.
    let period = patience(pulse::PERIOD);
    for (lab, backends) in [("rotation", ["kernel", "kernel"]), ("mixed-rotation", ["userspace", "kernel"])] {
        let fixture = Fixture::new(lab, backends);
        let pulses = [0, 1].map(|from| fixture.pulse_every(period, from));
        for round in 0..4 {
            tests::wait::pause(Duration::from_millis(300));
            eventually(seconds(10), "the member has a new key", || {
                let rotated = fixture.hosts[round % 2].warren(&["rotate-keys"]);
                want(rotated.code == 0, &rotated)
            });
        }
        // The command returns before the other host has the new key. Keep sending, so that the last pause is measured
        // too, and the packets that the kernel has queued do not count as lost.
        fixture.both_reach();
        for stats in pulses.map(Pulse::stop) {
            eprintln!("{backends:?}: {stats:?}");
            assert_low_loss(stats);
            assert!(stats.gap < patience(seconds(4)), "{stats:?}");
        }
        fixture.is_clean_after_detach();
    }
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn the_audit_repairs_changed_interfaces() {
    let fixture = Fixture::new("drifted", ["kernel", "kernel"]);
    let key = fixture.webs[1].1.json["public_key"].as_str().unwrap().to_owned();
    let original = fixture.peer()[..2].to_vec();
    fixture.inside(&format!("wg set wg0 peer {key} endpoint 10.240.3.99:7 allowed-ips 10.240.3.99/32"));
    fixture.inside(&format!("wg set wg0 peer {UNKNOWN_KEY} allowed-ips 10.240.3.98/32"));
    eventually(AUDIT, "the peers are restored", || {
        let shown = fixture.inside("wg show wg0 dump");
        want(fixture.peer()[..2] == original && !shown.contains(UNKNOWN_KEY), shown)
    });
    fixture.both_reach();

    let drift = |kind: &str| fixture.hosts[0].metric("warren_drift_total", &[&format!("kind=\"{kind}\"")]);
    assert_eq!((drift("peers"), drift("remove-peers")), (1.0, 1.0), "drift is counted");
    fixture.is_clean_after_detach();
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn a_host_without_state_and_engine_recovers_keys_from_the_kernel() {
    let fixture = Fixture::new("asked", ["kernel", "kernel"]);
    let host = &fixture.hosts[0];
    let (container, lost) = &fixture.webs[0];
    let (pulse, link) = (fixture.pulse(1), fixture.inside("ip -o link show wg0"));
    host.kill_agent();
    host.kill_engine();
    std::fs::remove_dir_all(host.dir().join("state")).unwrap();
    fixture.hosts[0].restart_agent();
    eventually(seconds(10), "the member is restored", || {
        let found = container.addresses(&lost.names[0]);
        want(found == [IpAddr::from(lost.address)], found)
    });
    let again = container.join(PN, AP, "web");
    assert_eq!((&again.member, again.address), (&lost.member, lost.address));
    assert_low_loss(pulse.stop());
    assert_eq!(fixture.inside("ip -o link show wg0"), link);
    // The container's name was lost with the journal, so detach by member id.
    host.warren(&["detach", "--network", PN, &lost.member]).ok();
    fixture.webs[1].0.detach(PN).ok();
    fixture.lab.assert_clean();
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn a_forged_interface_does_not_inherit_a_lost_member() {
    let lab = Lab::new("forged-mark");
    let hosts = lab.region_with_backend(&["a", "b"], "kernel");
    let host = &hosts[0];
    let survivor = host.container("survivor");
    let kept = survivor.join(PN, AP, "web");
    let victim = host.container("victim");
    let lost = victim.join(PN, AP, "web");

    let key_file = host.dir().join("forged.key");
    std::fs::write(&key_file, UNKNOWN_KEY).unwrap();
    let stranger = host.container("stranger");

    host.kill_agent();
    host.kill_engine();
    std::fs::remove_dir_all(host.dir().join("state")).unwrap();
    // A forger can copy everything about the interface but its key.
    victim.netns().run(&format!("wg set wg0 private-key {}", key_file.display()));
    victim.netns().run(&format!("ip link set wg0 netns {}", stranger.netns().path().display()));
    victim.destroy();
    host.restart_agent();

    let events = eventually(seconds(10), "the search has ended", || {
        let events = host.warren(&["events"]).stdout;
        if events.contains(&kept.member) { Ok(events) } else { Err(events) }
    });
    assert!(!events.contains(&lost.member), "{events}");
    assert_eq!(stranger.netns().run("ip -4 address show dev wg0"), "");
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn a_host_switches_between_the_backends() {
    let fixture = Fixture::new("switched", ["userspace", "kernel"]);
    let host = &fixture.hosts[0];
    for (backend, kind) in [("kernel", "wireguard"), ("userspace", "tun")] {
        assert_eq!(host.stop_agent(), 0);
        host.set("wireguard.backend", backend);
        fixture.hosts[0].restart_agent();
        eventually(seconds(10), "the interface uses the new backend", || {
            // The interface is briefly missing.
            let link = fixture.webs[0].0.netns().try_run("ip -d link show wg0").stdout;
            let link = String::from_utf8_lossy(&link).into_owned();
            want(link.contains(kind), link)
        });
        fixture.both_reach();
    }
    fixture.is_clean_after_detach();
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn a_reset_removes_kernel_interfaces() {
    let fixture = Fixture::new("kernel-reset", ["kernel", "kernel"]);
    let host = &fixture.hosts[0];
    let config = host.write_config().display().to_string();
    assert_eq!(host.stop_agent(), 0);
    fixture.both_reach();
    host.run(&tests::process::warren().display().to_string(), &["reset", "--config", &config]).ok();
    let left: Vec<String> =
        fixture.lab.left().into_iter().filter(|w| !w.contains("/b/") && !w.starts_with("b ")).collect();
    assert!(left.is_empty(), "{left:?}");
    fixture.hosts[0].restart_agent();
    let again = fixture.webs[0].0.join(PN, AP, "web");
    // Connect from the remote member. If the new member's first handshake was lost, the new member would wait 5 s
    // before retrying.
    let (_, took) = timed(|| {
        eventually(seconds(10), "the new member is reachable", || {
            let reached = fixture.webs[1].0.ask_tcp(again.address, PORT).map_err(|e| e.to_string())?;
            want(reached == fixture.webs[0].0.name(), reached)
        })
    });
    assert!(took < patience(seconds(4)), "{took:?}");
}
