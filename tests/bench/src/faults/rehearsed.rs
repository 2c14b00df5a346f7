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

use super::{SLOW, is_wanted};
use crate::report::{Row, Samples};
use crate::simulation::start;

pub const PARTS: [&str; 2] = ["outages", "bad-lines"];

/// Single outages differ by up to the 4 s between two probes, and by more if chance decides which probe is lost.
const RUNS: usize = 11;
/// With more regions at a time, calls wait for the processor, which the simulation does not model.
const RUNS_AT_ONCE: usize = 4;
/// Simulated runs are cheap, and more of them give a steadier median.
const SEEDS: u64 = 31;
/// How long the calls go on after a fault.
const RECOVERY_S: u64 = 15;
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
    /// How long the event lasts.
    lasts_s: u64,
}

const OUTAGES: [RehearsedFault; 3] = [
    RehearsedFault {
        name: "dead host",
        real: VictimFault::PulledCable,
        event: "cut victim for 30s",
        lasts_s: 30,
    },
    RehearsedFault {
        name: "frozen agent",
        real: VictimFault::FrozenAgent,
        event: "freeze victim for 30s",
        lasts_s: 30,
    },
    RehearsedFault {
        name: "broken pair",
        real: VictimFault::BrokenPath,
        event: "cut victim from near for 30s",
        lasts_s: 30,
    },
];

/// Each lasts well beyond the time in which calls should avoid the victim.
const BAD_LINES: [RehearsedFault; 3] = [
    RehearsedFault {
        name: "30 % loss",
        real: VictimFault::Loss(30),
        event: "lose 30% on victim for 45s",
        lasts_s: 45,
    },
    RehearsedFault {
        name: "10 % loss",
        real: VictimFault::Loss(10),
        event: "lose 10% on victim for 90s",
        lasts_s: 90,
    },
    RehearsedFault {
        name: "flapping link",
        real: VictimFault::Flapping,
        event: "cut victim for 3s every 5s, 9 times",
        lasts_s: 45,
    },
];

/// The runs of one fault.
struct RehearsedRuns {
    name: &'static str,
    real: Vec<Vec<Call>>,
    simulated: Vec<Value>,
}

pub fn measure() -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    if is_wanted("outages") {
        rows.extend(cost()?);
        for fault in &OUTAGES {
            rows.extend(RehearsedRuns::of(fault)?.compare_outages(2.0));
        }
    }

    if is_wanted("bad-lines") {
        for fault in &BAD_LINES {
            let runs = RehearsedRuns::of(fault)?;
            rows.extend(runs.compare_outages(5.0));
            rows.extend(runs.compare_suffering("db"));
        }
    }
    Ok(rows)
}

impl RehearsedRuns {
    fn of(fault: &RehearsedFault) -> io::Result<RehearsedRuns> {
        let simulated = (1..=SEEDS).map(|seed| simulate(fault, seed)).collect::<io::Result<_>>()?;
        Ok(RehearsedRuns { name: fault.name, simulated, real: run_regions(fault)? })
    }

    fn compare_outages(&self, tolerance_s: f64) -> Vec<Row> {
        let mut rows = Vec::new();
        for name in NAMES {
            let real = Vec::from_iter(self.real.iter().map(|calls| real_outage(calls, name)));
            let simulated = self.simulated.iter().map(|result| simulated_outage(result, name));
            let what = format!("{}, outage of {name}", self.name);
            eprintln!("{what}, in each real run: {real:.1?}");
            rows.extend(compare(&what, "s", median_s(real.into_iter()), median_s(simulated), tolerance_s));
        }
        rows
    }

    /// A name with one replica cannot avoid the victim, so this checks the model of the client.
    fn compare_suffering(&self, name: &str) -> [Row; 3] {
        let real = self.real.iter().flatten().filter(|call| call.to == name);
        let real = real.clone().filter(|call| has_suffered(call)).count() as f64 / real.count() as f64;
        let simulated = self.simulated_sum(name, "failed") / self.simulated_sum(name, "calls");

        let what = format!("{}, calls to {name} that suffered", self.name);
        compare(&what, "%", 100.0 * real, 100.0 * simulated, 0.0)
    }

    fn simulated_sum(&self, name: &str, field: &str) -> f64 {
        self.simulated.iter().filter_map(|result| result["apps"][name][field].as_f64()).sum()
    }
}

/// The figures may differ by 20 %, or by the tolerance if that is more.
fn compare(what: &str, unit: &str, real: f64, simulated: f64, tolerance: f64) -> [Row; 3] {
    let difference = Row::figure(format!("{what}: difference"), unit, (simulated - real).abs());
    [
        Row::figure(format!("{what}: real"), unit, real),
        Row::figure(format!("{what}: simulated"), unit, simulated),
        difference.at_most(tolerance.max(0.2 * real)),
    ]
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
    let duration_s = fault.lasts_s + RECOVERY_S;
    let text = format!("duration = '{duration_s}s'{REGION}[timeline]\n0s = '{}'", fault.event);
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
    let suffered = calls.iter().filter(|call| call.to == name && has_suffered(call));
    suffered.map(|call| call.at + EVERY).max().unwrap_or_default()
}

fn has_suffered(call: &Call) -> bool {
    call.server.is_err() || call.took > SLOW
}

fn run_regions(fault: &RehearsedFault) -> io::Result<Vec<Vec<Call>>> {
    let wanted = std::env::var("ROUNDS").map_or(Ok(RUNS), |text| text.parse()).map_err(io::Error::other)?;
    let mut runs = Vec::new();
    for done in (0..wanted.max(1)).step_by(RUNS_AT_ONCE) {
        runs.extend(run_together(fault, (wanted - done).clamp(1, RUNS_AT_ONCE))?);
    }
    Ok(runs)
}

fn run_together(fault: &RehearsedFault, regions: usize) -> io::Result<Vec<Vec<Call>>> {
    std::thread::scope(|scope| {
        let mut runs = Vec::new();
        for _ in 0..regions {
            runs.push(scope.spawn(|| run_region(fault)));
            // The start of one region must not slow down that of the next.
            pause(seconds(5));
        }
        runs.into_iter().map(|run| run.join().map_err(|_| io::Error::other("a region has failed"))).collect()
    })
}

fn run_region(fault: &RehearsedFault) -> Vec<Call> {
    let lab = Lab::new("rehearsed");
    let region = VictimRegion::start(&lab, |_| ());
    // A fault comes at any moment between two probes.
    pause(Duration::from_millis(rand::random_range(0..4000)));

    let caller = region.call();
    region.inflict(fault.real);
    pause(seconds(fault.lasts_s));
    region.repair(fault.real);
    pause(seconds(RECOVERY_S));
    caller.stop()
}
