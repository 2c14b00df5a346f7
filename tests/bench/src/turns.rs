//! Measures warren and its control in turns, so that a busy moment of the machine affects both.

use std::io;
use std::net::IpAddr;

use tests::wait::pause;
use tests::{Netns, seconds};

const ROUNDS: usize = 5;

/// A client, and the address at which it reaches the server.
pub struct ClientPath<'a> {
    pub client: &'a Netns,
    pub server: IpAddr,
}

pub type PathMeasure = fn(&Netns, IpAddr) -> io::Result<f64>;

/// The median for each path.
pub fn medians(paths: &[ClientPath; 2], measure: PathMeasure) -> io::Result<[f64; 2]> {
    let mut results = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (values, path) in results.iter_mut().zip(paths) {
            pause(seconds(1) / 2);
            values.push(measure(path.client, path.server)?);
            values.sort_by(f64::total_cmp);
        }
    }
    Ok(results.map(|values| values[ROUNDS / 2]))
}

pub fn upload_mbits(client: &Netns, server: IpAddr) -> io::Result<f64> {
    received_mbits(&client.run(&format!("iperf3 -J -t 3 -c {server}")))
}

pub fn download_mbits(client: &Netns, server: IpAddr) -> io::Result<f64> {
    received_mbits(&client.run(&format!("iperf3 -J -t 3 -c {server} -R")))
}

fn received_mbits(iperf_output: &str) -> io::Result<f64> {
    let report: serde_json::Value = serde_json::from_str(iperf_output)?;
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.map(|bits| bits / 1e6).ok_or_else(|| io::Error::other(report.to_string()))
}
