//! When each tunnel is probed, and what its results add up to. Pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::id::HostId;
use gossip::view::TunnelState;
use gossip::{Liveness, Timings};
use netplumb::kernel::TunnelReply;
use tokio::time::Instant;

use super::lines::Lines;
use super::targets::{TunnelTarget, TunnelTargets};

/// How many probes run at a time, and how many of those may be routine. Each has up to ten sockets.
const RUNNING_MAX: usize = 128;
const ROUTINE_MAX: usize = 64;
/// How many probes in a row must be lost, unless the agent has fallen silent too.
const LOSSES_MIN: u32 = 2;
/// The same for a host that calls avoid already. Its names outlast the short outages of a bad line.
const AVOIDED_LOSSES_MIN: u32 = 4;

pub(super) struct ProbeSchedule {
    hosts: BTreeMap<HostId, ProbeHistory>,
    expiry: Duration,
    ticks: u64,
}

#[derive(Default)]
struct ProbeHistory {
    is_agent_heard: bool,
    is_expired: bool,
    /// Whether the agent has fallen silent since the last answer.
    is_in_doubt: bool,
    /// Whether the next probe must not wait for its turn.
    is_urgent: bool,
    /// Whether a probe or a burst is under way. They take turns, so that an outage is seen only once.
    is_running: bool,
    is_avoided: bool,
    doubts_network: bool,
    probed_at_tick: Option<u64>,
    answered_at: Option<Instant>,
    /// How many probes were lost since, and when the last one was.
    losses: u32,
    lost_at: Option<Instant>,
}

impl ProbeSchedule {
    /// `without_agent` are the hosts that answered before this agent restarted.
    pub(super) fn new(timings: &Timings, without_agent: &BTreeSet<HostId>, now: Instant) -> ProbeSchedule {
        let mut hosts = BTreeMap::new();
        for id in without_agent {
            hosts.insert(id.clone(), ProbeHistory { answered_at: Some(now), ..ProbeHistory::default() });
        }
        ProbeSchedule { hosts, expiry: timings.expiry, ticks: 0 }
    }

    /// Takes in the current targets and their liveness.
    pub(super) fn follow(&mut self, targets: &TunnelTargets) {
        self.hosts.retain(|id, _| targets.contains_key(id));

        for (id, target) in targets {
            let history = self.hosts.entry(id.clone()).or_default();
            let is_heard = target.liveness == Liveness::Alive;
            if is_heard != history.is_agent_heard && history.probed_at_tick.is_some() {
                history.is_urgent = true;
                history.is_in_doubt = !is_heard;
            }
            // A dead host has no names until a probe is answered.
            history.is_urgent |= target.liveness == Liveness::Dead && history.probed_at_tick.is_none();
            history.is_agent_heard = is_heard;
            history.is_expired = target.liveness == Liveness::Expired;
        }
    }

    /// Returns the hosts to probe at once.
    pub(super) fn start_urgent(&mut self) -> Vec<HostId> {
        let urgent = self.hosts.iter().filter(|(_, history)| history.is_urgent);
        self.start(urgent.map(|(id, _)| id.clone()).collect(), RUNNING_MAX)
    }

    /// Returns the hosts whose turn it is at the next tick.
    pub(super) fn start_routine(&mut self, targets: &TunnelTargets) -> Vec<HostId> {
        self.ticks += 1;

        let mut due = Vec::new();
        for (id, target) in targets {
            // Multiples keep the probes together, so that the agent wakes less often.
            if self.hosts.get(id).is_some_and(|history| self.ticks.is_multiple_of(history.period(target))) {
                due.push(id.clone());
            }
        }
        self.start(due, ROUTINE_MAX)
    }

    /// Those that have waited longest come first.
    fn start(&mut self, mut hosts: Vec<HostId>, running_max: usize) -> Vec<HostId> {
        let running = self.hosts.values().filter(|history| history.is_running).count();
        hosts.retain(|id| !self.hosts[id].is_running);
        hosts.sort_by_key(|id| self.hosts[id].probed_at_tick);
        hosts.truncate(running_max.saturating_sub(running));

        for id in &hosts {
            let history = self.hosts.entry(id.clone()).or_default();
            history.is_running = true;
            history.is_urgent = false;
            history.probed_at_tick = Some(self.ticks);
        }
        hosts
    }

    pub(super) fn record(&mut self, id: &HostId, reply: &TunnelReply, now: Instant) {
        let Some(history) = self.hosts.get_mut(id) else { return };
        history.is_running = false;

        match reply {
            TunnelReply::NotSent => {}
            // The next member may still run.
            TunnelReply::Closed(_) => history.is_urgent = true,
            TunnelReply::Lost => {
                history.losses = history.losses.saturating_add(1);
                history.lost_at = Some(now);
                history.is_urgent |= history.losses < history.losses_min();
            }
            TunnelReply::Answered(_) => {
                history.answered_at = Some(now);
                history.losses = 0;
                // An answer may be older than the doubt that has come up during its probe.
                history.is_in_doubt &= history.is_urgent;
            }
        }
    }

    /// Takes in what is known about the line to each host.
    pub(super) fn follow_lines(&mut self, lines: &Lines) {
        for (id, history) in &mut self.hosts {
            history.is_avoided = lines.is_avoided(id);
            history.doubts_network = lines.doubts_network(id);
        }
    }

    /// Returns false if a probe or a burst is under way.
    pub(super) fn start_burst(&mut self, id: &HostId) -> bool {
        self.hosts.get_mut(id).is_some_and(|history| !std::mem::replace(&mut history.is_running, true))
    }

    pub(super) fn end_burst(&mut self, id: &HostId, needs_probe: bool) {
        if let Some(history) = self.hosts.get_mut(id) {
            history.is_running = false;
            history.is_urgent |= needs_probe;
        }
    }

    pub(super) fn states(&self) -> impl Iterator<Item = (&HostId, TunnelState)> {
        self.hosts.iter().map(|(id, history)| (id, history.state(self.expiry)))
    }
}

impl ProbeHistory {
    fn losses_min(&self) -> u32 {
        if self.is_avoided { AVOIDED_LOSSES_MIN } else { LOSSES_MIN }
    }

    /// The number of ticks between two routine probes.
    fn period(&self, target: &TunnelTarget) -> u64 {
        let contradicts_agent = self.is_agent_heard != (self.losses == 0);
        if contradicts_agent || self.doubts_network || self.probed_at_tick.is_none() {
            1
        } else if target.is_remote {
            6
        } else {
            2
        }
    }

    fn state(&self, expiry: Duration) -> TunnelState {
        // Only lost probes age an answer, and a suspension of this host does not.
        let has_recent_answer =
            self.answered_at.is_some_and(|at| self.losses < LOSSES_MIN || self.lost_at < Some(at + expiry));
        // When half of a large region dies, old answers must not keep its names until each host has had its turn.
        let lacks_probe = self.is_in_doubt && !self.is_running && !self.is_expired && !self.is_avoided;

        if self.is_expired && !has_recent_answer {
            TunnelState::Unknown
        } else if self.losses >= self.losses_min()
            || (self.is_in_doubt && self.losses > 0 && !self.is_avoided)
        {
            TunnelState::Silent
        } else if has_recent_answer && !lacks_probe {
            TunnelState::Answers
        } else {
            TunnelState::Unknown
        }
    }
}
