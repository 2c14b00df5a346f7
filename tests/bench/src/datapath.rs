//! The datapath between two hosts: throughput, CPU cost, and the outage when the engine dies.
//!
//! All implementations take turns on the same path: a container's `wg0`, the binding namespace, the network's `br0`
//! and `vxlan0`, and the underlay. Two agents set up warren's path. Each pair of third-party daemons runs in the
//! binding namespaces of two extra members and has its own containers. The upper bounds are the same path without
//! WireGuard, and a tunnel that only encrypts. Results are medians over all rounds.

mod bare_tunnel;
mod cipher;
mod flow;
mod idle;
mod lines;
mod metered;
mod nebula;
mod observation;
mod outage;
pub mod paths;
mod peers;
mod suspicions;
mod threads;

use std::env;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use flow::Flow;
use peers::Daemons;
use tests::ids::{AP, PN};
use tests::process::need;
use tests::{Attached, Container, Host, Lab, Netns, lab};

pub use peers::install;

pub use self::flow::mean_ping_ms;
pub use self::peers::current_wireguard_go;
use crate::report::Row;

/// The values of `PART`.
pub const PARTS: [&str; 2] = ["observation", "throughput"];
/// Number of rounds unless `ROUNDS` is set.
const ROUNDS: usize = 5;
/// Targets for one TCP stream, as multiples of what other tunnels carry in the same run.
const TARGET_STREAM: [(&str, f64); 3] = [(bare_tunnel::NAME, 0.9), (peers::GO, 1.5), (peers::BORINGTUN, 8.0)];
/// Target for the CPU time per Gbit, as a multiple of the minimal tunnel's.
const TARGET_CPU: f64 = 1.25;
/// Target for small datagrams, as a multiple of what each other WireGuard implementation carries.
const TARGET_DATAGRAMS: f64 = 2.5;
/// Target throughput as a multiple of boringtun-cli's, when the underlay has no segmentation offload.
const TARGET_NO_OFFLOADS: f64 = 4.0;
const ENGINE: &str = "warren";
const CEILING: &str = "no WireGuard";
/// Payload size of small datagrams, typical of a voice call.
const SMALL: usize = 160;
const SMALL_TIME: Duration = Duration::from_secs(2);
/// Socket buffers of the program that receives the datagrams. The default buffer overflows while that program waits
/// for a core. The large buffer reduces this loss.
const RECEIVE_BUFFERS: [(&str, Option<usize>); 2] = [("default", None), ("4 MiB", Some(4 << 20))];
/// Duration of each TCP stream, in seconds.
const ROUND_S: u64 = 5;

/// A path from one container to another.
struct TestPath {
    name: &'static str,
    from: Netns,
    to: Netns,
    address: IpAddr,
    /// The processes whose CPU time is measured, on both hosts.
    processes: Vec<i32>,
}

/// Runs the benchmark. Its tools are installed under `target`.
pub fn measure(target: &Path) -> io::Result<Vec<Row>> {
    need(&["iperf3", "ethtool", "wireguard-go", "wg"]);
    let (rounds, mut rows) = (rounds(), Vec::new());
    if !is_only("throughput") {
        rows.extend(observation::measure(rounds)?);
        if is_only("observation") {
            return Ok(rows);
        }
        rows.extend(idle::measure()?);
    }
    let lab = Lab::new("bench");
    let hosts = [lab.host("a"), lab.host("b")];
    hosts.iter().for_each(use_engine);
    lab::start(&hosts);
    let ours = join(&hosts, "ours");
    let pairs = [
        Daemons::start(peers::GO, target, &hosts, &join(&hosts, "go"))?,
        Daemons::start(peers::BORINGTUN, target, &hosts, &join(&hosts, "bt"))?,
    ];
    let bindings = ours.each_ref().map(|(container, attached)| binding(&hosts, container, attached));
    let processes = hosts.iter().filter_map(Host::engine_pid).collect();
    let mut paths = vec![
        test_path(
            ENGINE,
            ours.each_ref().map(|(container, _)| container.netns().clone()),
            ours[1].1.address,
            processes,
        ),
        test_path(CEILING, bindings, ours[1].1.address, Vec::new()),
    ];
    paths.extend(pairs.iter().map(Daemons::test_path));

    paths.push(bare_tunnel::start(&hosts, &join(&hosts, "bare"))?);
    rows.extend(streams(&paths, rounds)?);
    // The bare tunnel does not batch datagrams, and needs the underlay's offloads.
    paths.pop();
    rows.extend(small_datagrams(&paths, rounds)?);
    if is_only("throughput") {
        return Ok(rows);
    }
    rows.extend(outage::measure(&hosts[1], &ours)?);
    rows.extend(threads::measure(&hosts, &ours, rounds)?);
    paths[0].processes = hosts.iter().filter_map(Host::engine_pid).collect();
    disable_offloads(&hosts);
    rows.extend(without_offloads(&paths, rounds)?);
    Ok(rows)
}

