//! Compares this host's clock with those of other hosts, and reports a wrong one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::HostId;
use gossip::sightings::ClockReading;
use gossip::trust::certificate::CLOCK_SLACK_S;
use gossip::{Counters, Limit, Liveness, View};
use node_agent::{Handle, HostRequest, Registry, interval};
use node_state::error::Error;
use node_state::finding::{Finding, Impact};
use node_state::host::{ClockStanding, HostState};
use node_state::text::{duration, some_names};
use rand::seq::IteratorRandom as _;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How often clocks are compared while they differ, and while they agree.
const DOUBT_INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(60);
/// How long a host with nobody to ask distrusts the clock that it has started with.
const NTP_WAIT: Duration = Duration::from_secs(3600);
/// How many hosts are asked at a time.
const ASKED_MAX: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(2);
const SET_CLOCK: &str =
    "turn on NTP, for example with `timedatectl set-ntp true`; warren then recovers by itself";

type ClockReadings = BTreeMap<HostId, ClockReading>;

/// Report your current time in milliseconds since 1970.
#[derive(Serialize, Deserialize)]
pub struct ReadClock;

impl HostRequest for ReadClock {
    const NAME: &'static [&'static str] = &["diagnose", "clock"];
    type Response = i64;

    fn is_within(&self, _: &Limit) -> bool {
        true
    }
}

/// `counters` are those of the transport, whose handshakes read clocks too.
pub(crate) fn start(handle: &Handle, registry: &mut Registry, counters: Arc<Counters>) {
    registry.answer(handle, async |handle: Handle, _, ReadClock| {
        handle.change(|local| local.events.now_ms().cast_signed()).await.ok()
    });
    registry.spawn(keep_comparing(handle.clone(), counters.clone()));
    registry
        .findings
        .add(move |state, _| Vec::from_iter(finding(&state.here.host, &counters.sightings.clocks())));
}

/// The time in seconds since 1970, if other hosts have accepted it and the clock has not jumped since.
pub(crate) fn accepted_time_s(local: &HostState) -> Option<i64> {
    let now_s = (local.events.now_ms() / 1000).cast_signed();
    (local.clock == ClockStanding::Accepted && now_s.abs_diff(local.clock_compared_s) < 60).then_some(now_s)
}

async fn keep_comparing(handle: Handle, counters: Arc<Counters>) -> Result<(), Error> {
    let mut tick = interval(DOUBT_INTERVAL);
    let started = Instant::now();
    let mut due = started;
    loop {
        tick.tick().await;
        let view = handle.state.borrow().gossiped.clone();
        let readings = counters.sightings.clocks();

        let is_due = readings.is_empty() || Instant::now() >= due;
        if is_due {
            due = Instant::now() + INTERVAL;
        }
        let live =
            view.hosts.iter().filter(|(id, host)| **id != handle.host && host.liveness == Liveness::Alive);
        let wanted =
            live.filter(|(id, _)| is_due || readings.get(*id).is_some_and(|reading| !reading.agrees()));
        let asked = wanted.sample(&mut rand::rng(), ASKED_MAX);
        let answers = join_all(asked.iter().map(|(id, _)| handle.ask(id, &ReadClock, TIMEOUT))).await;
        for ((id, host), answer) in asked.into_iter().zip(answers) {
            if let Ok(other_ms) = answer {
                counters
                    .sightings
                    .note_clock(id.clone(), ClockReading::new(other_ms / 1000, host.is_limited()));
            }
        }

        let compared_s = gossip::unix_s();
        let standing = standing(&counters.sightings.clocks(), &view, started.elapsed());
        if standing != handle.state.borrow().clock {
            tracing::debug!(?standing, "compared this host's clock with the others");
        }
        handle.change(move |local| local.set_clock(standing, compared_s)).await?;
    }
}

/// How many more hosts contradict this host's clock than confirm it. Limited hosts have no vote.
fn votes_against(readings: &ClockReadings) -> i64 {
    let voters = readings.values().filter(|reading| !reading.is_limited);
    voters.map(|reading| if reading.agrees() { -1 } else { 1 }).sum()
}

fn standing(readings: &ClockReadings, view: &View, uptime: Duration) -> ClockStanding {
    let has_voters = readings.values().any(|reading| !reading.is_limited);
    let could_have_voters = view.remaining_hosts().filter(|(_, host)| !host.is_limited()).count() > 1;
    match votes_against(readings) {
        1.. => {
            let contradicting = readings.values().filter(|reading| !reading.is_limited && !reading.agrees());
            ClockStanding::Doubted {
                others_ahead_s: contradicting.map(|reading| reading.ahead_s).max().unwrap_or(0),
            }
        }
        _ if !has_voters && (could_have_voters || uptime < NTP_WAIT) => ClockStanding::Unknown,
        _ => ClockStanding::Accepted,
    }
}

fn finding(here: &HostId, readings: &ClockReadings) -> Option<Finding> {
    let differing = Vec::from_iter(readings.iter().filter(|(_, reading)| !reading.agrees()));
    let ahead_s =
        differing.iter().map(|(_, reading)| reading.ahead_s).max_by_key(|ahead_s| ahead_s.unsigned_abs())?;
    let others = some_names(differing.iter().map(|(host, _)| host));
    let amount = duration(ahead_s.unsigned_abs());
    let direction = if ahead_s > 0 { "behind" } else { "ahead of" };
    let what = format!("this host's clock is {amount} {direction} that of {others}");

    // This host's own clock is a vote too.
    let is_confirmed = readings.values().any(ClockReading::agrees);
    let votes = votes_against(readings);
    let subject = if votes > 1 { here.to_string() } else { others.clone() };
    let fix = match votes {
        2.. => format!("The clock here is wrong: {SET_CLOCK}"),
        ..=0 if is_confirmed => format!("The clock is wrong on {others}. There, {SET_CLOCK}"),
        _ => format!("Check `date` here and on {others}. Where it is wrong, {SET_CLOCK}"),
    };

    // Within the slack, all certificates work.
    if ahead_s.unsigned_abs() <= CLOCK_SLACK_S.unsigned_abs() {
        return Some(Finding::warning("clocks-differ", subject, what, fix));
    }
    let finding = Finding::problem("clock-wrong", Impact::Trust, subject, what, fix);
    Some(if votes > 0 {
        finding.explains_silence()
    } else {
        finding.explains_silence_of(differing.iter().map(|(host, _)| host))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The finding of host a, if the clocks of h0, h1 and so on are ahead by these seconds. Hosts from `limited` on are limited.
    fn reported(offsets: &[i64], limited: usize) -> Option<Finding> {
        let mut readings = ClockReadings::new();
        for (number, ahead_s) in offsets.iter().enumerate() {
            let reading = ClockReading::new(gossip::unix_s() + ahead_s, number >= limited);
            readings.insert(format!("h{number}").parse().unwrap(), reading);
        }
        finding(&"a".parse().unwrap(), &readings)
    }

    #[test]
    fn the_majority_decides_whose_clock_is_wrong() {
        assert_eq!(reported(&[0, 200], 9), None);
        assert_eq!(reported(&[0, 900], 9).unwrap().code, "clocks-differ");
        assert_eq!(reported(&[9000, 9000], 9).unwrap().subject, "a");
        assert!(reported(&[0, -9000], 9).unwrap().fix.starts_with("The clock is wrong on h1"));
        assert!(reported(&[9000], 9).unwrap().fix.starts_with("Check `date` here and on h0"));
        assert_eq!(reported(&[0, 9000, 9000, 9000], 1).unwrap().subject, "h1, h2, h3");
    }
}
