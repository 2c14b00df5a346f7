//! A rehearsal, after its file has been checked. Hosts and apps are given by their index.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::id::HostId;
use serde::Deserialize;

use crate::cluster::underlay::Impairment;

/// How long an upgrade keeps each agent stopped.
pub const UPGRADE_TIME: Duration = Duration::from_secs(1);

pub type HostSet = BTreeSet<usize>;

#[derive(Default)]
pub struct Plan {
    pub about: String,
    pub duration: Duration,
    pub hosts: Vec<PlannedHost>,
    pub seeds: HostSet,
    /// Between all hosts, in both directions.
    pub round_trips: BTreeMap<(usize, usize), Duration>,
    pub apps: Vec<App>,
    /// In the order of their start.
    pub events: Vec<Event>,
    pub expectations: Vec<Expectation>,
}

pub struct PlannedHost {
    pub id: HostId,
    pub zone: String,
    pub is_remote: bool,
}

pub struct App {
    pub name: String,
    /// The host of each replica at the start.
    pub hosts: Vec<usize>,
    /// Where further replicas may run.
    pub allowed: HostSet,
    pub has_stable_address: bool,
    /// How long a new container takes to listen.
    pub startup: Duration,
    pub calls: BTreeSet<usize>,
    pub every: Duration,
    pub timeout: Duration,
    pub cache: Cache,
}

/// For how long a client keeps an address.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cache {
    None,
    #[default]
    Ttl,
    Forever,
}

#[derive(Clone)]
pub struct Event {
    pub text: String,
    pub at: Duration,
    /// When it ends for the first time. None if it lasts to the end.
    pub until: Option<Duration>,
    pub repeat: Repeat,
    pub hosts: HostSet,
    pub action: Action,
}

#[derive(Clone, Copy)]
pub struct Repeat {
    /// The time from one start to the next.
    pub every: Duration,
    pub times: u32,
}

#[derive(Clone, PartialEq)]
pub enum Action {
    Down(Downtime),
    Upgrade {
        every: Duration,
    },
    Drain,
    Cut {
        from: HostSet,
    },
    /// The packets between the event's hosts and `peers` are lost or late, in both directions.
    Impair {
        peers: HostSet,
        impairment: Impairment,
    },
    Crash {
        app: usize,
    },
    Unhealthy {
        app: usize,
    },
    /// Replicas outside of the event's hosts move there.
    Deploy {
        app: usize,
    },
    Scale {
        app: usize,
        replicas: usize,
    },
}

/// Why a host has no working agent. Of several reasons, the last one counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Downtime {
    Frozen,
    Stopped,
    Killed,
    PoweredOff,
}

pub struct Expectation {
    /// Which calls it is about, in words.
    pub subject: String,
    pub app: usize,
    pub caller: Option<usize>,
    pub from: HostSet,
    pub bound: Bound,
}

pub enum Bound {
    FailedCalls(usize),
    FailedShare(f64),
    Outage(Duration),
}

impl Action {
    /// The number to which it scales this app.
    pub fn replicas_of(&self, scaled: usize) -> Option<usize> {
        match *self {
            Action::Scale { app, replicas } if app == scaled => Some(replicas),
            _ => None,
        }
    }
}

impl Repeat {
    pub const ONCE: Repeat = Repeat { every: Duration::ZERO, times: 1 };

    /// The time from the first start to the last.
    pub fn span(self) -> Duration {
        self.every * (self.times - 1)
    }
}

impl Event {
    /// Each of its repetitions as an event of its own.
    pub fn occurrences(&self) -> impl Iterator<Item = Event> {
        (0..self.repeat.times).map(|round| {
            let later = self.repeat.every * round;
            let until = self.until.map(|until| until + later);
            Event { at: self.at + later, until, repeat: Repeat::ONCE, ..self.clone() }
        })
    }

    fn is_active(&self, now: Duration) -> bool {
        let Some(age) = now.checked_sub(self.at) else { return false };
        let Some(until) = self.until else { return true };
        let round = age.as_nanos().checked_div(self.repeat.every.as_nanos()).unwrap_or(0) as u32;
        round < self.repeat.times && now < until + self.repeat.every * round
    }
}

impl Plan {
    pub fn all_hosts(&self) -> HostSet {
        (0..self.hosts.len()).collect()
    }

    /// The events that are in force at this time.
    pub fn active(&self, now: Duration) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.is_active(now))
    }

    /// Whether this action is in force on a host.
    pub fn applies(&self, action: &Action, host: usize, now: Duration) -> bool {
        self.active(now).any(|event| event.action == *action && event.hosts.contains(&host))
    }

    /// How many replicas an app should have. Of several `scale` events, the latest counts.
    pub fn replicas(&self, app: usize, now: Duration) -> usize {
        let latest = self.active(now).filter_map(|event| event.action.replicas_of(app)).last();
        latest.unwrap_or(self.apps[app].hosts.len())
    }

    /// The most replicas that an app is ever told to have.
    pub fn peak_replicas(&self, app: usize) -> usize {
        let scaled = self.events.iter().filter_map(|event| event.action.replicas_of(app));
        scaled.fold(self.apps[app].hosts.len(), usize::max)
    }

    pub fn downtime(&self, host: usize, now: Duration) -> Option<Downtime> {
        let events = self.active(now).filter(|event| event.hosts.contains(&host));
        let reasons = events.filter_map(|event| match event.action {
            Action::Down(downtime) => Some(downtime),
            Action::Upgrade { every } => {
                let turn = event.at + every * event.hosts.range(..host).count() as u32;
                (turn..turn + UPGRADE_TIME).contains(&now).then_some(Downtime::Stopped)
            }
            _ => None,
        });
        reasons.max()
    }

    /// The host for another replica of an app: in the zone and on the host with the fewest of its `replicas`, and then the
    /// one with the fewest containers.
    pub fn place(&self, allowed: &HostSet, replicas: &[usize]) -> Option<usize> {
        allowed.iter().copied().min_by_key(|host| {
            let zone = &self.hosts[*host].zone;
            let in_zone = replicas.iter().filter(|other| self.hosts[**other].zone == *zone).count();
            let on_host = replicas.iter().filter(|other| *other == host).count();
            let containers =
                self.apps.iter().flat_map(|app| &app.hosts).filter(|other| *other == host).count();
            [in_zone, on_host, containers]
        })
    }
}
