//! Kills an agent repeatedly while its containers send traffic and DNS queries.

use std::fs;
use std::io;
use std::net::SocketAddr;

use tests::clients::dns::{Poll, Reply};
use tests::ids::{AP, PN};
use tests::wait::{eventually, pause, seconds, want};
use tests::workloads::pulse::Pulse;
use tests::{Host, Lab, lab};

use crate::report::Row;

const KILLS: usize = 10;
const PORT: u16 = 3000;

/// Repeatedly kills one agent while containers on two hosts exchange traffic and each send 50 DNS queries per second.
pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("kills");
    let hosts = [lab.host("a"), lab.host("b")];
    for host in &hosts {
        host.set("gossip.interval_ms", "500");
    }
    lab::start(&hosts);
    let members = hosts.each_ref().map(|host| {
        let container = host.bare_container(&format!("c-{}", host.name()));
        let attached = container.join(PN, AP, "web");
        (container, attached)
    });
    let [(here, own), (there, other)] = &members;
    let _echo = there.echo(PORT);
    for (container, name) in [(here, &other.names[0]), (there, &own.names[0])] {
        eventually(seconds(10), "the containers resolve each other", || {
            want(!container.addresses(name).is_empty(), name)
        });
    }
    let pulse = Pulse::start(here.netns(), SocketAddr::new(other.address.into(), PORT));
    let polls = [Poll::dense(here.netns(), &other.names[0]), Poll::dense(there.netns(), &own.names[0])];
    let mut written = 0.0;
    for kill in 0..KILLS {
        eprint!("\rkilling the agent: {} of {KILLS}  ", kill + 1);
        hosts[0].kill_agent();
        // Delete the record of recent starts, so that the crash-loop backoff does not delay the agent's join.
        let _ = fs::remove_file(hosts[0].dir().join("state/starts"));
        hosts[0].start_agent();
        hosts[0].wait_ready();
        pause(seconds(2));
        written += ops(&hosts[0]);
    }
    eprintln!();
    let stats = pulse.stop();
    let lookups: Vec<_> = polls.into_iter().flat_map(Poll::stop).collect();
    let failed = lookups.iter().filter(|lookup| !is_found(lookup)).count();
    let of = |what: &str, all: usize| format!("agent killed {KILLS} times: {what}, out of {all}");
    let count = |metric: String, value: f64| Row::figure(metric, "", value).at_most(0.0);
    Ok(vec![
        count(of("datagrams lost", stats.sent), stats.lost as f64),
        count(of("lookups without an answer", lookups.len()), failed as f64),
        count(format!("agent killed {KILLS} times: writes to the kernel"), written),
        Row::millis(
            format!("agent killed {KILLS} times: longest time between two echoes"),
            stats.gap.as_secs_f64() * 1e3,
        ),
    ])
}

/// The number of kernel operations since the agent started.
fn ops(host: &Host) -> f64 {
    host.metric("warren_reconcile_ops_total", &["outcome=\"done\""])
}

fn is_found(lookup: &Result<Reply, String>) -> bool {
    lookup.as_ref().is_ok_and(|answer| !answer.addresses.is_empty())
}
