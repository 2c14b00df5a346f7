//! A host of a platform, with a network for each container: what one project's work costs among thousands of others, and
//! what a quiet tenant notices of busy ones.

mod cost;
mod neighbours;
mod scene;

use std::io;

use tests::checks::cost::{peak_mb, resident_mb};
use tests::seconds;
use tests::wait::{pause, timed};

use self::scene::{PlatformScene, attach, detach, project_path};
use crate::report::Row;

pub const PARTS: [&str; 7] =
    ["cost", "cost-changes", "cost-reboot", "cost-router", "cost-shared", "projects", "neighbours"];

const ROUTER_NETWORKS: usize = 100;

/// The agent's CPU time for a GET, in ms.
struct ReadCosts {
    network: f64,
    metrics: f64,
}

pub fn measure() -> io::Result<Vec<Row>> {
    let part = std::env::var("PART").unwrap_or_default();
    if part.starts_with("cost") {
        return cost::measure(&part);
    }

    let mut rows = Vec::new();
    if part.is_empty() {
        rows.extend(cost::measure(&part)?);
    }

    let mut scene = PlatformScene::new();
    if part == "neighbours" {
        scene.fill(300)?;
        scene.add_other_projects()?;
    } else {
        rows.extend(growing_costs(&mut scene)?);
        rows.push(attach_beside_router(&mut scene)?);
    }
    if part != "projects" {
        rows.extend(neighbours::measure(&mut scene)?);
        rows.extend(reboot(&mut scene));
        scene.fill(gossip::record::MEMBERS_MAX)?;
        rows.extend(reboot(&mut scene));
    }
    Ok(rows)
}

fn growing_costs(scene: &mut PlatformScene) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    scene.fill(30)?;
    let small = read_costs(scene)?;

    scene.fill(300)?;
    let full = read_costs(scene)?;
    rows.extend(attach_costs(scene, "300")?);

    scene.add_other_projects()?;
    let large = read_costs(scene)?;
    rows.extend(attach_costs(scene, "300 among 5,000 networks")?);

    rows.extend(read_rows("GET one network", small.network, full.network, large.network, 3.0));
    rows.extend(read_rows("/metrics", small.metrics, full.metrics, large.metrics, 4.0));

    let page = scene.hosts[0].get("/")?.body;
    rows.push(Row::figure("the status page", "kB", page.len() as f64 / 1000.0));
    rows.push(Row::figure("the agent's memory", "MB", resident_mb(scene.pid())?).at_most(110.0));
    rows.push(Row::figure("the agent's memory, at most", "MB", peak_mb(scene.pid())?));
    Ok(rows)
}

fn read_costs(scene: &PlatformScene) -> io::Result<ReadCosts> {
    pause(seconds(5));
    Ok(ReadCosts {
        network: scene.cpu_ms_of_read(&project_path(0))?,
        metrics: scene.cpu_ms_of_read("/metrics")?,
    })
}

/// On a full host in a large region, a read may cost `factor` times as much as on a small host.
fn read_rows(read: &str, small_ms: f64, full_ms: f64, large_ms: f64, factor: f64) -> [Row; 3] {
    [
        Row::millis(format!("{read}: CPU time, 30 containers"), small_ms),
        Row::millis(format!("{read}: CPU time, 300"), full_ms),
        Row::millis(format!("{read}: CPU time, 300 among 5,000 networks"), large_ms)
            .at_most(factor * small_ms),
    ]
}

/// Shows what the region's other networks add. The part `cost` compares a full host with a small one.
fn attach_costs(scene: &mut PlatformScene, size: &str) -> io::Result<[Row; 2]> {
    let local = scene.cpu_ms(|scene| scene.start_project(0))?;
    let elsewhere = scene.cpu_ms(|scene| scene.start_project(1))?;
    Ok([
        Row::millis(format!("a local attach: CPU time, {size}"), local),
        Row::millis(format!("an attach elsewhere: CPU time, {size}"), elsewhere),
    ])
}

/// Another container of the host is in many networks.
fn attach_beside_router(scene: &mut PlatformScene) -> io::Result<Row> {
    let router = scene.hosts[0].bare_container("router");
    let mut networks = Vec::new();
    for number in 1..=ROUTER_NETWORKS {
        let network = scene.create_routed_network(number)?;
        attach(&scene.hosts[0], &network, &router)?;
        networks.push(network);
    }

    let beside = scene.cpu_ms(|scene| scene.start_project(0))?;
    for network in &networks {
        detach(&scene.hosts[0], network, &router)?;
    }
    Ok(Row::millis(format!("a local attach beside a router in {ROUTER_NETWORKS} networks: CPU time"), beside))
}

fn reboot(scene: &mut PlatformScene) -> [Row; 2] {
    scene.cut_power();
    let (refused, took) = timed(|| scene.boot());

    let count = scene.containers.len();
    eprintln!("a reboot with {count} containers: {refused} refused, {took:.1?}");
    [
        Row::figure(format!("a reboot with {count}: refused"), "attaches", refused.into()).at_most(0.0),
        Row::figure(format!("a reboot with {count}: all have tried, in turn"), "s", took.as_secs_f64()),
    ]
}
