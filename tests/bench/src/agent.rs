//! Measures an idle agent in a large region, and the effect of killing an agent.

mod kills;
mod stub_hosts;

use std::fs;
use std::io;
use std::path::Path;

use tests::cost::{cpu_s, resident_mb};
use tests::wait::{eventually, pause, seconds, want};
use tests::{Container, Host, Lab};

use self::stub_hosts::{Size, StubHosts};
use crate::report::Row;

/// 100 hosts of 50 members, in networks of 1,000, close to the limit.
const REGION: Size = Size { hosts: 100, members: 10, networks: 5 };
/// One audit period, so that all periodic work is included.
const MEASURED_S: u64 = 30;
/// After the last attach the agent initiates handshakes for 10 s, and raises the DNS TTL after 60 s.
const SETTLED_S: u64 = 65;
const TARGET_MB: f64 = 40.0;
const TARGET_CPU: f64 = 0.5;
/// Time budget for one audit, in seconds.
const TARGET_AUDIT_S: f64 = 0.1;
/// Gossip sent per second at 100 hosts.
const TARGET_GOSSIP_KB: f64 = 40.0;

pub use self::kills::measure as kills;

/// Measures one idle agent in a large region. `state` must be on a real disk.
pub fn idle(state: &Path) -> io::Result<Vec<Row>> {
    fs::create_dir_all(state)?;
    let lab = Lab::new("agent");
    let host = lab.host("a");
    host.set("state_dir", &state.display().to_string()).set("gossip.interval_ms", "500");
    let stub_host = lab.host("stubs");
    let stub_hosts = StubHosts::join(&lab, &stub_host, REGION)?;
    host.start_agent();
    host.wait_ready();
    host.wait_hosts(REGION.hosts);
    let alone = resident_mb(host.agent_pid() as i32)?;
    let containers = attach_all(&host);
    wait_for_all_members(&host);
    pause(seconds(SETTLED_S));
    let rows = watch(&host, alone)?;
    drop((stub_hosts, containers));
    Ok(rows)
}

/// Attaches as many members as each stub host has.
fn attach_all(host: &Host) -> Vec<Container> {
    let many = (0..REGION.networks).flat_map(|network| (0..REGION.members).map(move |n| (network, n)));
    let attach = |(network, n): (usize, usize)| {
        eprint!("\rattach {} of {}  ", network * REGION.members + n + 1, REGION.networks * REGION.members);
        let container = host.bare_container(&format!("c-{network}-{n}"));
        container.attach(&stub_hosts::network(network), &stub_hosts::app(network), &["--wait", "0"]).ok();
        container
    };
    let containers = many.map(attach).collect();
    eprintln!();
    containers
}

/// Waits until the agent has the address claim of every member in the region.
fn wait_for_all_members(host: &Host) {
    let all = REGION.hosts * REGION.members * REGION.networks;
    eventually(seconds(30), "all members are known", || {
        let held = host.metric("warren_claims", &["kind=\"address\"", "state=\"held\""]);
        want(held == all as f64, held)
    });
}

fn watch(host: &Host, alone: f64) -> io::Result<Vec<Row>> {
    let what = format!("agent, {} hosts × {} members, idle", REGION.hosts, REGION.members * REGION.networks);
    let agent = host.agent_pid() as i32;
    let engine = host.engine_pid();
    let sent = || host.metric("warren_gossip_bytes_total", &["direction=\"out\""]);
    let engine_s = || engine.map_or(Ok(0.0), cpu_s);
    let (sent_before, engine_before, before) = (sent(), engine_s()?, cpu_s(agent)?);
    pause(seconds(MEASURED_S));
    let spent = cpu_s(agent)? - before;
    let (engine_spent, sent) = (engine_s()? - engine_before, sent() - sent_before);
    let watched = MEASURED_S as f64;
    let peers = REGION.hosts * REGION.members - 1;
    let mut rows = vec![
        Row::figure(format!("{what}: memory"), "MB", resident_mb(agent)?).at_most(TARGET_MB),
        Row::figure(format!("{what}: CPU"), "%", spent / watched * 100.0).at_most(TARGET_CPU),
        Row::figure(
            format!("all work in {MEASURED_S} s, with an audit, 50 members × {peers} peers"),
            "s",
            spent,
        )
        .at_most(TARGET_AUDIT_S),
        Row::figure(format!("{what}: gossip sent"), "kB/s", sent / watched / 1e3).at_most(TARGET_GOSSIP_KB),
        Row::figure("memory without local members", "MB", alone),
    ];
    if let Some(engine) = engine {
        rows.push(Row::figure("its engine: memory", "MB", resident_mb(engine)?));
        rows.push(Row::figure("its engine: CPU", "%", engine_spent / watched * 100.0));
    }
    Ok(rows)
}
