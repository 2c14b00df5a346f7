//! What it costs to watch new containers until they listen. No container here ever does, which costs the most.

use std::fs;
use std::time::Duration;

use tests::wait::{pause, seconds, timed};
use tests::{Host, Lab, lab};

use crate::report::{Row, Samples};

const LOOKS: usize = 200;
const CONTAINERS: usize = 20;
/// A little longer than an agent watches a container.
const WATCH: Duration = seconds(35);

/// The CPU time that the agent has used, in milliseconds. Threads that have ended count.
fn cpu_ms(host: &Host) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", host.agent_pid())).unwrap_or_default();
    stat.split(' ').skip(13).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() * 10.0
}

/// Two hosts that differ only in `--balance`. An attach does not wait for a look at the sockets, but the first may compete
/// with it for a core.
pub fn measure() -> Vec<Row> {
    let labs = ["on", "off"].map(|switch| {
        let lab = Lab::new("bench-watching");
        let host = lab.host("a");
        lab::start(std::slice::from_ref(host.set("gossip.interval_ms", "500")));
        host.warren(&["network", "create", "shop", "--balance", switch]).ok();
        let idle = Vec::from_iter((0..CONTAINERS).map(|n| host.bare_container(&format!("idle-{n}"))));
        (idle, host, lab)
    });
    labs.iter().flat_map(|(idle, ..)| idle).for_each(|container| _ = container.join("shop", "idle", "web"));
    let [young, old] = [WATCH, seconds(60)].map(|time| {
        let before = labs.each_ref().map(|(_, host, _)| cpu_ms(host));
        pause(time);
        [0, 1].map(|at| (cpu_ms(&labs[at].1) - before[at]) / time.as_secs_f64())
    });
    let look =
        |_| timed(|| labs[0].0[0].netns().enter(netplumb::traffic::listeners).expect("tcp_diag is loaded")).1;
    vec![
        Row::figure(format!("agent CPU, {CONTAINERS} new containers that do not listen"), "ms/s", young[0]),
        Row::figure(format!("agent CPU, {CONTAINERS} idle containers"), "ms/s", old[0])
            .beside("plain network", old[1]),
        Row::millis(
            "one look at a container's sockets: p50",
            Samples::new((0..LOOKS).map(look).collect()).p50(),
        )
        .at_most(1.0),
    ]
}