fn rounds() -> usize {
    env::var("ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(ROUNDS)
}

/// Selects userspace WireGuard even if the kernel has the module, because the benchmark measures the engine.
fn use_engine(host: &Host) {
    host.set("wireguard.backend", "userspace");
}

/// Whether `PART` selects only this part of the benchmark.
pub fn is_only(part: &str) -> bool {
    env::var("PART").is_ok_and(|selected| selected == part)
}

/// Attaches a member on each host.
fn join(hosts: &[Host; 2], name: &str) -> [(Container, Attached); 2] {
    hosts.each_ref().map(|host| {
        let container = host.bare_container(&format!("{name}-{}", host.name()));
        let attached = container.join(PN, AP, "web");
        (container, attached)
    })
}

/// The binding namespace of a member.
fn binding(hosts: &[Host; 2], container: &Container, attached: &Attached) -> Netns {
    let host = hosts.iter().find(|host| container.name().ends_with(host.name()));
    let host = host.unwrap_or_else(|| panic!("no host found for {}", container.name()));
    host.inner(&format!("bind-{}", attached.member))
}

fn test_path(name: &'static str, [from, to]: [Netns; 2], address: Ipv4Addr, processes: Vec<i32>) -> TestPath {
    TestPath { name, from, to, address: address.into(), processes }
}

/// The median throughput of one TCP stream on each of these paths, in Mbit/s.
pub fn compare(paths: impl Iterator<Item = (&'static str, [Netns; 2], IpAddr)>) -> io::Result<Vec<f64>> {
    need(&["iperf3"]);
    let paths =
        paths.map(|(name, [from, to], address)| TestPath { name, from, to, address, processes: Vec::new() });
    let flows = run_rounds("TCP", &Vec::from_iter(paths), rounds(), |path| flow::stream(path, ROUND_S))?;
    Ok(flows.iter().map(|flows| median(flows.iter().map(|flow| flow.mbits))).collect())
}

/// Measures TCP throughput, latency and CPU time.
fn streams(paths: &[TestPath], rounds: usize) -> io::Result<Vec<Row>> {
    let flows = run_rounds("TCP", paths, rounds, |test_path| flow::stream(test_path, ROUND_S))?;
    let ours = flows[0].clone();
    let mut rows = Vec::new();
    let mbits = |flows: &[Flow]| median(flows.iter().map(|flow| flow.mbits));
    let costs =
        |flows: &[Flow]| median(flows.iter().map(|flow| flow.cpu_s / (flow.mbits * flow.seconds / 1e3)));
    for (test_path, flows) in paths.iter().zip(&flows).skip(1) {
        let metric = format!("TCP, 1 stream, {ENGINE} vs {}", test_path.name);
        let row = Row::figure(metric, "Mbit/s", mbits(&ours)).beside(test_path.name, mbits(flows));
        let target = TARGET_STREAM.iter().find(|(name, _)| *name == test_path.name);
        rows.push(target.into_iter().fold(row, |row, (_, times)| row.at_least(times * mbits(flows))));
    }
    for (test_path, flows) in paths.iter().zip(&flows).skip(2) {
        let metric = format!("CPU of both engines, {ENGINE} vs {}", test_path.name);
        let row = Row::figure(metric, "s/Gbit", costs(&ours)).beside(test_path.name, costs(flows));
        rows.push(if test_path.name == bare_tunnel::NAME {
            row.at_most(TARGET_CPU * costs(flows))
        } else {
            row
        });
    }
    let cipher: io::Result<Vec<f64>> = (0..rounds).map(|_| cipher::seconds_per_gbit()).collect();
    rows.push(Row::figure("CPU of the cipher alone, both ends", "s/Gbit", median(cipher?.into_iter())));
    let pings: Vec<f64> = paths
        .iter()
        .map(|test_path| flow::ping_ms(&test_path.from, test_path.address))
        .collect::<io::Result<_>>()?;
    for (test_path, ping) in paths.iter().zip(&pings).skip(1) {
        rows.push(
            Row::millis(format!("ping, mean of 100, {ENGINE} vs {}", test_path.name), pings[0])
                .beside(test_path.name, *ping),
        );
    }
    Ok(rows)
}

/// Measures the receive rate of small datagrams.
fn small_datagrams(paths: &[TestPath], rounds: usize) -> io::Result<Vec<Row>> {
    let arrived = |figures: &[f64]| median(figures.iter().copied());
    let mut rows = Vec::new();
    for (buffer, buffer_bytes) in RECEIVE_BUFFERS {
        let run = |test_path: &TestPath| flow::datagrams(test_path, SMALL_TIME, SMALL, buffer_bytes);
        let flows = run_rounds("UDP", paths, rounds, run)?;
        rows.extend(paths.iter().zip(&flows).skip(1).map(|(test_path, flow)| {
            let metric =
                format!("UDP, {SMALL} bytes, {buffer} receive buffer, {ENGINE} vs {}", test_path.name);
            let row = Row::figure(metric, "k/s", arrived(&flows[0])).beside(test_path.name, arrived(flow));
            if test_path.name == CEILING { row } else { row.at_least(TARGET_DATAGRAMS * arrived(flow)) }
        }));
    }
    Ok(rows)
}

/// Measures TCP throughput over an underlay without segmentation offload.
fn without_offloads(paths: &[TestPath], rounds: usize) -> io::Result<Vec<Row>> {
    let flows = run_rounds("TCP", paths, rounds, |test_path| flow::stream(test_path, ROUND_S))?;
    let mbits = |flows: &[Flow]| median(flows.iter().map(|flow| flow.mbits));
    let rows = paths.iter().zip(&flows).skip(1).map(|(test_path, flow)| {
        let metric = format!("TCP, underlay without segmentation, {ENGINE} vs {}", test_path.name);
        let row = Row::figure(metric, "Mbit/s", mbits(&flows[0])).beside(test_path.name, mbits(flow));
        if test_path.name == peers::BORINGTUN { row.at_least(TARGET_NO_OFFLOADS * mbits(flow)) } else { row }
    });
    Ok(rows.collect())
}

/// Measures every path once in each round.
fn run_rounds<T: Clone>(
    what: &str,
    paths: &[TestPath],
    rounds: usize,
    run: impl Fn(&TestPath) -> io::Result<T>,
) -> io::Result<Vec<Vec<T>>> {
    let mut flows = vec![Vec::new(); paths.len()];
    for round in 0..rounds {
        eprint!("\r{what}: round {} of {rounds}  ", round + 1);
        for (test_path, flows) in paths.iter().zip(&mut flows) {
            flows.push(run(test_path)?);
        }
    }
    eprintln!();
    Ok(flows)
}

/// Limits the hosts' underlay devices to MTU-sized packets, like a NIC without offloads.
fn disable_offloads(hosts: &[Host; 2]) {
    const OFFLOADS: [&str; 5] =
        ["tso", "gso", "tx-udp-segmentation", "tx-udp_tnl-segmentation", "tx-udp_tnl-csum-segmentation"];
    for host in hosts {
        for offload in OFFLOADS {
            host.netns().run(&format!("ethtool -K eth0 {offload} off"));
        }
    }
}

pub fn median(figures: impl Iterator<Item = f64>) -> f64 {
    let mut figures: Vec<f64> = figures.collect();
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len() / 2).copied().unwrap_or(f64::NAN)
}
