//! What a change costs as a host fills with members, and as its network grows.

mod chart;
mod scene;

use std::path::Path;
use std::time::Duration;
use std::{env, fs, io};

use tests::Lab;
use tests::process::Background;
use tests::programs::docker::{Docker, IMAGE};
use tests::wait::timed;

pub use self::scene::wait_for_cleanup;
use self::scene::{ChangeCost, GrowthScene};
use crate::report::{self, Row, Samples, Target, ms};
use crate::tables::KINDS;

pub const PARTS: [&str; 3] = ["host", "network", "bridge"];
const MEMBERS: usize = 512;
/// The numbers of local members at which changes are measured.
const HOST_SIZES: [usize; 4] = [50, 100, 250, 500];
/// The same for a network's members, of which 20 are local.
const NETWORK_SIZES: [usize; 3] = [50, 1000, 5000];
/// How many attaches around each size count.
const WINDOW: usize = 20;
const BRIDGE: &str = "Docker bridge";

/// The rows that should take half as long as with 0.3.0, or for the last one, with 0.5.0.
const HALVED: [&str; 4] = [
    "plain, 250 local: attach",
    "400 rules, 1000 in all: attach",
    "stable addresses, 100 local: drain",
    "stable addresses, 500 local: drain",
];
/// A row, and its limit as a multiple of another.
const RATIOS: [(&str, f64, &str); 4] = [
    ("plain, 1000 in all: remote attach, CPU", 1.5, "plain, 50 in all: remote attach, CPU"),
    ("plain, 500 local: remote attach, CPU", 15.0, "plain, 50 local: remote attach, CPU"),
    ("stable addresses, 100 local: drain", 1.2, "stable addresses, 100 local: drain of the newest"),
    ("plain: the last 20 attaches", 4.0, "plain, 50 local: attach"),
];

/// Measures the selected parts, beside the latest results of the binary `BEFORE`.
pub fn measure(target: &Path) -> io::Result<Vec<Row>> {
    let is_wanted = |option: &str, name: &str| env::var(option).ok().is_none_or(|only| name.contains(&only));
    if !KINDS.iter().any(|kind| is_wanted("KIND", kind)) {
        return Err(io::Error::other("KIND must be plain, stable or rules"));
    }
    let mut rows = Vec::new();
    for kind in (0..KINDS.len()).filter(|kind| is_wanted("KIND", KINDS[*kind])) {
        for size in NETWORK_SIZES.into_iter().filter(|_| is_wanted("PART", "network")) {
            rows.extend(in_network(kind, size)?);
        }
        if is_wanted("PART", "host") {
            rows.extend(fill(kind)?);
        }
    }
    if is_wanted("PART", "bridge") && env::var_os("WARREN_BIN").is_none() {
        scene::wait_for_cleanup()?;
        rows.extend(bridge());
    }
    let before = env::var_os("BEFORE")
        .filter(|_| env::var_os("WARREN_BIN").is_none())
        .map(std::path::absolute)
        .transpose()?;
    let before = before.map(|binary| report::latest(target, binary.to_str())).unwrap_or_default();
    let mut own = report::latest(target, None);
    own.extend(rows.iter().map(|row| (row.metric.clone(), row.value)));
    for row in &mut rows {
        let former = before.get(&row.metric).copied().filter(|_| row.unit == "ms");
        row.peer = former.map(|value| ("before".to_owned(), value));
        let relative =
            RATIOS.iter().filter(|(metric, ..)| *metric == row.metric).map(|(_, times, of)| times * own[*of]);
        let halved = former.filter(|_| HALVED.contains(&row.metric.as_str())).map(|value| value / 2.0);
        row.target = relative.chain(halved).reduce(f64::min).map(Target::AtMost).or(row.target);
    }
    fs::write(target.join("bench-growth.svg"), chart::attaches(&own, &before))?;
    Ok(rows)
}

fn cost_rows(what: String, cost: ChangeCost) -> [Row; 2] {
    [Row::millis(&what, cost.ms), Row::millis(what + ", CPU", cost.cpu_ms)]
}

/// The changes on the other host, and the memory that has been taken since `empty_mb`.
fn remote_rows(scene: &mut GrowthScene, at: &str, empty_mb: [f64; 3]) -> io::Result<Vec<Row>> {
    let mut rows = Vec::from(cost_rows(format!("{at}: remote attach"), scene.attaches(1)?));
    rows.extend(cost_rows(format!("{at}: drain"), scene.drains(true)?));
    let memory = ["agent", "engine", "kernel"].into_iter().zip(scene.memory_mb()?).zip(empty_mb);
    rows.extend(
        memory.map(|((of, now), empty)| Row::figure(format!("{at}: memory, {of}"), "MB", now - empty)),
    );
    Ok(rows)
}

