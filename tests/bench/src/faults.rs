//! What a client suffers while the host of its servers fails, or all agents do. Each fault has a region of its own, and all run at once.

mod all_agents;
mod healthy;
mod lines;
pub mod rehearsed;

use std::io;
use std::time::Duration;

use tests::checks::findings::findings;
use tests::faults::victim::{VictimFault, VictimRegion};
use tests::wait::pause;
use tests::workloads::calls::Call;
use tests::{Host, Lab, seconds};

use self::all_agents::AgentsFault;
use crate::report::Row;

pub const PARTS: [&str; 4] = ["victim", "agents", "lines", "healthy"];

/// A call that takes this long has waited for the victim.
const SLOW: Duration = Duration::from_secs(1);

struct FaultCase {
    name: &'static str,
    fault: VictimFault,
    lasts_s: u64,
    /// For how long calls to `web` may suffer. None if no call may fail.
    avoided_within_s: Option<f64>,
}

const fn of_agent(name: &'static str, fault: VictimFault, lasts_s: u64) -> FaultCase {
    FaultCase { name, fault, lasts_s, avoided_within_s: None }
}

const fn of_datapath(name: &'static str, fault: VictimFault, target_s: f64) -> FaultCase {
    FaultCase { name, fault, lasts_s: 30, avoided_within_s: Some(target_s) }
}

pub fn measure() -> io::Result<Vec<Row>> {
    // It takes an hour and the whole machine, so it runs only on request.
    if std::env::var("PART").is_ok_and(|part| part == "healthy") {
        return healthy::measure(seconds(60 * minutes_or(60)?));
    }

    let minutes = minutes_or(18)?;
    let cases = [
        of_agent("agent stopped", VictimFault::StoppedAgent, 60 * minutes),
        of_agent("agent frozen", VictimFault::FrozenAgent, 120),
        of_agent("agent killed", VictimFault::KilledAgent, 30),
        of_agent("gossip port blocked", VictimFault::BlockedGossip, 50),
        of_agent("agent killed six times", VictimFault::CrashLoop(seconds(8)), 2),
        of_datapath("one path broken", VictimFault::BrokenPath, 15.0),
        of_datapath("inbound packets dropped", VictimFault::Deafness, 8.0),
        of_datapath("cable pulled", VictimFault::PulledCable, 3.0),
        of_datapath("engine hung", VictimFault::HungEngine, 3.0),
    ];

    std::thread::scope(|scope| {
        let mut runs = Vec::new();
        for case in cases.iter().filter(|_| is_wanted("victim")) {
            runs.push(scope.spawn(|| run(case)));
            // The start of one region must not slow down that of the next.
            pause(seconds(5));
        }
        for fault in AgentsFault::ALL.into_iter().filter(|_| is_wanted("agents")) {
            runs.push(scope.spawn(move || all_agents::run(fault, seconds(60 * minutes.min(10)))));
            pause(seconds(5));
        }

        for case in lines::CASES.iter().filter(|_| is_wanted("lines")) {
            runs.push(scope.spawn(case));
            pause(seconds(5));
        }

        let mut rows = Vec::new();
        for run in runs {
            rows.extend(run.join().map_err(|_| io::Error::other("a region has failed"))?);
        }
        Ok(rows)
    })
}

fn minutes_or(default: u64) -> io::Result<u64> {
    std::env::var("MINUTES").map_or(Ok(default), |text| text.parse()).map_err(io::Error::other)
}

fn run(case: &FaultCase) -> Vec<Row> {
    let lab = Lab::new("faults");
    let region = VictimRegion::start(&lab, |host| {
        if case.fault == VictimFault::HungEngine {
            host.set("wireguard.backend", "userspace");
        }
    });
    // A fault comes at any moment between two probes.
    pause(Duration::from_millis(rand::random_range(0..4000)));

    let caller = region.call();
    region.inflict(case.fault);
    pause(seconds(case.lasts_s));
    let calls = caller.stop();

    let Some(target_s) = case.avoided_within_s else {
        return failures_by_name_and_address(case.name, &region, calls);
    };

    let mut rows = Vec::new();
    for name in ["web", "stable-web"] {
        let suffered =
            calls.iter().filter(|call| call.to == name && (call.server.is_err() || call.took > SLOW));
        let last = suffered.map(|call| call.at).max().unwrap_or_default();
        let metric = format!("{}: the last call to {name} that suffered", case.name);
        rows.push(Row::figure(metric, "s", last.as_secs_f64()).at_most(target_s));
    }
    rows
}

/// The messages of a host's findings. The region has only one issuer by design.
fn faults_of(host: &Host) -> Vec<String> {
    let faults = findings(host).into_iter().filter(|finding| finding.code != "issuer-single");
    faults.map(|finding| finding.message).collect()
}

fn is_wanted(part: &str) -> bool {
    std::env::var("PART").ok().is_none_or(|only| only == part)
}

fn failures_by_name_and_address(fault: &str, region: &VictimRegion, calls: Vec<Call>) -> Vec<Row> {
    let control = region.db.attached.address.to_string();
    let (by_address, by_name): (Vec<_>, Vec<_>) = calls.into_iter().partition(|call| call.to == control);
    vec![
        failures(&format!("{fault}, by name"), &by_name),
        failures(&format!("{fault}, by address"), &by_address),
    ]
}

/// Counts the failed calls, and prints the first few.
pub fn failures(what: &str, calls: &[Call]) -> Row {
    let failed = Vec::from_iter(calls.iter().filter(|call| call.server.is_err()));
    for call in failed.iter().take(3) {
        eprintln!("{what}: {call:?}");
    }
    Row::figure(format!("{what}: failed, of {}", calls.len()), "calls", failed.len() as f64).at_most(0.0)
}
