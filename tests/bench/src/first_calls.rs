//! How long two containers on kernel WireGuard wait if they first call each other at the same moment.

use std::io;

use tests::Lab;
use tests::underlay::line::{Line, LineShape};
use tests::wait::seconds;
use tests::workloads::first_calls::FirstCaller;

use crate::report::{Row, Samples};

const PAIRS: usize = 200;
const MEMBERS_PER_HOST: usize = 16;
/// The delays of the line in each direction, in turn. Without one, a single CPU would make one call after the other.
const DELAYS_MS: [u8; 4] = [1, 5, 20, 40];

pub fn measure() -> io::Result<Vec<Row>> {
    let lab = Lab::new("first-calls");
    let hosts = lab.region(&["a", "b"]);
    let mut near = Vec::new();
    let mut far = Vec::new();
    for number in 0..MEMBERS_PER_HOST {
        near.push(FirstCaller::attach(&hosts[0], number));
        far.push(FirstCaller::attach(&hosts[1], number));
    }

    let line = Line::insert(lab.underlay(), 1, LineShape::default());
    let mut times = Vec::new();
    for (caller, delay_ms) in near.iter().zip(DELAYS_MS.into_iter().cycle()) {
        line.set(LineShape { delay_ms: delay_ms.into(), ..LineShape::default() });
        let missing = PAIRS - times.len();
        times.extend(far.iter().filter_map(|other| caller.meet(other)).take(missing));
    }
    if times.len() < PAIRS {
        return Err(io::Error::other(format!("only {} pairs had not met before", times.len())));
    }

    let slow = times.iter().filter(|time| **time >= seconds(1)).count();
    let times = Samples::new(times);
    Ok(vec![
        Row::figure(format!("of {PAIRS} pairs, those that waited a second"), "", slow as f64).at_most(0.0),
        Row::millis("the median pair", times.p50()),
        Row::millis("the slowest pair", times.percentile(100)),
    ])
}
