//! What jobs, networks and hosts that come and go leave behind in an agent, and how much it writes for them.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use serde_json::json;
use tests::checks::cost::resident_mb;
use tests::faults::calendar::Calendar;
use tests::wait::paced;
use tests::{Container, Host, Lab, eventually, lab, seconds, want};

use crate::report::Row;

/// Each round has one ephemeral host.
const ROUNDS: usize = 200;
const NETWORKS_PER_ROUND: usize = 5;
const JOBS_PER_NETWORK: usize = 20;
/// The rounds add up to a day.
const ROUND_S: i64 = 432;
/// How many names of jobs a host remembers.
const NAMES: usize = 4096;
/// Longer than the longest pause between two writes of a file.
const WEAR_MINUTES: u32 = 30;

/// What one host uses.
struct Usage {
    agent_mb: f64,
    engine_mb: f64,
    disk_kb: f64,
    descriptors: f64,
    metrics_kb: f64,
}

/// 20,000 jobs in 1,000 networks, and 200 ephemeral hosts. The first host runs the jobs, and the second only hears of them.
pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("churn");
    let calendar = Calendar::new(&lab);
    let hosts = region(&lab, &calendar, None);
    let container = hosts[0].container("job");

    let mut at_half_time = Vec::new();
    for round in 0..ROUNDS {
        if round == ROUNDS / 2 {
            at_half_time = settled_usage(&hosts, &calendar)?;
        }

        visit(&lab, &calendar, round)?;
        for number in 0..NETWORKS_PER_ROUND {
            let network = format!("n{round:03}-{number}");
            call(&hosts[0], "PUT", &format!("/v1/networks/{network}"), "{}")?;
            for job in 0..JOBS_PER_NETWORK {
                run_job(&hosts[0], &container, &network, &format!("{network}-{job:02}"))?;
            }
            call(&hosts[0], "DELETE", &format!("/v1/networks/{network}"), "")?;
        }
        pass(&hosts, &calendar, ROUND_S);
    }

    let mut rows = Vec::new();
    for ((host, half), end) in hosts.iter().zip(at_half_time).zip(settled_usage(&hosts, &calendar)?) {
        for (what, unit, half, end) in [
            ("memory of the agent", "MB", half.agent_mb, end.agent_mb),
            ("memory of the engine", "MB", half.engine_mb, end.engine_mb),
            ("state directory", "kB", half.disk_kb, end.disk_kb),
            ("descriptors", "", half.descriptors, end.descriptors),
            ("metrics page", "kB", half.metrics_kb, end.metrics_kb),
        ] {
            rows.push(
                Row::figure(format!("{}: {what}", host.name()), unit, end)
                    .beside("half time", half)
                    .at_most(1.1 * half),
            );
        }
    }
    Ok(rows)
}

/// The writes of a host that remembers 4,096 names, with a job each minute and an audited request each second. `dir` is on
/// a real disk.
pub fn wear(dir: &Path) -> io::Result<Vec<Row>> {
    let lab = Lab::new("wear");
    let calendar = Calendar::new(&lab);
    let hosts = region(&lab, &calendar, Some(&dir.join("wear")));
    let [busy, other] = &hosts;
    other.shell("warren network create shop --rules audit").ok();
    let server = busy.container("db");
    let _echo = server.echo(5432);
    let address = server.join("shop", "db", "web").address;
    let client = other.container("web");
    client.join("shop", "web", "web");

    // The requests of all those jobs fill the audit.
    let container = busy.container("job");
    for number in 0..NAMES {
        let path = attach(busy, &container, "shop", &format!("earlier-job-{number}"))?;
        container.ask_tcp(address, 5432)?;
        call(busy, "DELETE", &path, "")?;
    }

    let before = written_bytes(busy)?;
    let mut second = 0;
    let mut result = Ok(());
    paced(Duration::from_secs(1), || {
        result = client.ask_tcp(address, 5432).map(drop);
        if second % 60 == 0 && result.is_ok() {
            result = run_job(busy, &container, "shop", &format!("job-{second}"));
        }
        second += 1;
        result.is_ok() && second < 60 * WEAR_MINUTES
    });
    result?;

    let per_day_mb = (written_bytes(busy)? - before) / 1e6 * 1440.0 / f64::from(WEAR_MINUTES);
    Ok(vec![Row::figure("written to disk in a day", "MB", per_day_mb).at_most(200.0)])
}

