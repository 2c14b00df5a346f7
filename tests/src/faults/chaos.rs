//! Random faults from a seed: killed agents and engines, partitions, and short-lived containers.

mod outages;

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

pub use self::outages::{Outages, Span};
use crate::container::Container;
use crate::host::Host;
use crate::ids::{AP2, PN};
use crate::wait::{clock, pause};

/// The random number generator and the faults injected so far.
pub struct Chaos<'a> {
    hosts: &'a [Host],
    rng: StdRng,
    /// Stopped agents, with their stop and scheduled restart times.
    down: BTreeMap<usize, Span>,
    /// Partitioned hosts, with the start and end of each partition.
    cut: Option<(Vec<[usize; 2]>, Span)>,
    /// Short-lived containers, each with its scheduled removal time.
    containers: Vec<(Instant, Container)>,
    counts: BTreeMap<&'static str, usize>,
    outages: Outages,
}

impl<'a> Chaos<'a> {
    /// Starts without faults. The same seed gives the same faults.
    pub fn new(hosts: &'a [Host], seed: u64) -> Chaos<'a> {
        Chaos {
            hosts,
            rng: StdRng::seed_from_u64(seed),
            down: BTreeMap::new(),
            cut: None,
            containers: Vec::new(),
            counts: BTreeMap::new(),
            outages: Outages::default(),
        }
    }

    /// Injects faults one after another for this duration.
    pub fn run(&mut self, duration: Duration) {
        let end = clock() + duration;
        while clock() < end {
            self.heal_expired(clock());
            self.inject_fault();
            let moment = self.random_duration(100..900);
            pause(moment);
        }
    }

    /// Ends all faults and removes the short-lived containers. Returns the fault counts and the outages.
    pub fn finish(mut self) -> (BTreeMap<&'static str, usize>, Outages) {
        // Every scheduled fault ends within 60 s, so this ends all of them.
        self.heal_expired(clock() + Duration::from_secs(60));
        self.hosts.iter().for_each(Host::wait_ready);
        self.hosts.iter().for_each(|host| host.wait_hosts(self.hosts.len()));
        (self.counts, self.outages)
    }

    /// Ends the faults that expire by `now`.
    fn heal_expired(&mut self, now: Instant) {
        for (number, down) in self.down.extract_if(.., |_, down| down.end <= now) {
            let host = &self.hosts[number];
            // Reset the start count, because repeated starts delay the join.
            let _ = fs::remove_file(host.dir().join("state/starts"));
            host.start_agent();
            self.outages.agents_down.push((number, down.start..clock()));
        }
        if let Some((pairs, cut)) = self.cut.take_if(|(_, cut)| cut.end <= now) {
            self.hosts.iter().for_each(Host::stop_ignoring);
            let healed = clock();
            self.outages.partitions.extend(pairs.into_iter().map(|pair| (pair, cut.start..healed)));
        }
        self.containers
            .extract_if(.., |(until, _)| *until <= now)
            .for_each(|(_, container)| container.destroy());
    }

    fn inject_fault(&mut self) {
        let number = self.rng.random_range(0..self.hosts.len());
        let host = &self.hosts[number];
        let runs = !self.down.contains_key(&number);
        let what = match self.rng.random_range(0..12) {
            0..=2 if runs => {
                self.schedule_restart(number);
                host.kill_agent();
                "agent killed"
            }
            3 if runs => {
                self.schedule_restart(number);
                host.stop_agent();
                "agent stopped"
            }
            4..=6 if host.engine_pid().is_some() => {
                self.kill_engine(number);
                "engine killed"
            }
            7 if runs && host.engine_pid().is_some() => {
                self.schedule_restart(number);
                host.kill_agent();
                self.kill_engine(number);
                "both killed"
            }
            8 | 9 if self.cut.is_none() => self.partition(number),
            10 | 11 if runs => self.attach_container(number),
            _ => return,
        };
        *self.counts.entry(what).or_default() += 1;
    }

    /// Schedules a restart for an agent that is being stopped.
    fn schedule_restart(&mut self, host: usize) {
        let start = clock();
        let end = start + self.random_duration(50..2_000);
        self.down.insert(host, start..end);
    }

    fn kill_engine(&mut self, host: usize) {
        let start = clock();
        self.hosts[host].kill_engine();
        self.outages.killed.push((host, start..clock()));
    }

    /// Starts a random partition: one-way or two-way between host `number` and another host, or two-way between that
    /// host and all others.
    fn partition(&mut self, number: usize) -> &'static str {
        let now = clock();
        let until = now + self.random_duration(200..4_000);
        let others = (0..self.hosts.len()).filter(|other| *other != number);
        let (others, both, what): (Vec<usize>, bool, _) = match self.rng.random_range(0..3) {
            0 => (others.choose(&mut self.rng).into_iter().collect(), false, "one-way partition"),
            1 => (others.choose(&mut self.rng).into_iter().collect(), true, "two-way partition"),
            _ => (others.collect(), true, "host cut off"),
        };
        for other in &others {
            self.hosts[number].ignore(&self.hosts[*other]);
            if both {
                self.hosts[*other].ignore(&self.hosts[number]);
            }
        }
        self.cut = Some((others.into_iter().map(|other| [number, other]).collect(), now..until));
        what
    }

    /// Attaches a short-lived container. The attach may fail if the agent has just started.
    fn attach_container(&mut self, host: usize) -> &'static str {
        let count = self.counts.values().sum::<usize>();
        let container = self.hosts[host].container(&format!("g{count}"));
        let joined = container.attach(PN, AP2, &[]).code == 0;
        let until = clock() + self.random_duration(200..5_000);
        self.containers.push((until, container));
        if joined { "container attached" } else { "attach refused" }
    }

    /// Picks a random duration from a range given in milliseconds.
    fn random_duration(&mut self, milliseconds: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(milliseconds))
    }
}
