//! Fills one of two hosts with members, and measures what a change costs as their number grows.

use std::time::Duration;
use std::{env, fs, io};

use serde_json::json;
use tests::process::Background;
use tests::wait::{pause, seconds, timed};
use tests::{Container, Host, Lab, cost, lab};

use crate::report::{Row, Samples, ms};

const MEMBERS: usize = 512;
/// The numbers of members at which attaches are compared.
const SIZES: [usize; 3] = [50, 250, 500];
/// How many attaches around each size count.
const WINDOW: usize = 20;
const REMOTE_ATTACHES: usize = 10;

/// Attaches a container to one of ten apps. Returns the time, or the agent's error.
fn attach(host: &Host, container: &Container, number: usize) -> io::Result<Duration> {
    let body = json!({ "app": format!("app{}", number % 10), "netns": { "path": container.netns().path() } })
        .to_string();
    let path = format!("/v1/networks/shop/members/{}", container.name());
    let (answer, took) = timed(|| host.api("PUT", &path, "application/json", body.as_bytes()));
    answer.and_then(|answer| if answer.status == 200 { Ok(took) } else { Err(io::Error::other(answer.body)) })
}

/// The median CPU time of `host`'s agent, in milliseconds, in the half second from an attach on the `other` host.
fn remote_cpu_ms(host: &Host, other: &Host, containers: &[Container]) -> io::Result<f64> {
    let cpu = || cost::cpu_s(host.agent_pid().cast_signed()).map(Duration::from_secs_f64);
    pause(seconds(2));
    let used = containers.iter().enumerate().map(|(number, container)| {
        let before = cpu()?;
        pause(Duration::from_millis(500).saturating_sub(attach(other, container, number)?));
        Ok(cpu()? - before)
    });
    Ok(Samples::new(used.collect::<io::Result<_>>()?).p50())
}

fn available_mb() -> io::Result<f64> {
    let text = fs::read_to_string("/proc/meminfo")?;
    let kb = text
        .split_whitespace()
        .skip_while(|word| *word != "MemAvailable:")
        .nth(1)
        .and_then(|kb| kb.parse::<f64>().ok());
    Ok(kb.ok_or(io::ErrorKind::InvalidData)? / 1024.0)
}

/// With `BUSY=1`, another process keeps a core busy. The run ends at the first attach that fails.
pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("growth");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    hosts.iter().for_each(|host| _ = host.set("gossip.interval_ms", "500"));
    lab::start(&hosts);
    let [a, b] = &hosts;
    a.warren(&["network", "create", "shop"]).ok();
    let [local, remote] = [(a, MEMBERS), (b, SIZES.len() * REMOTE_ATTACHES)].map(|(host, count)| {
        Vec::from_iter((0..count).map(|n| host.bare_container(&format!("{}{n}", host.name()))))
    });
    let _busy = env::var_os("BUSY").map(|_| Background::start(a.netns().command("sha256sum"), "/dev/zero"));
    // A host grants addresses five gossip intervals after it has joined.
    pause(seconds(3));
    let (mut took, mut rows, empty_mb) = (Vec::new(), Vec::new(), available_mb()?);
    for (number, container) in local.iter().enumerate() {
        let Ok(time) =
            attach(a, container, number).inspect_err(|error| eprintln!("attach {number}: {error}"))
        else {
            break;
        };
        took.push(time);
        if let Some(at) = SIZES.iter().position(|size| *size == took.len()) {
            let (size, cpu_ms) =
                (SIZES[at], remote_cpu_ms(a, b, &remote[at * REMOTE_ATTACHES..][..REMOTE_ATTACHES])?);
            rows.push(Row::millis(format!("{size} members: agent's CPU for a remote attach, p50"), cpu_ms));
            rows.push(Row::figure(
                format!("{size} members: machine's memory"),
                "MB",
                empty_mb - available_mb()?,
            ));
        }
    }
    let around = |at: usize| {
        Samples::new(took[at.saturating_sub(WINDOW / 2)..took.len().min(at + WINDOW / 2)].to_vec()).p50()
    };
    rows.push(
        Row::figure("attaches before the first failure", "attaches", took.len() as f64)
            .at_least(MEMBERS as f64),
    );
    let reached = SIZES[..2].iter().filter(|size| **size < took.len());
    rows.extend(reached.map(|size| Row::millis(format!("{size} members: attach, p50"), around(*size))));
    if took.len() > SIZES[0] {
        let worst = took.iter().enumerate().map(|(at, time)| ms(*time) / around(at)).fold(0.0, f64::max);
        rows.extend([
            Row::millis(format!("the last {WINDOW} attaches, p50"), around(took.len() - WINDOW / 2))
                .at_most(4.0 * around(SIZES[0])),
            Row::millis("the slowest attach", Samples::new(took.clone()).percentile(100)),
            Row::figure("the slowest, relative to its neighbours", "times", worst).at_most(10.0),
        ]);
    }
    Ok(rows)
}
