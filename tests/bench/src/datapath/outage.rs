//! Measures the outage when the engine is killed.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tests::wait::{eventually, pause, seconds, want};
use tests::workloads::pulse::Pulse;
use tests::{Attached, Container, Host};

use crate::report::{Row, Samples};

const KILLS: usize = 20;
const PORT: u16 = 3000;
/// Interval between datagrams, and so the resolution of the measurement.
const PERIOD: Duration = Duration::from_millis(1);
/// Limit for the 99th percentile, in milliseconds.
const TARGET_MS: f64 = 50.0;

/// Repeatedly kills the engine on the echo server's host.
pub fn measure(host: &Host, members: &[(Container, Attached); 2]) -> io::Result<Vec<Row>> {
    let [(from, _), (to, attached)] = members;
    let _echo = to.echo(PORT);
    let address = SocketAddr::new(attached.address.into(), PORT);
    let mut gaps = Vec::new();
    for kill in 0..KILLS {
        eprint!("\rkilling the engine: {} of {KILLS}  ", kill + 1);
        let pulse = Pulse::every(PERIOD, from.netns(), address);
        pause(Duration::from_millis(200));
        let old = host.kill_engine();
        eventually(seconds(5), "a new engine is running", || {
            want(host.engine_pid().is_some_and(|pid| pid != old), old)
        });
        pause(Duration::from_millis(300));
        gaps.push(pulse.stop().gap);
    }
    eprintln!();
    let gaps = Samples::new(gaps);
    Ok(vec![
        Row::millis(format!("outage when the engine is killed, {KILLS} times, p50"), gaps.p50()),
        Row::millis(format!("outage when the engine is killed, {KILLS} times, max"), gaps.p99())
            .at_most(TARGET_MS),
    ])
}
