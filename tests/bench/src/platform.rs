//! A host of a platform, with a network for each container: what one project's work costs among thousands of others, and
//! what a quiet tenant notices of busy ones.

mod neighbours;
mod scene;

use std::io;

use serde_json::json;
use tests::checks::cost;
use tests::seconds;
use tests::wait::{pause, timed};

use self::scene::{PlatformScene, attach, call, project_path};
use crate::report::{Row, ms};

pub const PARTS: [&str; 2] = ["projects", "neighbours"];

/// The kinds of work, each with how many times its cost on a small host it may take on a full one in a large region.
const TARGETS: [(&str, f64); 4] =
    [("a local attach", 3.0), ("an attach elsewhere", 2.0), ("GET one network", 3.0), ("/metrics", 4.0)];
const ROUTER_NETWORKS: usize = 100;

pub fn measure() -> io::Result<Vec<Row>> {
    let part = std::env::var("PART").unwrap_or_default();
    let mut scene = PlatformScene::new();
    let mut rows = Vec::new();

    if part == "neighbours" {
        scene.fill(300)?;
        scene.add_other_projects()?;
    } else {
        rows.extend(growing_costs(&mut scene)?);
        rows.extend(router(&mut scene)?);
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
    scene.fill(30)?;
    let small = costs(scene)?;
    scene.fill(300)?;
    let full = costs(scene)?;
    scene.add_other_projects()?;
    let large = costs(scene)?;

    let mut rows = Vec::new();
    for (index, (work, factor)) in TARGETS.into_iter().enumerate() {
        rows.push(Row::millis(format!("{work}: CPU time, 30 containers"), small[index]));
        rows.push(Row::millis(format!("{work}: CPU time, 300"), full[index]));
        rows.push(
            Row::millis(format!("{work}: CPU time, 300 among 5,000 networks"), large[index])
                .at_most(factor * small[index]),
        );
    }

    let page = scene.hosts[0].get("/")?.body;
    rows.push(Row::figure("the status page", "kB", page.len() as f64 / 1000.0));
    rows.push(Row::figure("the agent's memory", "MB", cost::resident_mb(scene.pid())?).at_most(110.0));
    rows.push(Row::figure("the agent's memory, at most", "MB", cost::peak_mb(scene.pid())?));
    Ok(rows)
}

/// The agent's CPU time for each of the [`TARGETS`], in ms.
fn costs(scene: &mut PlatformScene) -> io::Result<[f64; 4]> {
    pause(seconds(5));
    let costs = [
        scene.cpu_ms(|scene| scene.start_project(0))?,
        scene.cpu_ms(|scene| scene.start_project(1))?,
        scene.cpu_ms_of_read(&project_path(0))?,
        scene.cpu_ms_of_read("/metrics")?,
    ];
    eprintln!("{} containers: {costs:.1?} ms", scene.containers.len());
    Ok(costs)
}

/// One container joins many networks.
fn router(scene: &mut PlatformScene) -> io::Result<Vec<Row>> {
    let host = &scene.hosts[0];
    let router = host.bare_container("router");

    let mut rows = Vec::new();
    for number in 1..=ROUTER_NETWORKS {
        let network = project_path(100_000 + number);
        call(host, "PUT", &network, &json!({ "subnet": format!("10.100.{number}.0/24") }))?;
        let (attached, took) = timed(|| attach(host, &network, &router));
        attached?;
        if [1, 10, ROUTER_NETWORKS].contains(&number) {
            rows.push(Row::millis(format!("a router joins its network number {number}"), ms(took)));
        }
    }

    let beside = scene.cpu_ms(|scene| scene.start_project(0))?;
    rows.push(Row::millis("a local attach beside that router: CPU time", beside));
    for number in 1..=ROUTER_NETWORKS {
        call(
            &scene.hosts[0],
            "DELETE",
            &format!("{}/members/router", project_path(100_000 + number)),
            &json!({}),
        )?;
    }
    Ok(rows)
}

/// The host loses its processes and namespaces, and keeps its disk.
fn reboot(scene: &mut PlatformScene) -> [Row; 2] {
    let host = &scene.hosts[0];
    // An engine with hundreds of TUN devices takes over 10 s to exit.
    host.kill_all_within(seconds(60));
    for container in scene.containers.values() {
        container.destroy();
    }
    host.drop_namespaces();

    let count = scene.containers.len();
    let mut refused = 0;
    let ((), took) = timed(|| {
        host.restart_agent();
        for (project, container) in &mut scene.containers {
            *container = host.bare_container(container.name());
            refused += u32::from(attach(host, &project_path(*project), container).is_err());
        }
    });
    eprintln!("a reboot with {count} containers: {refused} refused, {took:.1?}");
    [
        Row::figure(format!("a reboot with {count}: refused"), "attaches", refused.into()).at_most(0.0),
        Row::figure(format!("a reboot with {count}: all have tried, in turn"), "s", took.as_secs_f64()),
    ]
}