fn region(lab: &Lab, calendar: &Calendar, state_dir: Option<&Path>) -> [Host; 2] {
    let hosts = ["busy", "issuer"].map(|name| lab.host(name));
    hosts[1].make_issuer();
    if let Some(dir) = state_dir {
        hosts[0].set("state_dir", &dir.display().to_string());
    }
    for host in &hosts {
        calendar.apply_to(host);
        // Addresses cool down in 6 s, so the jobs stay below a host's limit.
        host.set("dns.ttl_s", "1");
    }
    lab::start(&hosts);
    hosts
}

/// An ephemeral host joins, starts a container, and loses its power.
fn visit(lab: &Lab, calendar: &Calendar, round: usize) -> io::Result<()> {
    let host = lab.host(&format!("runner-{round:03}"));
    calendar.apply_to(&host);
    host.set("ephemeral", "true");
    host.restart_agent();
    attach(&host, &host.container("job"), "runners", "job").map(drop)
}

fn attach(host: &Host, container: &Container, network: &str, name: &str) -> io::Result<String> {
    let path = format!("/v1/networks/{network}/members/{name}");
    call(
        host,
        "PUT",
        &path,
        &json!({ "app": name, "netns": { "path": container.netns().path() } }).to_string(),
    )?;
    Ok(path)
}

fn run_job(host: &Host, container: &Container, network: &str, name: &str) -> io::Result<()> {
    let path = attach(host, container, network, name)?;
    if container.addresses(&format!("{name}.{network}.internal")).is_empty() {
        return Err(io::Error::other(format!("{name} does not resolve")));
    }
    call(host, "DELETE", &path, "")
}

fn call(host: &Host, method: &str, path: &str, body: &str) -> io::Result<()> {
    let response = host.api(method, path, "application/json", body.as_bytes())?;
    if response.status >= 300 {
        return Err(io::Error::other(format!("{method} {path}: {}", response.body)));
    }
    Ok(())
}

/// Lets time pass, once the last ephemeral host counts as dead.
fn pass(hosts: &[Host], calendar: &Calendar, time_s: i64) {
    for host in hosts {
        host.wait_hosts(hosts.len());
    }
    calendar.pass(time_s);
}

fn settled_usage(hosts: &[Host], calendar: &Calendar) -> io::Result<Vec<Usage>> {
    pass(hosts, calendar, 3600);
    eventually(seconds(60), "all networks have ended", || {
        let networks = hosts[1].shell("warren networks -o json").rows();
        want(networks.is_empty(), networks)
    });
    // The agents save their views, and return free memory, on timers.
    tests::wait::pause(seconds(15));
    hosts.iter().map(usage).collect()
}

fn usage(host: &Host) -> io::Result<Usage> {
    let agent = host.agent_pid().cast_signed();
    let engine = host.engine_pid().ok_or_else(|| io::Error::other("the engine is not running"))?;
    let descriptors =
        fs::read_dir(format!("/proc/{agent}/fd"))?.chain(fs::read_dir(format!("/proc/{engine}/fd"))?);
    Ok(Usage {
        agent_mb: resident_mb(agent)?,
        engine_mb: resident_mb(engine)?,
        disk_kb: bytes_in(&host.dir().join("state"))? as f64 / 1e3,
        descriptors: descriptors.count() as f64,
        metrics_kb: host.get("/metrics")?.body.len() as f64 / 1e3,
    })
}

fn bytes_in(path: &Path) -> io::Result<u64> {
    if !path.is_dir() {
        return Ok(fs::metadata(path)?.len());
    }
    fs::read_dir(path)?.map(|entry| bytes_in(&entry?.path())).sum()
}

/// What the agent has caused to be sent to the disk, without the file system's own journal.
fn written_bytes(host: &Host) -> io::Result<f64> {
    let counters = fs::read_to_string(format!("/proc/{}/io", host.agent_pid()))?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.ok_or_else(|| io::Error::other("the kernel does not count the writes of a process"))
}
