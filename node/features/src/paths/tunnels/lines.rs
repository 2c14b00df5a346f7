//! Compares the lines to all probed hosts, to tell whose line is bad. Pure.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::HostId;
use gossip::view::LineFaults;
use netplumb::kernel::{BurstReplies, ProbePair, TunnelReply};
use tokio::time::Instant;

use super::line::Line;
use super::targets::{TunnelTarget, TunnelTargets};
use super::turns::ProbeTurns;
use crate::paths::report::LineDetail;

/// How many other lines are measured beside one that looks bad, and with how many bursts.
const WITNESSES_MAX: usize = 4;
const WITNESS_BURSTS: u32 = 2;
/// How long the witnesses have to single a bad line out, before it is reported anyway.
const COMPARISON_TIME: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct Lines {
    hosts: BTreeMap<HostId, HostLine>,
}

#[derive(Default)]
struct HostLine {
    generation: u64,
    is_remote: bool,
    line: Line,
    turns: ProbeTurns,
}

impl Lines {
    /// Takes in the current targets. The line of a host that has restarted has no history.
    pub(super) fn follow(&mut self, targets: &TunnelTargets) {
        self.hosts
            .retain(|id, host| targets.get(id).is_some_and(|target| target.generation == host.generation));

        for (id, target) in targets {
            let host = self.hosts.entry(id.clone()).or_default();
            host.generation = target.generation;
            host.is_remote = target.is_remote;
            host.turns.follow(target);
            host.line.was_dead |= !target.liveness.is_up();
        }
    }

    /// The members that the next probe of a host tries.
    pub(super) fn next_pairs(&mut self, id: &HostId, target: &TunnelTarget) -> Vec<ProbePair> {
        self.hosts.entry(id.clone()).or_default().turns.next_pairs(target)
    }

    pub(super) fn record_probe(
        &mut self,
        id: &HostId,
        target: &TunnelTarget,
        reply: &TunnelReply,
        now: Instant,
    ) {
        let Some(host) = self.hosts.get_mut(id) else { return };
        match reply {
            TunnelReply::NotSent | TunnelReply::Closed(_) => {}
            TunnelReply::Lost => host.line.record_lost_probe(now),
            TunnelReply::Answered(answer) => {
                host.line.record_answer(answer, host.turns.loss_of_line(answer), now);
                if let Some(network) = target.network_of(&answer.pair) {
                    host.turns.record_answer(network, &answer.pair);
                }
            }
        }
    }

    /// The hosts that are due for a burst. Those that have waited longest come first.
    pub(super) fn due_bursts(&self) -> Vec<HostId> {
        let mut due = Vec::from_iter(self.hosts.iter().filter(|(_, host)| host.line.wants_burst()));
        due.sort_by_key(|(_, host)| host.line.measured_at());
        due.into_iter().map(|(id, _)| id.clone()).collect()
    }

    /// Returns the members between which to send it.
    pub(super) fn start_burst(&mut self, id: &HostId) -> Option<ProbePair> {
        self.hosts.get_mut(id)?.line.start_burst()
    }

    /// `here` is this host.
    pub(super) fn record_burst(&mut self, here: &HostId, id: &HostId, replies: &BurstReplies, now: Instant) {
        let Some(host) = self.hosts.get_mut(id) else { return };
        host.line.record_burst(replies, now);
        if !host.line.needs_witnesses(now) {
            return;
        }

        // Each host asks those that follow its own name, so that a large region does not ping the same few.
        let mut others = Vec::from_iter(self.hosts.iter_mut());
        others.retain(|(other, host)| *other != id && host.line.is_in_use() && host.line.spell.is_none());
        others.sort_by_key(|(other, host)| (host.is_remote, *other < here));
        for (_, witness) in others.into_iter().take(WITNESSES_MAX) {
            witness.line.measure(WITNESS_BURSTS);
        }
    }

    /// Singles out the bad lines that are clearly worse than another. If this host's own line were bad, all would be.
    pub(super) fn compare(&mut self) {
        // Hosts that share a fault are singled out together, so that their calls do not move from one to the other.
        if self.hosts.values().any(|host| host.line.awaits_verdict()) {
            return;
        }

        let mut worse = Vec::new();
        for (id, host) in &self.hosts {
            if host.line.spell.is_some() && !host.line.is_avoided() && self.stands_out(id, &host.line) {
                worse.push(id.clone());
            }
        }
        for id in worse {
            if let Some(spell) = self.hosts.get_mut(&id).and_then(|host| host.line.spell.as_mut()) {
                spell.is_singled_out = true;
            }
        }
    }

    /// The only line stands out too: the replicas on this host are better, whichever end of it is at fault.
    fn stands_out(&self, id: &HostId, bad: &Line) -> bool {
        let others = self.hosts.iter().filter(|(other, host)| *other != id && host.line.is_in_use());
        others.clone().next().is_none() || others.clone().any(|(_, other)| other.line.is_better_than(bad))
    }

    /// Whether the next probe of a host should not wait for its turn.
    pub(super) fn is_under_study(&self, id: &HostId) -> bool {
        self.hosts.get(id).is_some_and(|host| host.line.is_under_study())
    }

    /// Whether one of a host's networks may be silent.
    pub(super) fn doubts_network(&self, id: &HostId) -> bool {
        self.hosts.get(id).is_some_and(|host| host.turns.has_doubt())
    }

    pub(super) fn has_silent_network(&self, id: &HostId) -> bool {
        self.hosts.get(id).is_some_and(|host| !host.turns.silent().is_empty())
    }

    /// The hosts that answer pings, but no datagrams.
    pub(super) fn without_udp(&self) -> impl Iterator<Item = &HostId> {
        self.hosts.iter().filter(|(_, host)| host.line.lacks_udp()).map(|(id, _)| id)
    }

    pub(super) fn is_avoided(&self, id: &HostId) -> bool {
        self.hosts.get(id).is_some_and(|host| host.line.is_avoided())
    }

    /// What calls to a host have to avoid.
    pub(super) fn faults(&self, id: &HostId) -> Option<Arc<LineFaults>> {
        let host = self.hosts.get(id)?;
        let faults = LineFaults { is_bad: host.line.is_avoided(), silent_networks: host.turns.silent() };
        (faults != LineFaults::default()).then(|| Arc::new(faults))
    }

    /// The lines that have answered lately.
    pub(super) fn details(&self, now: Instant) -> BTreeMap<HostId, LineDetail> {
        let mut details = BTreeMap::new();
        for (id, HostLine { line, .. }) in self.hosts.iter().filter(|(_, host)| host.line.is_in_use()) {
            let spell =
                line.spell.filter(|spell| spell.is_singled_out || now >= spell.since + COMPARISON_TIME);
            let detail = LineDetail {
                loss: line.loss(),
                outages: line.outages(),
                fault: spell.map(|spell| spell.fault),
                avoided: line.is_avoided(),
            };
            details.insert(id.clone(), detail);
        }
        details
    }
}
