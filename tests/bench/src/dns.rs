//! DNS: CPU time per query, compared with well-known name servers in the same run, and the cost of a thousand
//! containers.
//!
//! The servers run in turn on one CPU, and the client runs on another. Each result is the median over all rounds. CPU
//! time comes from the kernel's accounting of the server's threads, and includes loopback processing.

mod containers;
mod hickory;
mod load;
mod names;
mod plot;
mod servers;

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use load::{Client, ReplyStats};
use names::Kind;
use servers::Server;
use tests::process::need;
use tests::wait::{eventually, seconds};

use crate::report::{Row, Samples};

/// The first argument of this benchmark's child processes. The arguments of [`serve`] follow it.
pub const SERVE: &str = "dns-server";
const CLIENT_CPU: usize = 0;
const SERVER_CPU: usize = 1;
const ROUNDS: usize = 9;
const ROUND: Duration = Duration::from_millis(500);
/// Queries per second while measuring latency.
const PACE: u32 = 5000;
const PACED: Duration = Duration::from_millis(1500);
/// Limit for our CPU time relative to NSD's, for each kind of query.
const TARGETS: [(Kind, f64); 2] = [(Kind::One, 1.0), (Kind::Twenty, 0.9)];

/// Runs as a child process of this benchmark. `number` is a server's port, or the number of containers.
pub fn serve(name: &str, number: u16) -> io::Result<()> {
    match name {
        containers::NAME => containers::serve(number),
        _ => servers::serve(name, number),
    }
}

/// Runs the benchmark. Writes the servers' files to `dir` and the chart to `plot`.
pub fn measure(dir: &Path, plot: &Path) -> io::Result<Vec<Row>> {
    need(&servers::PROGRAMS);
    loopback_up()?;
    let containers = containers::measure(&dir.join("containers"))?;
    fs::create_dir_all(dir)?;
    names::write(&names::zone(), dir)?;
    let mut all = Vec::new();
    for index in 0..servers::NAMES.len() {
        all.push(Server::start(index, dir)?);
    }
    servers::pin(None, CLIENT_CPU)?;
    for server in &all {
        wait_for(server);
        server.pin(SERVER_CPU)?;
    }
    let costs = costs(&all)?;
    let short_names = short_names(&all[0], &all[1])?;
    let latencies = latencies(&all)?;
    fs::write(plot, plot::bars(&servers::NAMES, &Kind::ALL.map(Kind::name), &costs))?;
    println!("chart: {}", plot.display());
    Ok(rows(&costs, &latencies).into_iter().chain([short_names]).chain(containers).collect())
}

/// Brings up `lo`, which is down in a new namespace.
fn loopback_up() -> io::Result<()> {
    let ended = Command::new("ip").args(["link", "set", "lo", "up"]).status()?;
    if ended.success() { Ok(()) } else { Err(io::Error::other("`ip link set lo up` failed")) }
}

/// Waits until the server has loaded the zone and answers correctly.
fn wait_for(server: &Server) {
    let questions = names::questions(Kind::One);
    eventually(seconds(60), &format!("{} answers", server.name), || {
        let mut client = Client::of(server.address).map_err(|error| error.to_string())?;
        match client.pace(Kind::One, &questions, 100, Duration::from_millis(50)) {
            Ok(ReplyStats { answered, wrong: 0, .. }) if answered > 0 => Ok(()),
            Ok(stats) => Err(format!("{} correct, {} wrong", stats.answered, stats.wrong)),
            Err(error) => Err(error.to_string()),
        }
    });
}

/// Median CPU time per query in nanoseconds, by server and kind of query.
fn costs(servers: &[Server]) -> io::Result<Vec<Vec<f64>>> {
    let mut rounds = vec![vec![Vec::new(); Kind::ALL.len()]; servers.len()];
    for round in 0..ROUNDS {
        eprint!("\rround {} of {ROUNDS}", round + 1);
        for (kind, of_kind) in Kind::ALL.into_iter().enumerate() {
            let questions = names::questions(of_kind);
            for (server, of_server) in servers.iter().zip(&mut rounds) {
                of_server[kind].push(cost(server, server.address, of_kind, &questions)?);
            }
        }
    }
    eprintln!();
    Ok(rounds.into_iter().map(|kinds| kinds.into_iter().map(median).collect()).collect())
}

/// Runs one round and returns the server's CPU time per query, in nanoseconds.
fn cost(server: &Server, address: SocketAddr, kind: Kind, questions: &[Vec<u8>]) -> io::Result<f64> {
    let before = server.cpu_ns();
    let ReplyStats { answered, wrong, .. } = Client::of(address)?.flood(kind, questions, ROUND)?;
    if wrong > 0 || answered == 0 {
        let (name, kind) = (server.name, kind.name());
        return Err(io::Error::other(format!("{name}, {kind}: {answered} correct, {wrong} wrong replies")));
    }
    Ok((server.cpu_ns() - before) as f64 / answered as f64)
}

/// Measures CPU time per short-name query on the Docker listener, compared with NSD returning the same addresses.
fn short_names(warren: &Server, nsd: &Server) -> io::Result<Row> {
    let (kind, most) = TARGETS[1];
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        ours.push(cost(warren, servers::FOR_DOCKER.into(), kind, &names::short_questions())?);
        theirs.push(cost(nsd, nsd.address, kind, &names::questions(kind))?);
    }
    let (metric, nsd) =
        (format!("warren: server CPU per query, short name, {}", kind.name()), median(theirs));
    Ok(Row { unit: "ns".into(), ..Row::millis(metric, median(ours)) }.beside("NSD", nsd).at_most(most * nsd))
}

/// How long replies take when the server is nearly idle.
fn latencies(servers: &[Server]) -> io::Result<Vec<Samples>> {
    let questions = names::questions(Kind::One);
    servers
        .iter()
        .map(|server| {
            let stats = Client::of(server.address)?.pace(Kind::One, &questions, PACE, PACED)?;
            if stats.lost + stats.wrong > 0 {
                eprintln!(
                    "{}: {} lost, {} wrong at {PACE} queries a second",
                    server.name, stats.lost, stats.wrong
                );
            }
            Ok(Samples::new(stats.took))
        })
        .collect()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn rows(costs: &[Vec<f64>], latencies: &[Samples]) -> Vec<Row> {
    let mut rows = Vec::new();
    for (kind, of_kind) in Kind::ALL.into_iter().enumerate() {
        let target = TARGETS.iter().find(|(targeted, _)| *targeted == of_kind);
        let nsd = costs[1][kind];
        for (name, costs) in servers::NAMES.iter().zip(costs) {
            let metric = format!("{name}: server CPU per query, {}", of_kind.name());
            let row = Row { unit: "ns".into(), ..Row::millis(metric, costs[kind]) };
            let row = if *name == "NSD" { row } else { row.beside("NSD", nsd) };
            let target = target.filter(|_| *name == "warren");
            rows.push(target.map(|(_, most)| most * nsd).into_iter().fold(row, Row::at_most));
        }
    }
    let nsd = latencies[1].p50();
    for (name, took) in servers::NAMES.iter().zip(latencies) {
        let us = |metric: String, ms: f64| Row { unit: "µs".into(), ..Row::millis(metric, ms * 1e3) };
        rows.push(us(format!("{name}: latency at {PACE} q/s, p50"), took.p50()).beside("NSD", nsd * 1e3));
        rows.push(us(format!("{name}: latency at {PACE} q/s, p99"), took.p99()));
    }
    rows
}
