use std::collections::BTreeSet;

use gossip::view::TunnelState;
use gossip::{Liveness, Timings};
use netplumb::kernel::TunnelAnswer;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::paths::report::LineFault;
use crate::paths::tunnels::fixtures::{ROUND_TRIP, lossless_answer, target};
use crate::paths::tunnels::line::{BURST_PINGS, PING_PAUSE};
use crate::paths::tunnels::schedule::ProbeSchedule;

const STEP: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_millis(1500);
const HOSTS: [&str; 4] = ["b", "c", "d", "e"];
const SEEDS: u64 = 50;

#[derive(Clone, Copy, Default)]
struct LineCondition {
    /// In each direction.
    loss: f64,
    delay: Duration,
    /// How much of the delay varies.
    jitter: f64,
    /// Whether it is down for three seconds of every five.
    flaps: bool,
    is_down: bool,
    drops_pings: bool,
}

const GOOD: LineCondition = LineCondition {
    loss: 0.0,
    delay: Duration::ZERO,
    jitter: 0.0,
    flaps: false,
    is_down: false,
    drops_pings: false,
};
const FLAPPING: LineCondition = LineCondition { flaps: true, ..GOOD };
const DOWN: LineCondition = LineCondition { is_down: true, ..GOOD };

fn lossy(loss: f64) -> LineCondition {
    LineCondition { loss, ..GOOD }
}

enum Measurement {
    Probe(TunnelReply),
    Burst(BurstReplies),
}

struct UnderWay {
    host: HostId,
    ends_at: Instant,
    result: Measurement,
}

/// The probes and bursts of host `a`, in steps of virtual time. Agents stay alive, except in a partition.
struct MeasuredRegion {
    lines: Lines,
    schedule: ProbeSchedule,
    targets: TunnelTargets,
    conditions: BTreeMap<HostId, LineCondition>,
    under_way: Vec<UnderWay>,
    rng: StdRng,
    started: Instant,
    steps: u32,
    bursts: u32,
    ever_avoided: BTreeSet<HostId>,
    ever_bad: BTreeSet<HostId>,
}

fn id(name: &str) -> HostId {
    name.parse().unwrap()
}

impl MeasuredRegion {
    /// The lines have been good for a while.
    fn new(seed: u64, hosts: &[&str]) -> MeasuredRegion {
        let started = Instant::now();
        let mut region = MeasuredRegion {
            lines: Lines::default(),
            schedule: ProbeSchedule::new(&Timings::of(Duration::from_millis(500)), &BTreeSet::new(), started),
            targets: hosts.iter().map(|name| (id(name), target(1))).collect(),
            conditions: BTreeMap::new(),
            under_way: Vec::new(),
            rng: StdRng::seed_from_u64(seed),
            started,
            steps: 0,
            bursts: 0,
            ever_avoided: BTreeSet::new(),
            ever_bad: BTreeSet::new(),
        };
        region.schedule.follow(&region.targets);
        region.lines.follow(&region.targets);
        for _ in 0..region.rng.random_range(100..300) {
            region.step();
        }
        region
    }

    fn set(&mut self, hosts: &[&str], condition: LineCondition) {
        self.conditions.extend(hosts.iter().map(|name| (id(name), condition)));
    }

    fn set_liveness(&mut self, hosts: &[&str], liveness: Liveness) {
        for name in hosts {
            self.targets.get_mut(&id(name)).unwrap().liveness = liveness;
        }
        self.schedule.follow(&self.targets);
        self.lines.follow(&self.targets);
    }

    /// Cuts these hosts off until gossip has declared them dead, and a little longer.
    fn partition(&mut self, hosts: &[&str]) {
        self.set(hosts, DOWN);
        self.run(2);
        self.set_liveness(hosts, Liveness::Suspect);
        self.run(3);
        self.set_liveness(hosts, Liveness::Dead);
        for _ in 0..self.rng.random_range(10..100) {
            self.step();
        }

        self.set(hosts, GOOD);
        self.run(1);
        self.set_liveness(hosts, Liveness::Alive);
    }

    fn now(&self) -> Instant {
        self.started + STEP * self.steps
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..10 * seconds {
            self.step();
        }
    }

    /// The seconds until calls avoid a host, or until they no longer do.
    fn seconds_until_avoided(&mut self, name: &str, is_avoided: bool) -> u32 {
        let mut seconds = 0;
        while self.lines.is_avoided(&id(name)) != is_avoided {
            assert!(seconds < 600, "{name} is avoided: {}", !is_avoided);
            self.run(1);
            seconds += 1;
        }
        seconds
    }

