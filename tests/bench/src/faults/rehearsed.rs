//! Compares the outages that `warren-sim` predicts with those of real agents, and measures what a rehearsal costs.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tests::checks::cost::{cpu_s, peak_mb};
use tests::faults::victim::{VictimFault, VictimRegion};
use tests::wait::pause;
use tests::workloads::calls::Call;
use tests::{Lab, seconds};

use super::SLOW;
use crate::report::{Row, Samples};
use crate::simulation::start;

/// Single outages differ by up to the 4 s between two probes.
const RUNS: u64 = 11;
const FAULT_S: u64 = 30;
const DURATION_S: u64 = 45;
/// The time between two calls to one name.
const EVERY: Duration = Duration::from_millis(250);
const NAMES: [&str; 4] = ["db", "web", "stable-db", "stable-web"];

/// The same as a `VictimRegion`. With this timeout, a slow call counts as failed.
const REGION: &str = r#"
[zones]
near = { hosts = 1 }
spare = { hosts = 1 }
victim = { hosts = 1 }
others = { hosts = 2 }
[apps]
client = { on = "near", calls = ["db", "web", "stable-db", "stable-web"], cache = "none", every = "250ms", timeout = "1s" }
db = { on = "victim" }
stable-db = { on = "victim", stable_address = true }
web = { on = "victim spare", replicas = 2 }
stable-web = { on = "victim spare", replicas = 2, stable_address = true }
"#;

struct RehearsedFault {
    name: &'static str,
    real: VictimFault,
    event: &'static str,
}

const FAULTS: [RehearsedFault; 3] = [
    RehearsedFault { name: "dead host", real: VictimFault::PulledCable, event: "cut victim" },
    RehearsedFault { name: "frozen agent", real: VictimFault::FrozenAgent, event: "freeze victim" },
    RehearsedFault { name: "broken pair", real: VictimFault::BrokenPath, event: "cut victim from near" },
];

pub fn measure() -> io::Result<Vec<Row>> {
    let mut rows = cost()?;
    for fault in &FAULTS {
        let simulated = (1..=RUNS).map(|seed| simulate(fault, seed)).collect::<io::Result<Vec<_>>>()?;
        let real = run_regions(fault)?;

        for name in NAMES {
            let simulated_s = median_s(simulated.iter().map(|result| simulated_outage(result, name)));
            let real_s = median_s(real.iter().map(|calls| real_outage(calls, name)));
            let what = format!("{}, outage of {name}", fault.name);
            rows.push(Row::figure(format!("{what}: real"), "s", real_s));
            rows.push(Row::figure(format!("{what}: simulated"), "s", simulated_s));

            let difference = Row::figure(format!("{what}: difference"), "s", (simulated_s - real_s).abs());
            rows.push(difference.at_most(f64::max(2.0, 0.2 * real_s)));
        }
    }
    Ok(rows)
}

fn cost() -> io::Result<Vec<Row>> {
    let mut child = start("simulation", &["zone-outage", "--json"], Stdio::null())?;
    let pid = child.id() as i32;
    let mut cpu = 0.0;
    let mut peak = 0.0;
    while child.try_wait()?.is_none() {
        pause(Duration::from_millis(50));
        cpu = cpu_s(pid).unwrap_or(cpu);
        peak = peak_mb(pid).unwrap_or(peak);
    }

    if !child.wait()?.success() {
        return Err(io::Error::other("the rehearsal zone-outage has failed"));
    }
    Ok(vec![
        Row::figure("zone-outage, 30 hosts: CPU time", "s", cpu).at_most(30.0),
        Row::figure("zone-outage, 30 hosts: memory", "MB", peak).at_most(1000.0),
    ])
}

fn median_s(outages: impl Iterator<Item = Duration>) -> f64 {
    Samples::new(outages.collect()).p50() / 1e3
}

fn simulate(fault: &RehearsedFault, seed: u64) -> io::Result<Value> {
    let file = tempfile::NamedTempFile::new()?;
    let text = format!("duration = '{DURATION_S}s'{REGION}[timeline]\n0s = '{} for {FAULT_S}s'", fault.event);
    std::fs::write(&file, text)?;

    let arguments = [&file.path().display().to_string(), "--json", "--seed", &seed.to_string()];
    let output = start("simulation", &arguments, Stdio::piped())?.wait_with_output()?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// The time from the fault to the end of the last outage.
fn simulated_outage(result: &Value, name: &str) -> Duration {
    let last = result["apps"][name]["outages"].as_array().and_then(|outages| outages.last());
    Duration::from_secs_f64(last.and_then(|outage| outage["to_s"].as_f64()).unwrap_or_default())
}

fn real_outage(calls: &[Call], name: &str) -> Duration {
    let suffered = calls.iter().filter(|call| call.to == name && (call.server.is_err() || call.took > SLOW));
    suffered.map(|call| call.at + EVERY).max().unwrap_or_default()
}

fn run_regions(fault: &RehearsedFault) -> io::Result<Vec<Vec<Call>>> {
    std::thread::scope(|scope| {
        let mut runs = Vec::new();
        for _ in 0..RUNS {
            runs.push(scope.spawn(|| run_region(fault.real)));
            // The start of one region must not slow down that of the next.
            pause(seconds(5));
        }
        runs.into_iter().map(|run| run.join().map_err(|_| io::Error::other("a region has failed"))).collect()
    })
}

fn run_region(fault: VictimFault) -> Vec<Call> {
    let lab = Lab::new("rehearsed");
    let region = VictimRegion::start(&lab, |_| ());
    // A fault comes at any moment between two probes.
    pause(Duration::from_millis(rand::random_range(0..4000)));

    let caller = region.call();
    region.inflict(fault);
    pause(seconds(FAULT_S));
    region.repair(fault);
    pause(seconds(DURATION_S - FAULT_S));
    caller.stop()
}
