//! Combined throughput of two pairs of containers, with a shared engine thread and with one thread each.

use std::io;
use std::path::Path;

use tests::wait::{eventually, seconds, want};
use tests::{Attached, Container, Host};

use super::{ENGINE, ROUND_S, TestPath, flow, join, median, test_path, use_engine};
use crate::report::Row;

const THREADS: [u16; 2] = [1, 2];

/// Measures both thread counts in each round. Restarts the engines in between, because an existing interface never
/// moves to another thread.
pub fn measure(hosts: &[Host; 2], pair: &[(Container, Attached); 2], rounds: usize) -> io::Result<Vec<Row>> {
    let other = join(hosts, "other");
    let paths = [pair, &other].map(|pair| {
        let netns = pair.each_ref().map(|(container, _)| container.netns().clone());
        test_path(ENGINE, netns, pair[1].1.address, Vec::new())
    });
    let mut sums = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        eprint!("\rTCP, two pairs: round {} of {rounds}  ", round + 1);
        for (threads, sums) in THREADS.iter().zip(&mut sums) {
            hosts.iter().for_each(|host| set_threads(host, *threads));
            sums.push(at_once(&paths)?);
        }
    }
    eprintln!();
    hosts.iter().for_each(|host| set_threads(host, 1));
    let [one, two] = sums.map(|sums| median(sums.into_iter()));
    let cores = std::thread::available_parallelism()?;
    let metric = format!("TCP, 2 pairs at once, {cores} cores for both hosts, 2 threads in each engine");
    Ok(vec![Row::figure(metric, "Mbit/s", two).beside("1 thread", one)])
}

/// Restarts the host's engine with this many worker threads.
fn set_threads(host: &Host, threads: u16) {
    host.unset();
    use_engine(host);
    host.set("wireguard.threads", &threads.to_string());
    host.stop_agent();
    host.restart_agent();
    let old = host.kill_engine();
    eventually(seconds(5), "a new engine is running", || {
        let tasks =
            |pid| std::fs::read_dir(Path::new("/proc").join(format!("{pid}/task"))).map(Iterator::count);
        let pid = host.engine_pid().filter(|pid| *pid != old).ok_or("none")?;
        // Expect one extra thread: the main thread, which handles the agent's requests.
        want(tasks(pid).is_ok_and(|tasks| tasks == usize::from(threads) + 1), pid)
    });
}

/// Runs one stream on each path. Returns the total throughput, in Mbit/s.
fn at_once(paths: &[TestPath; 2]) -> io::Result<f64> {
    std::thread::scope(|scope| {
        let flows = paths.each_ref().map(|test_path| scope.spawn(|| flow::stream(test_path, ROUND_S)));
        flows
            .into_iter()
            .map(|flow| flow.join().expect("the thread does not panic").map(|flow| flow.mbits))
            .sum()
    })
}