    fn step(&mut self) {
        self.steps += 1;
        let now = self.now();
        let ended = Vec::from_iter(self.under_way.extract_if(.., |measurement| measurement.ends_at <= now));
        let is_tick = self.steps.is_multiple_of(20);
        if ended.is_empty() && !is_tick {
            return;
        }

        for UnderWay { host, result, .. } in ended {
            match result {
                Measurement::Probe(reply) => {
                    self.schedule.record(&host, &reply, now);
                    self.lines.record_probe(&host, &self.targets[&host], &reply, now);
                }
                Measurement::Burst(replies) => {
                    self.lines.record_burst(&id("a"), &host, &replies, now);
                    self.schedule.end_burst(&host, self.lines.is_under_study(&host));
                }
            }
        }
        self.lines.compare();
        self.schedule.follow_lines(&self.lines);

        let mut probed = self.schedule.start_urgent();
        if is_tick {
            probed.extend(self.schedule.start_routine(&self.targets));
        }
        for host in probed {
            self.probe(host);
        }
        for host in self.lines.due_bursts() {
            if self.schedule.start_burst(&host) && self.lines.start_burst(&host).is_some() {
                self.burst(host);
            }
        }

        for (host, line) in self.lines.details(now) {
            self.ever_avoided.extend(line.avoided.then(|| host.clone()));
            self.ever_bad.extend(line.fault.map(|_| host));
        }
    }

    /// The round trip of a packet that is sent after `delay`.
    fn exchange(&mut self, host: &HostId, delay: Duration) -> Option<Duration> {
        let line = self.conditions.get(host).copied().unwrap_or_default();
        let is_down = line.is_down || (line.flaps && (STEP * self.steps + delay).as_secs() % 5 < 3);
        let arrives = !is_down && self.rng.random_bool((1.0 - line.loss).powi(2));
        arrives.then_some(ROUND_TRIP + line.delay.mul_f64(1.0 - line.jitter * self.rng.random::<f64>()))
    }

    fn ping(&mut self, host: &HostId, delay: Duration) -> Option<Duration> {
        let is_dropped = self.conditions.get(host).is_some_and(|line| line.drops_pings);
        self.exchange(host, delay).filter(|_| !is_dropped)
    }

    fn probe(&mut self, host: HostId) {
        self.lines.next_pairs(&host, &self.targets[&host]);
        let mut reply = TunnelReply::Lost;
        let mut took = TIMEOUT;
        for lost_attempts in 0..5 {
            let delay = TIMEOUT / 5 * lost_attempts;
            let datagram = self.exchange(&host, delay);
            let ping = self.ping(&host, delay);
            let Some(round_trip) = datagram.or(ping) else { continue };

            let is_complete = datagram.is_some() && ping.is_some();
            let is_lossless = lost_attempts == 0 && is_complete;
            let has_udp = datagram.is_some();
            reply = TunnelReply::Answered(TunnelAnswer {
                lost_attempts,
                has_udp,
                is_lossless,
                round_trip,
                ..lossless_answer()
            });
            took = delay + if is_complete { round_trip } else { TIMEOUT / 5 };
            break;
        }
        self.under_way.push(UnderWay { host, ends_at: self.now() + took, result: Measurement::Probe(reply) });
    }

    fn burst(&mut self, host: HostId) {
        let pings = u32::from(BURST_PINGS);
        let replies = Vec::from_iter((0..pings).map(|number| self.ping(&host, PING_PAUSE * number)));
        let wait = if replies.contains(&None) { TIMEOUT } else { Duration::ZERO };
        let ends_at = self.now() + PING_PAUSE * pings + wait;
        self.under_way.push(UnderWay { host, ends_at, result: Measurement::Burst(replies) });
        self.bursts += 1;
    }

    fn detail(&self, name: &str) -> LineDetail {
        self.lines.details(self.now())[&id(name)]
    }
}

#[test]
fn a_good_line_gets_no_burst() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.run(600);
    assert_eq!(region.bursts, 0);
    assert_eq!(region.detail("b"), LineDetail { loss: 0.0, outages: 0, fault: None, avoided: false });
}

