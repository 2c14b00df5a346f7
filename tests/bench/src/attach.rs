//! Measures attach and detach latency: on one host, compared with bare kernel calls, and end to end in a region of
//! three hosts.
//!
//! Calls go over the API's Unix socket from this process: CLI startup time is not included.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::Barrier;
use std::time::Duration;

use serde_json::{Value, json};
use tests::clients::traffic::ask_tcp;
use tests::ids::{AP, PN, PN2};
use tests::wait::{eventually, pause, seconds, timed};
use tests::{Attached, Container, Host, Lab, lab};

use crate::baseline::{AttachTimings, Baseline};
use crate::report::{Row, Samples, ms};

/// Number of members in the single-host benchmark.
const MEMBERS: usize = 50;
/// Number of sequential attaches in the three-host benchmark.
const SERIAL: usize = 30;
/// Number of concurrent attaches.
const CONCURRENT: usize = 20;
/// Number of containers that receive traffic as soon as they are attached.
const ECHOES: usize = 20;
const PORT: u16 = 3000;
/// Time for the background work of one attach to end, so that it does not delay the next measurement.
const SETTLE: Duration = Duration::from_millis(50);
/// The default gossip interval.
const INTERVAL_MS: &str = "500";

/// Runs the benchmark; `dir` must be on a real disk.
pub fn measure(dir: &Path) -> Vec<Row> {
    let (mut rows, baseline) = single_host(&dir.join("one"));
    rows.extend(region(&dir.join("three"), baseline));
    rows
}

/// Times attaches on a single host, alternating with bare kernel calls. Also returns the baseline's median.
fn single_host(dir: &Path) -> (Vec<Row>, f64) {
    let lab = Lab::new("bench");
    let host = make_host(&lab, "solo", dir);
    lab::start(std::slice::from_ref(&host));
    // Warm up with one attach: a host starts allocating addresses five gossip intervals after it joins.
    let first = host.bare_container("first");
    attach(&host, PN2, &first);
    let is_kernel = first.netns().run("ip -details link show wg0").contains("wireguard");
    detach(&host, PN2, &first);
    until_idle(std::slice::from_ref(&host), &[&first]);
    let containers: Vec<Container> =
        (1..=MEMBERS).map(|n| host.bare_container(&format!("ours-{n}"))).collect();
    let bare: Vec<Container> = (1..=MEMBERS).map(|n| host.bare_container(&format!("bare-{n}"))).collect();
    println!("WireGuard: {}", if is_kernel { "kernel" } else { "userspace" });
    let mut baseline = Baseline::new(lab.dir(), is_kernel).unwrap_or_else(|e| panic!("baseline bridge: {e}"));

    let (mut calls, mut writes, mut took) = (Vec::new(), Vec::new(), Vec::new());
    let mut reconciled = 0.0;
    for (n, (ours, theirs)) in containers.iter().zip(&bare).enumerate() {
        if n == 1 {
            reconciled = -reconcile_ms(&host);
        }
        pause(SETTLE);
        calls.push(attach(&host, PN, ours).1);
        pause(SETTLE);
        let baseline = baseline.attach(theirs.netns().path());
        took.push(baseline.unwrap_or_else(|e| panic!("baseline attach {}: {e}", n + 1)));
        writes.push(timed(|| journal(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()))).1);
    }
    reconciled += reconcile_ms(&host);
    // The first attach also creates the network.
    let first = ms(calls.remove(0));
    let took = took.split_off(1);
    let of = |part: fn(&AttachTimings) -> Duration| Samples::new(took.iter().map(part).collect());
    let (own, others, calls) = (of(|took| took.own), of(|took| took.others), Samples::new(calls));
    let journal = Samples::new(writes).p50();
    let rows = vec![
        Row::millis("baseline: the same kernel calls without an agent, p50", own.p50()),
        Row::millis("baseline without moving the TUN device, p50", of(|took| took.own - took.tun_move).p50()),
        Row::millis("baseline, p99", own.p99()),
        Row::millis(
            format!("baseline, {CONCURRENT} in a row"),
            ms(took[..CONCURRENT].iter().map(|took| took.own).sum()),
        ),
        Row::millis("not in the baseline: neighbour entries of earlier members, p50", others.p50()),
        Row::millis("not in the baseline: the journal's two fsynced writes, p50", journal),
        Row::millis("attach, first in a network, one host", first),
        Row::millis("reconciler time per attach, mean", reconciled / (MEMBERS - 1) as f64),
        Row::millis("attach, one host, 2nd to 50th, p99", calls.p99()).beside("baseline", own.p99()),
        Row::millis("attach, one host, 2nd to 50th, p50", calls.p50())
            .beside("baseline", own.p50())
            .at_most(own.p50() + 5.0),
    ];
    detach_all(&host, &containers);
    // Remove the interfaces now. Otherwise the kernel would hold the RTNL lock for them during the next measurement.
    for container in &bare {
        container.netns().run("ip link delete wg0");
    }
    until_idle(std::slice::from_ref(&host), &Vec::from_iter(&containers));
    (rows, own.p50())
}

