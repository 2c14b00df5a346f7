//! Measures the overhead of observing traffic. The same two containers run without flow counters, with them, and with
//! request capture. Each reported throughput loss is the median over all rounds.

use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use tests::ids::PN;
use tests::wait::pause;
use tests::{Attached, Container, Host, Lab, eventually, lab, process, seconds, want};

use super::{ENGINE, SMALL, SMALL_TIME, TestPath, flow, join, median, test_path};
use crate::report::Row;

#[derive(Clone, Copy, PartialEq)]
enum Level {
    Off,
    Counters,
    Requests,
}

/// The configurations, each with its maximum acceptable loss of TCP throughput, in percent. The second run without
/// counters shows the measurement noise.
const TURNS: [(Level, &str, Option<f64>); 4] = [
    (Level::Off, "off", None),
    (Level::Counters, "flow counters", Some(1.0)),
    (Level::Requests, "requests on", Some(3.0)),
    (Level::Off, "off again (noise)", None),
];
const LOADS: [(&str, &str); 4] = [
    ("TCP, 1 stream", "Mbit/s"),
    ("UDP, small", "k/s"),
    ("HTTP, keep-alive", "req/s"),
    ("HTTP, new connections", "req/s"),
];
const LOAD_S: u64 = 2;
const NGINX: &str = "daemon off; master_process off; pid nginx.pid; events {}
    http { access_log off; keepalive_requests 1000000; server { listen 80; return 200 ok; } }";

pub fn measure(rounds: usize) -> io::Result<Vec<Row>> {
    process::need(&["nginx", "ab"]);
    let lab = Lab::new("observation");
    let hosts = [lab.host("a"), lab.host("b")];
    lab::start(&hosts);
    let ours = join(&hosts, "ours");
    let path = test_path(
        ENGINE,
        ours.each_ref().map(|(container, _)| container.netns().clone()),
        ours[1].1.address,
        Vec::new(),
    );
    fs::write(lab.dir().join("nginx.conf"), NGINX)?;
    let mut nginx = path.to.command("nginx");
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(lab.dir()).stdin(Stdio::null());
    let mut nginx = process::spawn(nginx)?;
    let mut figures = vec![[[0.0; LOADS.len()]; TURNS.len()]; rounds];
    for (round, figures) in figures.iter_mut().enumerate() {
        eprint!("\robservation: round {} of {rounds}  ", round + 1);
        for turn in (0..TURNS.len()).map(|turn| (turn + round) % TURNS.len()) {
            switch(TURNS[turn].0, &hosts[0], &ours);
            figures[turn] = [
                flow::stream(&path, LOAD_S)?.mbits,
                flow::datagrams(&path, SMALL_TIME, SMALL)?,
                requests_per_s(&path, "-qk")?,
                requests_per_s(&path, "-q")?,
            ];
        }
    }
    eprintln!();
    nginx.kill()?;
    nginx.wait()?;
    let mut rows = Vec::new();
    for (load, (what, unit)) in LOADS.into_iter().enumerate() {
        rows.push(Row::figure(
            format!("{what}, not observed"),
            unit,
            median(figures.iter().map(|round| round[0][load])),
        ));
        for (turn, (_, name, target)) in TURNS.into_iter().enumerate().skip(1) {
            let loss = median(figures.iter().map(|round| 100.0 * (1.0 - round[turn][load] / round[0][load])));
            let row = Row::figure(format!("{what}, loss with {name}"), "%", loss);
            rows.push(match target {
                Some(target) if load == 0 => row.at_most(target),
                _ => row,
            });
        }
    }
    Ok(rows)
}

/// Switches to an observation level. Agents restore deleted flow counters only at the next reading, which `warren map`
/// triggers.
fn switch(level: Level, host: &Host, members: &[(Container, Attached); 2]) {
    host.warren(&[
        "network",
        "update",
        PN,
        "--requests",
        if level == Level::Requests { "on" } else { "off" },
    ])
    .ok();
    host.warren(&["map", PN]).ok();
    for (container, attached) in members {
        let action = if level == Level::Off { "delete" } else { "list" };
        container.netns().run(&format!("nft {action} table inet warren-flows-{}", attached.member));
        eventually(seconds(5), "the capture follows the setting", || {
            let sockets = container.netns().run("ss -H --packet");
            want(sockets.is_empty() != (level == Level::Requests), sockets)
        });
    }
    // Give the kernel time to free the deleted objects.
    pause(Duration::from_millis(200));
}

fn requests_per_s(path: &TestPath, flags: &str) -> io::Result<f64> {
    let output = path.from.run(&format!("ab {flags} -c 32 -t {LOAD_S} -n 1000000 http://{}/", path.address));
    let rate = output
        .lines()
        .find_map(|line| line.strip_prefix("Requests per second:")?.split_whitespace().next()?.parse().ok());
    rate.ok_or_else(|| io::Error::other(format!("ab measured nothing: {output}")))
}
