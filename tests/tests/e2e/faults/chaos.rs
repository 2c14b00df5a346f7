//! Connections survive faults in agents, engines and paths between hosts, and nothing leaks.
//!
//! `make test` runs the short version. `make chaos MINUTES=10 [SEED=7]` runs the long version.

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use tests::checks::footprint::Footprint;
use tests::faults::chaos::Chaos;
use tests::ids::{AP, PN};
use tests::underlay::internet::Internet;
use tests::underlay::line::LineShape;
use tests::underlay::sniffer::{Frame, Kind, Sniffer};
use tests::underlay::topology::Nat;
use tests::wait::patience;
use tests::workloads::flow::{Flow, MARK, PAUSE};
use tests::workloads::pulse::Pulse;
use tests::{Attached, Container, Lab, eventually, lab, seconds, want};

const PORT: u16 = 8080;
const FLOWS: usize = 20;
/// The block size of each flow, and the interval between blocks.
const BLOCK: usize = 2_000;
const PERIOD: Duration = Duration::from_millis(50);
/// Maximum time for traffic to resume after a fault ends, under this test's load. The engine meets this limit by
/// retrying handshakes once a second. With WireGuard's standard REKEY_TIMEOUT, recovery would take more than 5 s.
const RECOVERY_TIME: Duration = seconds(5);
/// The line of the remote host.
const LINE: LineShape = LineShape { delay_ms: 20, loss: 0.01, late: 0.02, rate: None, mtu: None };
/// Test duration if `WARREN_CHAOS_MINUTES` is not set.
const SHORT: Duration = seconds(10);

fn setting<T: FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok()?.parse().ok()
}

/// Whether a frame contains cleartext or has an unexpected type.
fn is_clear(frame: &Frame) -> bool {
    frame.contains(MARK) || matches!(frame.kind(), Kind::Other(_))
}

/// The member indexes of a connection's client and server.
type Pair = (usize, usize);

/// Waits until every flow has echoed a few more blocks. Even on a working path, a flow may stall until TCP's next
/// retransmission.
#[track_caller]
fn wait_for_progress(flows: &[(Pair, Flow)], what: &str) {
    let before: Vec<usize> = flows.iter().map(|(_, flow)| flow.rounds()).collect();
    eventually(PAUSE, what, || {
        let all = flows.iter().zip(&before);
        // A failed flow reports its error when it is stopped.
        let stuck: Vec<&Pair> = all
            .filter(|((_, flow), before)| flow.rounds() < *before + 3 && !flow.has_failed())
            .map(|((pair, _), _)| pair)
            .collect();
        want(stuck.is_empty(), stuck)
    });
}

#[test]
fn connections_survive_random_faults() {
    let seed = setting("WARREN_CHAOS_SEED").unwrap_or(1);
    let duration = setting("WARREN_CHAOS_MINUTES").map_or(SHORT, |minutes: u64| seconds(60 * minutes));
    eprintln!("chaos: seed {seed}, {} s", duration.as_secs());

    let lab = Lab::new("chaos");
    let internet = Internet::new(&lab);
    let mut hosts = Vec::from(["a", "b", "c"].map(|name| internet.public(name)));
    hosts[1].set("relay.addresses", "192.0.2.2");
    let site = internet.site(Nat::Masquerade, false);
    let _line = site.shape(LINE);
    hosts.push(internet.remote("d", &site));
    lab::start(&hosts);
    let members: Vec<(Container, Attached)> = hosts
        .iter()
        .flat_map(|host| ["c1", "c2"].map(|name| host.container(&format!("{name}-{}", host.name()))))
        .map(|container| {
            let attached = container.join(PN, AP, "web");
            (container, attached)
        })
        .collect();
    let containers: Vec<&Container> = members.iter().map(|(container, _)| container).collect();
    let echoes: Vec<_> = containers.iter().map(|container| container.echo(PORT)).collect();
    let to = |n: usize| SocketAddr::from((members[n].1.address, PORT));

    let sniffer = Sniffer::keep(lab.underlay(), None, is_clear);
    let pairs = (0..members.len()).flat_map(|from| (0..members.len()).map(move |to| (from, to)));
    let pairs = pairs.filter(|(from, to)| from != to).sample(&mut StdRng::seed_from_u64(seed), FLOWS);
    let flow = |(from, other): Pair| Flow::start(containers[from].netns(), to(other), BLOCK, PERIOD);
    let flows: Vec<(Pair, Flow)> = pairs.iter().map(|pair| (*pair, flow(*pair))).collect();
    let pulses = [(0, 2), (2, 4), (4, 0)].map(|(from, other)| {
        // Each host has two members.
        ([from / 2, other / 2], Pulse::every(PERIOD, containers[from].netns(), to(other)))
    });
    wait_for_progress(&flows, "all flows make progress");
    let before = Footprint::of(&hosts, &containers);

    let mut chaos = Chaos::new(&hosts, seed);
    chaos.run(duration);
    let (counts, outages) = chaos.finish();
    // First check that new connections work.
    for (from, other) in &pairs {
        eventually(seconds(10), "a new connection succeeds", || {
            let name = containers[*from].ask_tcp(to(*other).ip(), PORT).map_err(|e| e.to_string())?;
            want(name == containers[*other].name(), name)
        });
    }
    wait_for_progress(&flows, "all flows resume");
    let after = before.wait_until_restored(&hosts, &containers);

    let results = pulses.map(|(hosts, pulse)| (hosts, pulse.pauses()));
    let rounds: usize = flows.iter().map(|(_, flow)| flow.rounds()).sum();
    let longest = flows
        .into_iter()
        .map(|(pair, flow)| flow.stop().unwrap_or_else(|e| panic!("seed {seed}: connection {pair:?}: {e}")));
    eprintln!("chaos: {counts:?}; {rounds} blocks, the slowest took {:?}", longest.max().unwrap());
    eprintln!("chaos: before: {before}\nchaos: after: {after}");
    let clear = sniffer.stop();
    assert!(clear.is_empty(), "seed {seed}: {} cleartext frames, the first: {}", clear.len(), clear[0]);
    for (hosts, (stats, pauses)) in results {
        let idle = pauses.iter().map(|pause| outages.longest_healthy(hosts, pause)).max().unwrap_or_default();
        eprintln!("chaos: {stats:?}, unexplained gap of {idle:?}");
        assert!(
            stats.lost < stats.sent && idle < patience(RECOVERY_TIME),
            "seed {seed}: {stats:?}, {idle:?} unexplained"
        );
    }

    drop(echoes);
    for container in containers {
        container.detach(PN).ok();
    }
    lab.assert_clean();
}
