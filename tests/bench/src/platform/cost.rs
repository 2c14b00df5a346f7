//! What one change costs the agent on a full host, beside the same change on a small one.

mod bridge;
mod meter;

use std::time::Duration;
use std::{env, io};

use serde_json::json;
use tests::Container;
use tests::checks::cost;
use tests::wait::timed;

use self::bridge::PluginCosts;
use self::meter::{Meter, Stretch};
use super::scene::{PlatformScene, attach, call, detach, project_path};
use crate::growth::wait_for_cleanup;
use crate::report::{Row, Samples};

const SMALL: usize = 30;
const FULL: usize = 300;
const ROUNDS: usize = 9;
/// One reboot has too few attaches on the small host. If it is slow, the full host looks good.
const SMALL_REBOOTS: usize = 3;

/// The router's joins that are compared. Each figure is the median of the joins around it.
const EARLY_JOIN: usize = 10;
const LATE_JOIN: usize = 100;
const JOINS_AROUND: usize = 4;

/// The agent's CPU time above idle for each kind of change, in ms, and its memory.
#[derive(Debug)]
struct ChangeCosts {
    attach: f64,
    detach: f64,
    drain: f64,
    remote_attach: f64,
    /// For a whole second.
    idle: f64,
    resident_mb: f64,
    peak_mb: f64,
}

/// A router's join of one more network, in ms.
#[derive(Debug)]
struct JoinCost {
    reply: f64,
    cpu: f64,
}

struct Sizes {
    /// The number of containers on the full host.
    full: usize,
    rounds: usize,
}

/// Measures one of the parts whose names start with `cost-`, or else all of them.
pub fn measure(part: &str) -> io::Result<Vec<Row>> {
    let sizes = Sizes { full: option("MEMBERS", FULL)?, rounds: option("ROUNDS", ROUNDS)? };
    if sizes.full <= SMALL || !(1..=SMALL / 2).contains(&sizes.rounds) {
        let limits = format!("MEMBERS must exceed {SMALL}, and ROUNDS must be 1 to {}", SMALL / 2);
        return Err(io::Error::other(limits));
    }

    let mut rows = Vec::new();
    if is_selected(part, "cost-router") {
        rows.extend(router()?);
    }
    if is_selected(part, "cost-changes") || is_selected(part, "cost-reboot") {
        rows.extend(projects(part, &sizes)?);
    }
    if is_selected(part, "cost-shared") {
        rows.extend(shared_network(&sizes)?);
    }
    Ok(rows)
}

fn is_selected(part: &str, name: &str) -> bool {
    part == name || !part.starts_with("cost-")
}

fn option(name: &str, default: usize) -> io::Result<usize> {
    match env::var(name) {
        Ok(text) => text.parse().map_err(|_| io::Error::other(format!("{name}={text} is not a number"))),
        Err(_) => Ok(default),
    }
}

/// Some of the kernel's work grows with all namespaces of the machine, so those of the last scene must be gone. For the
/// same reason, a small host is measured before it fills, and not beside a full one.
fn new_scene() -> io::Result<PlatformScene> {
    wait_for_cleanup()?;
    Ok(PlatformScene::new())
}

/// A network for each container. Changes and reboots share the scene, because it takes long to fill and to remove.
fn projects(part: &str, sizes: &Sizes) -> io::Result<Vec<Row>> {
    let mut changes = Vec::new();
    let mut reboots = Vec::new();
    let mut scene = new_scene()?;
    for count in [SMALL, sizes.full] {
        scene.fill(count)?;
        if is_selected(part, "cost-changes") {
            changes.push(change_costs(&mut scene, sizes.rounds)?);
        }
        if is_selected(part, "cost-reboot") {
            reboots.push(reboot_cost(&mut scene)?);
        }
    }
    drop(scene);

    let mut rows = Vec::new();
    if let [small, full] = &changes[..] {
        rows.extend(change_rows(small, full, &bridge::attach_costs(sizes)?, sizes.full));
    }
    if let [small, full] = reboots[..] {
        rows.extend(compare("a reboot, for each member", small, full, sizes.full, 1.3));
    }
    Ok(rows)
}

