//! WireGuard key rotation under traffic.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tests::clients::traffic::Echo;
use tests::ids::{AP, PN};
use tests::workloads::flow::Flow;
use tests::workloads::pulse::{Pulse, PulseStats};
use tests::{Attached, Container, Host, Lab, eventually, patience, seconds, want};

const PORT: u16 = 8080;
const ROUNDS: usize = 12;

/// Two containers on host a and one on host b, each with an echo server.
struct Fixture {
    // Dropped before the hosts: an echo server keeps its container's namespace alive.
    _echoes: Vec<Echo>,
    members: Vec<(Container, Attached)>,
    hosts: Vec<Host>,
    _lab: Lab,
}

impl Fixture {
    fn new(lab: &str, backend: &str) -> Fixture {
        let lab = Lab::new(lab);
        let hosts = lab.region_with_backend(&["a", "b"], backend);
        let members: Vec<_> = [(0, "c1"), (0, "c2"), (1, "c3")]
            .map(|(host, name)| {
                let container = hosts[host].container(name);
                let attached = container.join(PN, AP, "web");
                (container, attached)
            })
            .into();
        let echoes = members.iter().map(|(container, _)| container.echo(PORT)).collect();
        let fixture = Fixture { _echoes: echoes, members, hosts, _lab: lab };
        for (from, to) in PAIRS {
            fixture.reaches(from, to);
        }
        fixture
    }

    fn address(&self, member: usize) -> SocketAddr {
        SocketAddr::new(self.members[member].1.address.into(), PORT)
    }

    #[track_caller]
    fn reaches(&self, from: usize, to: usize) {
        eventually(seconds(10), "the peer is reachable", || {
            let reached = self.members[from].0.ask_tcp(self.members[to].1.address, PORT);
            let reached = reached.map_err(|e| e.to_string())?;
            want(reached == self.members[to].0.name(), reached)
        });
    }

    /// Rotates the keys of a host's members. The command first waits until the other host has received the keys from
    /// the previous rotation.
    #[track_caller]
    fn rotate(&self, host: usize, member: &[&str]) -> Vec<Value> {
        let outcome = self.hosts[host].warren(&[&["rotate-keys", "-o", "json"], member].concat());
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome.rows()
    }
}

/// Sender and receiver indexes. They cover both directions, within one host and between hosts.
const PAIRS: [(usize, usize); 4] = [(0, 1), (1, 0), (0, 2), (2, 0)];

#[test]
fn no_packet_is_lost_while_keys_are_replaced() {
    for stats in rotate_under_traffic("userspace") {
        assert_eq!(stats.lost, 0, "{stats:?}");
    }
}

/// The kernel drops the packets of a peer whose key is replaced, so the manual promises only this much.
#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel"]
fn connections_survive_while_the_kernels_keys_are_replaced() {
    for stats in rotate_under_traffic("kernel") {
        // A lost handshake would cost 5 s.
        assert!(stats.gap < seconds(4) && stats.lost <= stats.sent / 10, "{stats:?}");
    }
}

/// Checks that no connection breaks. Returns what has become of the datagrams between each pair.
fn rotate_under_traffic(backend: &str) -> Vec<PulseStats> {
    let fixture = Fixture::new("rotation", backend);
    let traffic = PAIRS.map(|(from, to)| {
        let (netns, to) = (fixture.members[from].0.netns(), fixture.address(to));
        let pulse = Pulse::every(patience(Duration::from_millis(2)), netns, to);
        (pulse, Flow::start(netns, to, 20_000, patience(Duration::from_millis(5))))
    });
    let mut keys = BTreeSet::new();
    for _ in 0..ROUNDS {
        // Rotate on both hosts at the same time.
        let rotated = std::thread::scope(|scope| {
            let other = scope.spawn(|| fixture.rotate(1, &[]));
            [fixture.rotate(0, &[]), other.join().unwrap()].concat()
        });
        assert_eq!(rotated.len(), 3, "{rotated:?}");
        keys.extend(rotated.iter().map(|row| row["public_key"].as_str().unwrap().to_owned()));
    }
    let mut datagrams = Vec::new();
    for ((pulse, flow), (from, to)) in traffic.into_iter().zip(PAIRS) {
        let (stats, blocks) = (pulse.stop(), flow.rounds());
        let longest = flow.stop().unwrap_or_else(|e| panic!("the connection from {from} to {to} broke: {e}"));
        eprintln!("{from} to {to}: {stats:?}, {blocks} blocks, the slowest took {longest:?}");
        assert!(stats.sent >= 200 && blocks >= 50, "{stats:?}, {blocks} blocks");
        datagrams.push(stats);
    }
    assert_eq!(keys.len(), 3 * ROUNDS, "every key is new");
    assert_eq!(fixture.hosts[0].metric("warren_key_rotations_total", &[]), (2 * ROUNDS) as f64);
    let events = fixture.hosts[0].warren(&["events", "-o", "json"]).rows();
    assert_eq!(events.iter().filter(|event| event["kind"] == "key-rotated").count(), 2 * ROUNDS);
    datagrams
}

#[test]
fn a_rotation_waits_for_hosts_that_are_down_and_survives_restarts() {
    // Only the engine promises to lose no packet.
    let fixture = Fixture::new("rotation-restarts", "userspace");
    let (a, b) = (&fixture.hosts[0], &fixture.hosts[1]);
    a.warren(&["rotate-keys", "nobody"]).refused(4, &["nobody", "warren ps"]);

    let pulses = PAIRS.map(|(from, to)| Pulse::start(fixture.members[from].0.netns(), fixture.address(to)));
    b.kill_agent();
    let kept = a.warren(&["rotate-keys", "-o", "json"]);
    let rows: Vec<Value> = serde_json::from_str(&kept.stdout).unwrap();
    assert!(kept.code == 7 && rows.len() == 2, "{kept:?}");
    for row in rows {
        assert!(row["public_key"].is_null() && row["error"].as_str().unwrap().contains("host b"), "{row}");
    }
    b.restart_agent();
    eventually(seconds(20), "b has the current keys again", || {
        let rotated = a.warren(&["rotate-keys", "c1"]);
        want(rotated.code == 0, &rotated)
    });

    // Kill both agents right after the rotation.
    let last = fixture.rotate(0, &["c1"]).remove(0);
    a.kill_agent();
    b.kill_agent();
    // Neither agent becomes ready until the other has started.
    a.start_agent();
    b.restart_agent();
    a.wait_ready();
    let shown = a.warren(&["ps", "-o", "json"]).rows();
    assert!(shown.iter().any(|row| row["member"] == last["member"]), "{shown:?}");
    pulses.into_iter().for_each(|pulse| {
        let stats = pulse.stop();
        assert!(stats.sent >= 100 && stats.lost == 0, "{stats:?}");
    });
    for (from, to) in PAIRS {
        fixture.reaches(from, to);
    }
}
