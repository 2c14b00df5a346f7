//! Lines that are full or lose a little, on a machine at full load. No call may be moved, and no warning may appear.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use std::{fs, io};

use tests::faults::victim::{CalledApp, VictimRegion};
use tests::underlay::line::{Line, LineQueue, LineShape};
use tests::wait::{clock, pause};
use tests::workloads::bulk;
use tests::{Lab, seconds};

use super::faults_of;
use crate::report::Row;

/// A line whose queue holds 100 ms.
const NARROW: LineShape =
    LineShape { delay_ms: 5, loss: 0.0, late: 0.0, rate: Some((10.0, LineQueue::Plain)), mtu: None };
const STREAMS_EACH_WAY: u16 = 8;
const TRANSFER_BYTES: usize = 4 << 20;

/// The machine's processor time, in ticks.
struct MachineTime {
    idle: u64,
    all: u64,
}

#[derive(Default)]
struct Disturbances {
    looks: u32,
    with_findings: u32,
    with_moved_calls: u32,
}

/// With `BUSY=0`, other programs have to supply the load.
pub fn measure(lasts: Duration) -> io::Result<Vec<Row>> {
    let lab = Lab::new("healthy");
    let region = VictimRegion::start(&lab, |_| ());
    let line = Line::insert_before(&region.victim, NARROW);
    // The fourth host's line loses 2 % in each direction. The spare host stays perfect, so that the others could stand out.
    let fourth = region.hosts().nth(3).ok_or_else(|| io::Error::other("the region has five hosts"))?;
    let _third_web = CalledApp::start(fourth, "web", &[]);
    fourth.lose_packets(2);
    pause(seconds(5));

    let is_busy = std::env::var("BUSY").ok().is_none_or(|busy| busy != "0");
    let spinners = if is_busy { std::thread::available_parallelism()?.get() } else { 0 };
    let is_over = &AtomicBool::new(false);
    let before = MachineTime::now()?;
    let seen = std::thread::scope(|scope| {
        let _stop = SetOnDrop(is_over);
        for _ in 0..spinners {
            scope.spawn(|| while !is_over.load(Relaxed) {});
        }
        for stream in 0..STREAMS_EACH_WAY {
            let region = &region;
            scope.spawn(move || keep_sending(&region.client, &region.db, stream, is_over));
            scope.spawn(move || keep_sending(&region.db, &region.client, stream, is_over));
        }
        watch(&region, lasts)
    });
    let after = MachineTime::now()?;

    let mut bad_lines = 0;
    for host in region.hosts() {
        bad_lines += host.warren(&["events", "-o", "json"]).ok().stdout.matches("\"line-bad\"").count();
    }
    let [_, bytes] = line.packets_and_bytes();
    let idle = (after.idle - before.idle) as f64 / (after.all - before.all) as f64;
    Ok(vec![
        Row::figure("the machine was busy", "%", 100.0 * (1.0 - idle)).at_least(90.0),
        Row::figure(
            "offered to the line of 2 × 10 Mbit/s",
            "Mbit/s",
            8e-6 * bytes as f64 / lasts.as_secs_f64(),
        ),
        Row::figure("lines that were called bad", "events", f64::from(bad_lines as u32)).at_most(0.0),
        Row::figure(
            format!("a host had a finding, of {}", seen.looks),
            "looks",
            f64::from(seen.with_findings),
        )
        .at_most(0.0),
        Row::figure(
            format!("a replica was not in DNS, of {}", seen.looks),
            "looks",
            f64::from(seen.with_moved_calls),
        )
        .at_most(0.0),
    ])
}

/// Ends the other threads, also after a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn keep_sending(from: &CalledApp, to: &CalledApp, stream: u16, is_over: &AtomicBool) {
    // A port may still be in use after its transfer.
    let mut ports = (0..100).map(|turn| 10_000 + 100 * stream + turn).cycle();
    while let Some(port) = ports.next().filter(|_| !is_over.load(Relaxed)) {
        let server = (to.container.netns(), (to.attached.address, port).into());
        if let Err(error) = bulk::send(from.container.netns(), server, TRANSFER_BYTES, 1) {
            eprintln!("a transfer has failed: {error}");
            pause(seconds(1));
        }
    }
}

fn watch(region: &VictimRegion, lasts: Duration) -> Disturbances {
    let started = clock();
    let mut seen = Disturbances::default();
    while started.elapsed() < lasts {
        let found = Vec::from_iter(region.hosts().flat_map(faults_of));
        let replicas = region.client.container.addresses("web").len();
        if !found.is_empty() || replicas != 3 {
            eprintln!("after {:.0?}: {replicas} replicas, {found:?}", started.elapsed());
        }

        seen.looks += 1;
        seen.with_findings += u32::from(!found.is_empty());
        seen.with_moved_calls += u32::from(replicas != 3);
        pause(seconds(2));
    }
    seen
}

impl MachineTime {
    fn now() -> io::Result<MachineTime> {
        let stat = fs::read_to_string("/proc/stat")?;
        // The first line has user, nice, system, idle, iowait, irq, softirq and steal.
        let ticks = Vec::from_iter(
            stat.split_whitespace().skip(1).take(8).map_while(|field| field.parse::<u64>().ok()),
        );
        let idle = *ticks.get(3).ok_or_else(|| io::Error::other("/proc/stat has no idle time"))?;
        Ok(MachineTime { idle, all: ticks.iter().sum() })
    }
}
