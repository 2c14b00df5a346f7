//! Measures the overhead of traffic observation.
//!
//! Throughput drifts by more than 10 % between runs, which would hide a loss of 1 %. So one load keeps running while
//! observation is switched on and off. Each round measures every setting for a short slice, in random order, and only
//! slices of the same round are compared. Load, engines and agents share one core: that removes the scheduler's noise,
//! and all CPU time spent on observation is taken from the load.

mod load;
mod switch;

use std::io;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tests::wait::{clock, pause};
use tests::{Lab, lab, process};

use self::load::RunningLoad;
use self::switch::{Level, Switch};
use super::{ENGINE, join, test_path};
use crate::report::{Row, Target};

/// The observation level of each slice in a round. The first two slices are controls: their rates should match.
const LEVELS: [Level; 5] = [Level::Off, Level::Off, Level::Counters, Level::Requests, Level::EmptyCapture];
/// Consecutive rounds are not independent, so the confidence interval is computed from the means of this many batches.
const BATCHES: usize = 20;
/// Student's t for 95 % and 19 degrees of freedom.
const STUDENT_T: f64 = 2.093;

/// The rate in each slice.
type RoundRates = [f64; LEVELS.len()];

/// Measures the overhead under each kind of load. Takes 98 s times `scale`.
pub fn measure(scale: usize) -> io::Result<Vec<Row>> {
    process::need(&["nginx", "ab"]);
    let lab = Lab::new("observation");
    let hosts = [lab.host("a"), lab.host("b")];
    lab::start(&hosts);
    let members = join(&hosts, "ours");
    let ends = members.each_ref().map(|(container, _)| container.netns().clone());
    let path = test_path(ENGINE, ends, members[1].1.address, Vec::new());
    let mut switch = Switch::new(&hosts[1], &members)?;
    for host in &hosts {
        host.engine_pid().into_iter().chain([host.agent_pid() as i32]).try_for_each(load::pin)?;
    }
    let mut run = |what: &str, load: RunningLoad, seconds: usize, targets| {
        eprintln!("observation: {what}, {} s", seconds * scale);
        let rounds = alternate(&load, &mut switch, Duration::from_secs((seconds * scale) as u64))?;
        io::Result::Ok(rows(what, load.unit, &rounds, targets))
    };
    let mut rows = run("TCP, 1 stream", RunningLoad::stream(&path)?, 60, [Some(1.0), Some(3.0)])?;
    rows.extend(run("UDP, small", RunningLoad::datagrams(&path)?, 4, [None; 2])?);
    rows.extend(run("port scan", RunningLoad::scan(&path)?, 4, [None; 2])?);
    rows.extend(run("HTTP, keep-alive", RunningLoad::http(&path, lab.dir(), "-k")?, 15, [None; 2])?);
    rows.extend(run("HTTP, new connections", RunningLoad::http(&path, lab.dir(), "")?, 15, [None; 2])?);
    Ok(rows)
}

fn alternate(load: &RunningLoad, switch: &mut Switch<'_>, time: Duration) -> io::Result<Vec<RoundRates>> {
    let slice = Duration::from_millis(if load.is_http() { 200 } else { 20 });
    let (start, mut rounds) = (clock(), Vec::new());
    while start.elapsed() < time || rounds.len() % BATCHES != 0 {
        let (mut order, mut rates) = (Vec::from_iter(0..LEVELS.len()), RoundRates::default());
        order.shuffle(&mut rand::rng());
        for turn in order {
            switch.set(LEVELS[turn], load.is_http())?;
            let (before, since) = (load.progress()?, clock());
            pause(slice);
            rates[turn] = (load.progress()? - before) / since.elapsed().as_secs_f64();
        }
        rounds.push(rates);
    }
    switch.set(Level::Off, load.is_http())?;
    let before = load.progress()?;
    pause(Duration::from_millis(500));
    if load.progress()? <= before {
        return Err(io::Error::other("the load stopped before the end of the measurement"));
    }
    Ok(rounds)
}

fn rows(what: &str, unit: &str, rounds: &[RoundRates], [counters, requests]: [Option<f64>; 2]) -> Vec<Row> {
    let off = |rates: &RoundRates| rates[0].midpoint(rates[1]);
    let baseline = mean(&rounds.iter().map(off).collect::<Vec<_>>());
    let mut rows =
        vec![Row::figure(format!("{what}, not observed, {} rounds", rounds.len()), unit, baseline)];
    for (turn, name, target) in [
        (1, "no change", None),
        (2, "flow counters", counters),
        (3, "requests on", requests),
        (4, "an empty capture", None),
    ] {
        let lost = |rates: &RoundRates| (if turn == 1 { rates[0] } else { off(rates) }) - rates[turn];
        let losses: Vec<f64> = rounds.iter().map(|rates| 100.0 * lost(rates) / baseline).collect();
        let row = Row::figure(format!("{what}, slowdown with {name}"), "%", mean(&losses));
        rows.push(Row { margin: Some(margin(&losses)), target: target.map(Target::AtMost), ..row });
    }
    // The two controls should match. Any difference beyond their confidence interval is a systematic error.
    let bias = (rows[1].value.abs() - rows[1].margin.unwrap_or(0.0)).max(0.0);
    rows[2..].iter_mut().filter_map(|row| row.margin.as_mut()).for_each(|margin| *margin += bias);
    rows
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Half the width of the 95 % confidence interval of the mean.
fn margin(values: &[f64]) -> f64 {
    let overall = mean(values);
    let squares: f64 =
        values.chunks(values.len() / BATCHES).map(|batch| (mean(batch) - overall).powi(2)).sum();
    STUDENT_T * (squares / (BATCHES * (BATCHES - 1)) as f64).sqrt()
}
