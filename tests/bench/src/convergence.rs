//! How fast a change reaches all hosts, in virtual time. `warren-convergence` measures it.

use std::env;
use std::io;
use std::process::Stdio;

use serde::Deserialize;

use crate::report::{Row, Target};
use crate::simulation::start;

/// Size of the largest region, unless `HOSTS` is set.
const HOSTS: &str = "100";

/// A row as `warren-convergence` prints it.
#[derive(Deserialize)]
struct Line {
    metric: String,
    value: f64,
    unit: String,
    peer: Option<String>,
    peer_value: Option<f64>,
    target: Option<f64>,
}

/// Measures everything that has a target.
///
/// # Errors
/// `warren-convergence` is missing or failed.
pub fn measure() -> io::Result<Vec<Row>> {
    let hosts = env::var("HOSTS").unwrap_or_else(|_| HOSTS.into());
    eprintln!("regions of up to {hosts} hosts; HOSTS=1000 adds the largest regions and takes an hour");
    let targets = start("warren-convergence", &["targets", "--hosts", &hosts], Stdio::piped())?;
    let output = targets.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other("warren-convergence failed; its error is above"));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| Ok(row(serde_json::from_str(line)?))).collect()
}

fn row(Line { metric, value, unit, peer, peer_value, target }: Line) -> Row {
    // Some recorded results are over 100 times today's.
    Row {
        metric,
        value,
        margin: None,
        unit,
        peer: peer.zip(peer_value),
        is_peer_distant: true,
        target: target.map(Target::AtMost),
    }
}