#[test]
fn one_bad_line_is_singled_out_in_time_and_stays_so() {
    for (condition, fault, seconds_max) in [
        (lossy(0.3), LineFault::Loss, 20),
        (lossy(0.1), LineFault::Loss, 60),
        (FLAPPING, LineFault::Flapping, 25),
    ] {
        let mut late = 0;
        for seed in 0..SEEDS {
            let mut region = MeasuredRegion::new(seed, &HOSTS);
            region.set(&["c"], condition);
            late += u32::from(region.seconds_until_avoided("c", true) > seconds_max);

            for _ in 0..30 {
                region.run(4);
                assert!(region.detail("c").avoided, "seed {seed}, {fault:?}");
            }
            assert_eq!(region.detail("c").fault, Some(fault), "seed {seed}");
            assert_eq!(region.ever_bad, [id("c")].into(), "seed {seed}, {fault:?}");
        }
        // By chance, several probes in a row can lose nothing.
        assert!(late <= 1, "{late} of {SEEDS} were late, with a loss of {}", condition.loss);
    }
}

#[test]
fn heavy_loss_leaves_no_outages_behind() {
    for seed in 0..SEEDS {
        let mut region = MeasuredRegion::new(seed, &HOSTS);
        region.set(&["c"], lossy(0.3));
        region.run(90);
        region.set(&["c"], GOOD);
        region.seconds_until_avoided("c", false);
        assert_eq!(region.detail("c").outages, 0, "seed {seed}");
    }
}

#[test]
fn the_loss_is_that_of_round_trips() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.set(&["c"], lossy(0.3));
    region.run(60);
    assert!((0.43..0.59).contains(&region.detail("c").loss), "{:?}", region.detail("c"));
}

/// cilium#35996, opnsense/core#4971
#[test]
fn slight_loss_and_a_full_line_are_never_bad() {
    // As measured beside eight BBR streams in each direction.
    let full = LineCondition { loss: 0.22, delay: Duration::from_millis(200), jitter: 0.05, ..GOOD };
    for seed in 0..SEEDS / 5 {
        let mut region = MeasuredRegion::new(seed, &HOSTS);
        region.set(&["b", "c"], lossy(0.02));
        region.set(&["d"], full);
        region.run(3600);
        assert_eq!(region.ever_bad, [].into(), "seed {seed}");
    }
}

#[test]
fn a_bad_line_of_our_own_moves_no_calls_when_it_begins_or_ends() {
    for condition in [lossy(0.3), lossy(0.1), FLAPPING] {
        for seed in 0..SEEDS {
            let mut region = MeasuredRegion::new(seed, &HOSTS);
            region.set(&HOSTS, condition);
            region.run(90);
            assert_eq!(region.ever_bad.len(), HOSTS.len(), "seed {seed}, loss {}", condition.loss);

            region.set(&HOSTS, GOOD);
            region.run(60);
            assert_eq!(region.ever_avoided, [].into(), "seed {seed}, loss {}", condition.loss);
            assert_eq!(region.detail("b").fault, None, "seed {seed}, loss {}", condition.loss);
        }
    }
}

#[test]
fn hosts_that_share_their_loss_are_singled_out_together() {
    for seed in 0..SEEDS {
        let mut region = MeasuredRegion::new(seed, &HOSTS);
        region.set(&["b", "c"], lossy(0.3));
        region.seconds_until_avoided("b", true);
        assert_eq!(region.ever_avoided.len(), 2, "seed {seed}");
        assert!(region.detail("c").avoided, "seed {seed}");
    }
}

/// cilium#30504
#[test]
fn a_line_that_drops_only_pings_is_not_bad_and_gets_few_bursts() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.set(&["b"], LineCondition { drops_pings: true, ..GOOD });
    region.run(600);
    assert_eq!(region.ever_bad, [].into());
    assert!(region.bursts <= 30, "{}", region.bursts);
}

#[test]
fn a_line_that_drops_pings_recovers_from_flapping() {
    let mut region = MeasuredRegion::new(1, &["b"]);
    region.set(&["b"], LineCondition { drops_pings: true, ..FLAPPING });
    region.seconds_until_avoided("b", true);

    region.set(&["b"], LineCondition { drops_pings: true, ..GOOD });
    assert!(region.seconds_until_avoided("b", false) <= 30);
}

#[test]
fn a_full_line_whose_queue_drains_now_and_then_does_not_flap() {
    let full = LineCondition { loss: 0.22, delay: Duration::from_millis(200), jitter: 0.05, ..GOOD };
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.set(&["b"], full);
    region.run(30);

    let late =
        TunnelReply::Answered(TunnelAnswer { lost_attempts: 2, is_lossless: false, ..lossless_answer() });
    for _ in 0..3 {
        region.lines.record_probe(&id("b"), &target(1), &late, region.now());
        region.run(10);
    }
    assert_eq!(region.ever_bad, [].into());
}