fn in_network(kind: usize, size: usize) -> io::Result<Vec<Row>> {
    let (mut scene, at) = (GrowthScene::new(kind, size - 30)?, format!("{}, {size} in all", KINDS[kind]));
    let empty_mb = scene.memory_mb()?;
    [1; 3].into_iter().chain([0; 13]).try_for_each(|host| scene.attach(host).map(drop))?;
    let local = cost_rows(format!("{at}: attach"), scene.attaches(0)?);
    let mut rows = Vec::from(local);
    rows.extend(remote_rows(&mut scene, &at, empty_mb)?);

    // Earlier releases answer nothing without an agent.
    if env::var_os("WARREN_BIN").is_none() {
        let cost = scene.stand_in()?;
        rows.push(Row::millis(format!("{at}: the engine's first answer"), ms(cost.first_answer)));
        rows.push(Row::figure(format!("{at}: memory, saved names"), "MB", cost.saved_mb));
        rows.push(
            Row::figure(format!("{at}: more memory, the engine answers"), "MB", cost.engine_mb).at_most(10.0),
        );
    }
    Ok(rows)
}

/// Attaches `MEMBERS` in a row, until one fails. With `BUSY=1`, another process keeps a core busy.
fn fill(kind: usize) -> io::Result<Vec<Row>> {
    let members = env::var("MEMBERS").map_or(Ok(MEMBERS), |number| number.parse());
    let members = members.map_err(|_| io::Error::other("MEMBERS must be a number, such as 260"))?;
    let (mut scene, name) = (GrowthScene::new(kind, 0)?, KINDS[kind]);
    let busy = env::var_os("BUSY")
        .map(|_| Background::start(scene.hosts[0].netns().command("sha256sum"), "/dev/zero"));
    let name = if busy.is_some() { &format!("{name}, busy") } else { name };
    let (mut took, mut used, mut rows, empty_mb) = (Vec::new(), Vec::new(), Vec::new(), scene.memory_mb()?);
    let filled = (1..=members).try_for_each(|size| {
        let (before, at) = (scene.cpu()?, format!("{name}, {size} local"));
        took.push(scene.attach(0)?);
        used.push(scene.cpu()? - before);
        if HOST_SIZES.contains(&size) {
            rows.extend(remote_rows(&mut scene, &at, empty_mb)?);
        }
        if (kind, size) == (1, 100) {
            rows.extend(cost_rows(format!("{at}: drain of the newest"), scene.drains(false)?));
        }
        io::Result::Ok(())
    });
    filled.unwrap_or_else(|error| eprintln!("after {} attaches: {error}", took.len()));
    for size in HOST_SIZES.into_iter().filter(|size| *size <= took.len()) {
        let cost = ChangeCost { ms: around(&took, size), cpu_ms: around(&used, size) };
        rows.extend(cost_rows(format!("{name}, {size} local: attach"), cost));
    }
    rows.push(
        Row::figure(format!("{name}: successful attaches"), "", took.len() as f64).at_least(members as f64),
    );
    if took.len() > HOST_SIZES[0] {
        let worst =
            took.iter().enumerate().map(|(at, time)| ms(*time) / around(&took, at)).fold(0.0, f64::max);
        rows.extend([
            Row::millis(
                format!("{name}: the last {WINDOW} attaches"),
                around(&took, took.len() - WINDOW / 2),
            ),
            Row::figure(
                format!("{name}: the slowest attach"),
                "s",
                Samples::new(took).percentile(100) / 1000.0,
            ),
            Row::figure(format!("{name}: the slowest, relative to its neighbours"), "times", worst)
                .at_most(10.0),
        ]);
    }
    Ok(rows)
}

fn around(all: &[Duration], at: usize) -> f64 {
    Samples::new(all[at.saturating_sub(WINDOW / 2)..all.len().min(at + WINDOW / 2)].to_vec()).p50()
}

/// The time of `docker network connect`, as a bridge network fills.
fn bridge() -> Vec<Row> {
    let lab = Lab::new("growth-bridge");
    let host = lab.host("a");
    let docker = Docker::start(&host);
    let run = |line: &str| timed(|| _ = docker.run(&Vec::from_iter(line.split(' '))).ok()).1;
    run("network create full");
    run(&format!("run -d --name c0 --network full {IMAGE} sleep 9999"));
    let mut rows = Vec::new();
    for size in 2..=HOST_SIZES[3] {
        run(&format!("run -d --stop-timeout 0 --network full {IMAGE} sleep 9999"));
        if HOST_SIZES.contains(&size) {
            let again = |_| ["disconnect", "connect"].map(|verb| run(&format!("network {verb} full c0")))[1];
            rows.push(Row::millis(
                format!("{BRIDGE}, {size} local: attach"),
                Samples::new((0..7).map(again).collect()).p50(),
            ));
        }
    }
    rows
}
