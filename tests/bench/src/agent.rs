//! Measures an idle agent in a large region, and the effect of killing an agent.

mod bare_chitchat;
mod heartbeats;
mod kills;
mod shared_digest;
pub mod stub_hosts;

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use tests::checks::cost::{cpu_s, resident_mb};
use tests::wait::{clock, eventually, pause, seconds, want};
use tests::{Container, Host, Lab};

use self::stub_hosts::{Size, StubHosts};
use crate::report::Row;

/// The measured regions, each with its memory target in MB. The networks of the large ones have 1,000 members, which
/// is close to the limit.
const REGIONS: [(Size, f64); 3] = [
    (Size { hosts: 3, members: 10, networks: 1, interval: Duration::from_millis(500) }, 50.0),
    (Size { hosts: 100, members: 10, networks: 5, interval: Duration::from_millis(500) }, 50.0),
    (Size { hosts: 1000, members: 10, networks: 2, interval: Duration::from_secs(1) }, 150.0),
];
/// Target for an idle agent's CPU use, as a multiple of the lower bound: the digests alone, over one QUIC connection.
const TARGET_CPU: f64 = 2.0;
/// Duration of the measurement. It spans one audit interval, so that all periodic work is included.
const MEASURED_S: u64 = 30;
/// How long to wait before measuring. After the last attach, the agent initiates handshakes for 10 s, and raises the
/// DNS TTL after 60 s.
const SETTLED_S: u64 = 65;
/// Time budget for one audit, in seconds.
const TARGET_AUDIT_S: f64 = 0.1;
/// Target for the agent's outgoing gossip, in kB/s per host in the region.
const TARGET_GOSSIP_KB: f64 = 0.4;

pub use self::kills::measure as kills;

/// Measures one idle agent in each region, or only in the one with `HOSTS` hosts. `INTERVAL_MS` overrides the
/// gossip interval. `state` must be on a real disk.
pub fn idle(state: &Path) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for mut region in REGIONS {
        if let Ok(interval_ms) = std::env::var("INTERVAL_MS") {
            let invalid = |_| io::Error::other(format!("INTERVAL_MS must be a number, not {interval_ms:?}"));
            region.0.interval = Duration::from_millis(interval_ms.parse().map_err(invalid)?);
        }
        let hosts = region.0.hosts.to_string();
        if std::env::var("HOSTS").ok().is_none_or(|only| only == hosts) {
            rows.extend(idle_in(&state.join(hosts), region)?);
        }
    }
    if rows.is_empty() {
        return Err(io::Error::other(
            "the agent benchmark has three region sizes: set HOSTS to 3, 100 or 1000",
        ));
    }
    Ok(rows)
}

fn idle_in(state: &Path, region: (Size, f64)) -> io::Result<Vec<Row>> {
    fs::create_dir_all(state)?;
    let (lab, size) = (Lab::new("agent"), region.0);
    let (host, place) = (lab.host("a"), lab.host("stubs"));
    host.set("state_dir", &state.display().to_string());
    host.set("gossip.interval_ms", &size.interval.as_millis().to_string());
    let stub_hosts = StubHosts::start(&lab, &place, &host, size)?;
    host.start_agent();
    wait_for_members(&host, size, size.hosts - 1);
    host.wait_ready();
    let alone = resident_mb(host.agent_pid() as i32)?;
    let containers = attach_all(&host, size);
    wait_for_members(&host, size, size.hosts);
    let settled_at = clock() + seconds(SETTLED_S);
    let identity = |host: &Host| stub_hosts::identity(&lab.dir().join("region"), host.name());
    let (one, other) = (identity(&host)?, identity(&place)?);
    let bare = |identities| {
        let measure = || bare_chitchat::cpu_percent(size, seconds(MEASURED_S), identities);
        host.netns().enter(measure).map_err(io::Error::other)
    };
    let (over_udp, over_quic) = (bare(None)?, bare(Some([&one, &other]))?);
    pause(settled_at.saturating_duration_since(clock()));
    let mut rows = watch(&host, region, over_quic)?;
    rows.push(Row::figure("memory without local members", "MB", alone));
    rows.push(Row::figure("chitchat alone, over plain UDP: CPU", "%", over_udp));
    host.wait_hosts(size.hosts);
    drop((stub_hosts, containers));
    Ok(rows)
}

/// Attaches as many members as each stub host has.
fn attach_all(host: &Host, size: Size) -> Vec<Container> {
    let many = (0..size.networks).flat_map(|network| (0..size.members).map(move |n| (network, n)));
    let attach = |(network, n): (usize, usize)| {
        eprint!("\rattach {} of {}  ", network * size.members + n + 1, size.networks * size.members);
        let container = host.bare_container(&format!("c-{network}-{n}"));
        container.attach(&stub_hosts::network(network), &stub_hosts::app(network), &["--wait", "0"]).ok();
        container
    };
    let containers = many.map(attach).collect();
    eprintln!();
    containers
}

/// Waits until the agent has received the address claims of all members on `hosts` hosts.
fn wait_for_members(host: &Host, size: Size, hosts: usize) {
    let all = hosts * size.members * size.networks;
    eventually(seconds(120), "all members are known", || {
        pause(seconds(1));
        let held = host.metric("warren_claims", &["kind=\"address\"", "state=\"held\""]);
        want(held == all as f64, held)
    });
}

fn watch(host: &Host, (size, target_mb): (Size, f64), bound: f64) -> io::Result<Vec<Row>> {
    let what = format!("agent, {} hosts × {} members, idle", size.hosts, size.members * size.networks);
    let agent = host.agent_pid() as i32;
    let engine = host.engine_pid();
    let sent = || host.metric("warren_gossip_bytes_total", &["direction=\"out\""]);
    let engine_s = || engine.map_or(Ok(0.0), cpu_s);
    let audits =
        || ["sum", "count"].map(|part| host.metric(&format!("warren_audit_duration_seconds_{part}"), &[]));
    let audits_before = audits();
    let (sent_before, engine_before, before) = (sent(), engine_s()?, cpu_s(agent)?);
    let started = clock();
    pause(seconds(MEASURED_S));
    let watched = started.elapsed().as_secs_f64();
    let (spent, memory) = (cpu_s(agent)? - before, resident_mb(agent)?);
    let (engine_spent, sent) = (engine_s()? - engine_before, sent() - sent_before);
    let [audits_s, audits] = audits();
    let audit_s = (audits_s - audits_before[0]) / (audits - audits_before[1]);
    let mut rows = vec![
        Row::figure(format!("{what}: memory"), "MB", memory).at_most(target_mb),
        Row::figure("memory right after a scrape of the metrics", "MB", resident_mb(agent)?),
        Row::figure(format!("{what}: CPU"), "%", spent / watched * 100.0)
            .beside("digests alone", bound)
            .at_most(TARGET_CPU * bound),
        Row::figure(format!("audits in {MEASURED_S} s, elapsed time"), "s", audit_s).at_most(TARGET_AUDIT_S),
        Row::figure(format!("{what}: gossip sent"), "kB/s", sent / watched / 1e3)
            .at_most(TARGET_GOSSIP_KB * size.hosts as f64),
    ];
    if let Some(engine) = engine {
        rows.push(Row::figure("engine: memory", "MB", resident_mb(engine)?));
        rows.push(Row::figure("engine: CPU", "%", engine_spent / watched * 100.0));
    }
    Ok(rows)
}