/// Times attaches and detaches in a region of three hosts that all have members in the network.
fn region(dir: &Path, baseline: f64) -> Vec<Row> {
    let lab = Lab::new("bench");
    let hosts = ["a", "b", "c"].map(|name| make_host(&lab, name, &dir.join(name)));
    lab::start(&hosts);
    let [a, b, c] = &hosts;
    let residents = [(b, b.bare_container("resident-b")), (c, c.bare_container("resident-c"))];
    for (host, container) in &residents {
        attach(host, PN, container);
    }

    let serial: Vec<Container> = (1..=SERIAL).map(|n| a.bare_container(&format!("s-{n}"))).collect();
    let (answers, calls): (Vec<Attached>, Vec<Duration>) = serial.iter().map(|c| attach(a, PN, c)).unzip();
    let late = answers.iter().filter(|answer| !answer.missing.is_empty()).count();
    assert_eq!(late, 0, "{late} of {SERIAL} attaches were not confirmed by every host in time");
    let calls = Samples::new(calls);
    let mut rows = vec![
        Row::millis("attach, whole call, 3 hosts, p50", calls.p50())
            .beside("baseline", baseline)
            .at_most(45.0),
        Row::millis("attach, whole call, 3 hosts, p99", calls.p99()).at_most(250.0),
    ];
    let detached = Samples::new(detach_all(a, &serial));
    let all: Vec<&Container> = serial.iter().collect();
    let torn_down = until_idle(std::slice::from_ref(a), &all);
    rows.push(Row::millis(format!("{SERIAL} serial detaches, including cleanup"), ms(torn_down)));

    let batch: Vec<Container> = (1..=CONCURRENT).map(|n| a.bare_container(&format!("o-{n}"))).collect();
    rows.push(
        Row::millis(
            format!("attach, {CONCURRENT} at once, 3 hosts, slowest"),
            attach_concurrently(a, &batch),
        )
        .beside("baseline", baseline)
        .at_most(15.0 * baseline),
    );
    detach_all(a, &batch);

    let echoed = echoes(a, &residents[0].1);
    rows.push(Row::millis("end of attach to first TCP echo, p50", echoed.p50()).at_most(40.0));
    rows.push(Row::millis("end of attach to first TCP echo, p99", echoed.p99()).at_most(250.0));

    rows.push(Row::millis("detach, p50", detached.p50()).at_most(10.0));
    rows.push(Row::millis("detach, p99", detached.p99()));
    for (host, container) in &residents {
        detach(host, PN, container);
    }
    let all_containers: Vec<&Container> =
        serial.iter().chain(&batch).chain(residents.iter().map(|r| &r.1)).collect();
    let gone = until_gone(&hosts, &all_containers);
    rows.push(Row::millis("cleanup after the last detach", ms(gone)).at_most(1000.0));
    // This final check also covers tables and routes, which are too slow to list during the measurement.
    lab.assert_clean();
    rows
}

/// Creates a host with on-disk state and the default gossip interval.
fn make_host(lab: &Lab, name: &str, state: &Path) -> Host {
    fs::create_dir_all(state).unwrap_or_else(|e| panic!("{}: {e}", state.display()));
    let host = lab.host(name);
    host.set("state_dir", &state.display().to_string()).set("gossip.interval_ms", INTERVAL_MS);
    host
}

fn member_path(network: &str, container: &Container) -> String {
    format!("/v1/networks/{network}/members/{}", container.name())
}