#[test]
fn heavy_loss_on_a_detour_is_avoided() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.set(&["b"], LineCondition { delay: Duration::from_millis(100), ..lossy(0.3) });
    assert!(region.seconds_until_avoided("b", true) <= 20);
}

#[test]
fn the_only_line_is_avoided_without_a_witness() {
    let mut region = MeasuredRegion::new(1, &["b"]);
    region.set(&["b"], lossy(0.3));
    assert!(region.seconds_until_avoided("b", true) <= 20);
}

/// envoy#6016, envoy#26758
#[test]
fn each_relapse_doubles_the_wait_until_the_line_has_long_been_steady() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    for (steady_before, wait) in [(0, 20), (0, 40), (0, 80), (0, 160), (0, 320), (0, 320), (700, 20)] {
        region.run(steady_before);
        region.set(&["c"], FLAPPING);
        region.seconds_until_avoided("c", true);
        region.run(10);

        region.set(&["c"], GOOD);
        let waited = region.seconds_until_avoided("c", false);
        // The wait counts from the last outage that a probe has seen.
        assert!((wait - 10..wait + 8).contains(&waited), "{waited} s instead of {wait} s");
    }
}

#[test]
fn one_or_two_outages_of_any_length_are_no_bad_line() {
    for seed in 0..SEEDS {
        let mut region = MeasuredRegion::new(seed, &HOSTS);
        for _ in 0..2 {
            region.set(&["c"], DOWN);
            region.run(1 + seed as u32 % 25);
            region.set(&["c"], GOOD);
            region.run(5);
        }
        region.run(30);
        assert_eq!(region.ever_bad, [].into(), "seed {seed}");
    }
}

#[test]
fn a_partition_that_heals_starts_no_burst() {
    for seed in 0..SEEDS {
        let mut region = MeasuredRegion::new(seed, &HOSTS);
        region.partition(&["b", "c"]);
        region.run(30);
        assert_eq!(region.detail("b").outages, 1, "seed {seed}");
        assert_eq!(region.bursts, 0, "seed {seed}");
    }
}

#[test]
fn a_host_that_is_cut_off_again_and_again_is_avoided() {
    for seed in 0..SEEDS {
        let mut region = MeasuredRegion::new(seed, &HOSTS);
        for _ in 0..3 {
            region.partition(&["c"]);
            region.run(10);
        }
        assert_eq!(region.ever_avoided, [id("c")].into(), "seed {seed}");
    }
}

#[test]
fn one_short_outage_starts_no_burst_on_other_lines() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.set(&["c"], DOWN);
    region.run(6);
    region.set(&["c"], GOOD);
    region.run(30);

    let measured = region.lines.hosts.iter().filter(|(_, host)| host.line.measured_at().is_some());
    assert_eq!(Vec::from_iter(measured.map(|(name, _)| name)), [&id("c")]);
}

#[test]
fn an_avoided_host_is_silent_only_in_a_long_outage_and_then_loses_its_history() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.set(&["b"], FLAPPING);
    region.seconds_until_avoided("b", true);
    for _ in 0..600 {
        region.step();
        assert_eq!(region.schedule.states().next(), Some((&id("b"), TunnelState::Answers)));
    }

    region.set(&["b"], DOWN);
    region.run(11);
    assert_eq!(region.schedule.states().next(), Some((&id("b"), TunnelState::Silent)));
    region.run(60);
    assert!(!region.lines.details(region.now()).contains_key(&id("b")));
}

/// gravity#1621, cilium#30504
#[test]
fn a_restart_or_a_removal_ends_the_fault_but_no_other_change() {
    let mut region = MeasuredRegion::new(1, &HOSTS);
    region.set(&["b", "c"], lossy(0.3));
    region.seconds_until_avoided("b", true);

    region.targets.insert(id("b"), target(2));
    region.lines.follow(&region.targets);
    assert!(region.detail("b").avoided);

    region.targets.remove(&id("b"));
    region.targets.insert(id("c"), TunnelTarget { generation: 2, ..target(1) });
    region.lines.follow(&region.targets);
    assert!(region.lines.details(region.now()).values().all(|line| line.fault.is_none()));
    assert_eq!([region.lines.faults(&id("b")), region.lines.faults(&id("c"))], [None, None]);
}