fn change_rows(small: &ChangeCosts, full: &ChangeCosts, plugin: &PluginCosts, count: usize) -> Vec<Row> {
    let mut rows = Vec::new();
    rows.extend(compare("an attach", small.attach, full.attach, count, 1.5));
    rows.extend(compare("a detach", small.detach, full.detach, count, 1.5));
    rows.extend(compare("a drain", small.drain, full.drain, count, 2.0));
    rows.extend(compare("an attach on another host", small.remote_attach, full.remote_attach, count, 2.0));
    rows.extend([
        Row::millis(format!("CNI's bridge plugin: CPU time among {SMALL}"), plugin.small),
        Row::millis(format!("CNI's bridge plugin: CPU time among {count}"), plugin.full),
        Row::figure(format!("an attach among {count}, against that plugin"), "×", full.attach / plugin.full)
            .at_most(2.0),
        Row::millis(format!("an idle second: CPU time among {SMALL}"), small.idle),
        Row::millis(format!("an idle second: CPU time among {count}"), full.idle),
        Row::figure(format!("the agent's memory with {SMALL}"), "MB", small.resident_mb),
        Row::figure(format!("the agent's memory with {count}"), "MB", full.resident_mb),
        Row::figure(format!("the agent's memory with {count}, at most"), "MB", full.peak_mb),
    ]);
    rows
}

/// The CPU time on both hosts, and their ratio with its target.
fn compare(change: &str, small_ms: f64, full_ms: f64, count: usize, target: f64) -> [Row; 3] {
    // A cost that has vanished in the noise must not meet the target.
    let ratio = if small_ms > 0.0 && full_ms > 0.0 { full_ms / small_ms } else { f64::NAN };
    [
        Row::millis(format!("{change}: CPU time among {SMALL}"), small_ms),
        Row::millis(format!("{change}: CPU time among {count}"), full_ms),
        Row::figure(format!("{change}: among {count} against {SMALL}"), "×", ratio).at_most(target),
    ]
}

/// Each round starts a project and ends it. It also drains an older project, and extends another to the second host.
fn change_costs(scene: &mut PlatformScene, rounds: usize) -> io::Result<ChangeCosts> {
    let newest = Vec::from_iter(scene.containers.keys().rev().copied());
    let mut meter = Meter::start(scene.pid());
    let mut attaches = Vec::new();
    let mut detaches = Vec::new();
    let mut drains = Vec::new();
    let mut remote_attaches = Vec::new();

    for round in 0..rounds {
        let network = project_path(scene.new_project());
        let [host, other] = &scene.hosts;
        let job = host.bare_container(&format!("job{}-{round}", newest.len()));
        let remote = other.bare_container(job.name());
        let drain = format!("/v1/drain/{}", scene.containers[&newest[2 * round]].name());
        let extended = project_path(newest[2 * round + 1]);

        meter.idle()?;
        attaches.push(meter.change(|| attach(host, &network, &job))?);
        drains.push(meter.change(|| call(host, "POST", &drain, &json!({ "draining": true })))?);
        remote_attaches.push(meter.change(|| attach(other, &extended, &remote))?);
        detaches.push(meter.change(|| detach(host, &network, &job))?);
    }

    let costs = ChangeCosts {
        attach: meter.above_idle(&attaches),
        detach: meter.above_idle(&detaches),
        drain: meter.above_idle(&drains),
        remote_attach: meter.above_idle(&remote_attaches),
        idle: meter.idle_ms_per_s(),
        resident_mb: cost::resident_mb(scene.pid())?,
        peak_mb: cost::peak_mb(scene.pid())?,
    };
    eprintln!("{} containers: {costs:.1?}", newest.len());
    Ok(costs)
}