fn attach(host: &Host, network: &str, container: &Container) -> (Attached, Duration) {
    let body = json!({ "app": AP, "netns": { "path": container.netns().path() } }).to_string();
    let path = member_path(network, container);
    let (answer, took) = timed(|| host.api("PUT", &path, "application/json", body.as_bytes()));
    let answer = answer.unwrap_or_else(|e| panic!("attach {}: {e}", container.name()));
    assert_eq!(answer.status, 200, "attach {}: {}", container.name(), answer.body);
    let answer: Value = answer.json();
    (answer.into(), took)
}

fn detach(host: &Host, network: &str, container: &Container) -> Duration {
    let (answer, took) =
        timed(|| host.api("DELETE", &member_path(network, container), "application/json", b""));
    let answer = answer.unwrap_or_else(|e| panic!("detach {}: {e}", container.name()));
    assert_eq!(answer.status, 204, "detach {}: {}", container.name(), answer.body);
    took
}

fn detach_all(host: &Host, containers: &[Container]) -> Vec<Duration> {
    containers.iter().map(|container| detach(host, PN, container)).collect()
}

/// Time until the last attach returns, in milliseconds.
fn attach_concurrently(host: &Host, batch: &[Container]) -> f64 {
    let start = Barrier::new(batch.len() + 1);
    std::thread::scope(|scope| {
        let calls: Vec<_> = batch
            .iter()
            .map(|container| {
                let start = &start;
                scope.spawn(move || {
                    start.wait();
                    attach(host, PN, container).1
                })
            })
            .collect();
        start.wait();
        let took = calls.into_iter().map(|call| call.join().expect("the attach succeeds"));
        ms(took.max().unwrap_or_default())
    })
}

/// Time from the return of each attach on `host` until the remote `client` gets its first echo.
fn echoes(host: &Host, client: &Container) -> Samples {
    let round = |n: usize| {
        let container = host.bare_container(&format!("e-{n}"));
        let _echo = container.echo(PORT);
        let (attached, _) = attach(host, PN, &container);
        let server = (attached.address, PORT).into();
        let (echo, took) = timed(|| client.netns().enter(|| ask_tcp(server, b"ping")));
        assert_eq!(echo.ok().as_deref(), Some(container.name()), "no echo from {}", attached.address);
        detach(host, PN, &container);
        took
    };
    Samples::new((1..=ECHOES).map(round).collect())
}

/// Time until all of warren's namespaces, interfaces and DNS sockets are gone.
fn until_gone(hosts: &[Host], containers: &[&Container]) -> Duration {
    let check = || {
        let namespaces = hosts.iter().map(|host| host.dir().join("run/netns"));
        let namespaces: usize = namespaces.map(|dir| fs::read_dir(dir).map_or(0, Iterator::count)).sum();
        let inside: usize =
            containers.iter().filter(|container| container.netns().enter(has_leftovers)).count();
        if namespaces + inside == 0 {
            Ok(())
        } else {
            Err(format!("{namespaces} namespaces, {inside} containers with leftovers"))
        }
    };
    timed(|| eventually(seconds(30), "nothing is left", check)).1
}

/// Like [`until_gone`], but then pauses so that the RTNL lock is free for the next measurement. The kernel holds that
/// lock while it destroys namespaces in the background.
fn until_idle(hosts: &[Host], containers: &[&Container]) -> Duration {
    let gone = until_gone(hosts, containers);
    pause(seconds(3));
    gone
}

/// Whether the calling thread's namespace has a warren interface or DNS socket.
fn has_leftovers() -> bool {
    let read = |name: &str| fs::read_to_string(Path::new("/proc/thread-self/net").join(name));
    // The DNS listener's port, 61053, in hexadecimal.
    read("dev").is_ok_and(|text| text.contains("wg")) || read("udp").is_ok_and(|text| text.contains(":EE7D"))
}

/// Total time that the agent has spent reconciling, in milliseconds.
fn reconcile_ms(host: &Host) -> f64 {
    host.metric("warren_reconcile_duration_seconds_sum", &[]) * 1e3
}

/// Reproduces the journal I/O of one attach: `joining`, then `ready`. Each is written to a temporary file, fsynced
/// and renamed, then the directory is fsynced.
fn journal(dir: &Path) -> io::Result<()> {
    let (path, beside) = (dir.join("floor.json"), dir.join("floor.new"));
    for _ in 0..2 {
        let mut file = File::create(&beside)?;
        file.write_all(&[b'x'; 1024])?;
        file.sync_data()?;
        fs::rename(&beside, &path)?;
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}