/// The new agent's CPU time from its start until the containers have attached in turn, in ms for each of them.
fn reboot_cost(scene: &mut PlatformScene) -> io::Result<f64> {
    let count = scene.containers.len();
    let mut meter = Meter::start(scene.pid());
    meter.idle()?;
    meter.idle()?;

    let mut boots = Vec::new();
    for _ in 0..if count == SMALL { SMALL_REBOOTS } else { 1 } {
        scene.cut_power();
        wait_for_cleanup()?;
        let (refused, took) = timed(|| scene.boot());
        if refused > 0 {
            return Err(io::Error::other(format!("after a reboot, {refused} attaches were refused")));
        }
        boots.push(Stretch::since_start(scene.pid(), took)?);
    }

    let cost = meter.above_idle(&boots) / count as f64;
    eprintln!("a reboot with {count} containers: {cost:.1} ms each");
    Ok(cost)
}

/// One container joins many networks, on a host without others.
fn router() -> io::Result<Vec<Row>> {
    let scene = new_scene()?;
    let router = scene.hosts[0].bare_container("router");
    let early = join_cost(&scene, &router, 1, EARLY_JOIN)?;
    let late = join_cost(&scene, &router, EARLY_JOIN + JOINS_AROUND + 1, LATE_JOIN)?;

    let ratio = format!("a router's {LATE_JOIN}th network against its {EARLY_JOIN}th, until the reply");
    Ok(vec![
        Row::millis(format!("a router's {EARLY_JOIN}th network: until the reply"), early.reply),
        Row::millis(format!("a router's {LATE_JOIN}th network: until the reply"), late.reply),
        Row::figure(ratio, "×", late.reply / early.reply).at_most(4.0),
        Row::millis(format!("a router's {EARLY_JOIN}th network: CPU time"), early.cpu),
        Row::millis(format!("a router's {LATE_JOIN}th network: CPU time"), late.cpu),
    ])
}

/// Joins the networks from number `first` on, and measures those around number `middle`.
fn join_cost(scene: &PlatformScene, router: &Container, first: usize, middle: usize) -> io::Result<JoinCost> {
    let host = &scene.hosts[0];
    let mut networks = Vec::new();
    for number in first..=middle + JOINS_AROUND {
        networks.push(scene.create_routed_network(number)?);
    }

    let (unmeasured, measured) = networks.split_at(middle - JOINS_AROUND - first);
    for network in unmeasured {
        attach(host, network, router)?;
    }

    let mut meter = Meter::start(scene.pid());
    meter.idle()?;
    meter.idle()?;
    let mut replies = Vec::new();
    let mut used = Vec::new();
    for network in measured {
        let join = meter.change(|| attach(host, network, router))?;
        replies.push(join.reply);
        used.push(Duration::from_secs_f64(meter.above_idle(&[join]).max(0.0) / 1e3));
    }

    let cost = JoinCost { reply: Samples::new(replies).p50(), cpu: Samples::new(used).p50() };
    eprintln!("a router in {middle} networks: {cost:.1?}");
    Ok(cost)
}

/// Every member needs every peer, so these costs must grow with the network. They have no target.
fn shared_network(sizes: &Sizes) -> io::Result<[Row; 3]> {
    let count = sizes.full;
    let scene = new_scene()?;
    let host = &scene.hosts[0];
    let network = project_path(0);
    for number in 0..count {
        attach(host, &network, &host.bare_container(&format!("c{number}")))?;
    }

    let mut meter = Meter::start(scene.pid());
    let mut attaches = Vec::new();
    let mut detaches = Vec::new();
    for round in 0..sizes.rounds {
        let job = host.bare_container(&format!("job{round}"));
        meter.idle()?;
        attaches.push(meter.change(|| attach(host, &network, &job))?);
        detaches.push(meter.change(|| detach(host, &network, &job))?);
    }

    let place = format!("{count} in one network");
    Ok([
        Row::millis(format!("{place}: CPU time of an attach"), meter.above_idle(&attaches)),
        Row::millis(format!("{place}: CPU time of a detach"), meter.above_idle(&detaches)),
        Row::figure(format!("{place}: the agent's memory"), "MB", cost::resident_mb(scene.pid())?),
    ])
}
