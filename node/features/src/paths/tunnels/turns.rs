//! Which of the networks that two hosts share is probed next, and in which no packets pass. Pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use gossip::Liveness;
use gossip::id::NetworkId;
use netplumb::kernel::{ProbePair, TunnelAnswer};

use super::line::ProbeLoss;
use super::targets::{SharedNetwork, TunnelTarget};

/// A network is silent when this many probes in a row have begun in it, and were answered only in another.
const MISSES_MIN: u32 = 4;
/// How many other networks a probe tries if its own does not answer.
const FALLBACKS_MAX: usize = 3;

/// The turns of the networks that are shared with one host.
#[derive(Default)]
pub(super) struct ProbeTurns {
    turn: usize,
    /// The network in which the latest probe began.
    probed: Option<NetworkId>,
    /// The pair that gave the latest answer.
    answering: Option<ProbePair>,
    /// How many attempts of the latest probe come before one with that pair.
    unproven_attempts: u32,
    misses: BTreeMap<NetworkId, u32>,
}

impl ProbeTurns {
    /// Forgets the networks that are no longer shared.
    pub(super) fn follow(&mut self, target: &TunnelTarget) {
        self.misses.retain(|id, _| target.networks.iter().any(|network| network.id == *id));
    }

    /// The pairs of the next probe: two attempts in the network whose turn it is, then one in each of a few others.
    pub(super) fn next_pairs(&mut self, target: &TunnelTarget) -> Vec<ProbePair> {
        self.turn += 1;
        let first = self.whose_turn(target);
        // A silent agent adds no peers for new members, so a miss would say nothing about the network.
        self.probed = (target.liveness == Liveness::Alive).then_some(first.id);

        let mut pairs = self.best_first(first);
        let mut others = Vec::from_iter(target.networks.iter().filter(|other| other.id != first.id));
        if !others.is_empty() {
            pairs = vec![pairs[0].clone(), pairs[pairs.len() - 1].clone()];
            others.sort_by_key(|other| (!self.has_answered(other), self.misses.contains_key(&other.id)));
            for (attempt, other) in others.iter().cycle().take(FALLBACKS_MAX).enumerate() {
                pairs.push(self.best_first(other).swap_remove(attempt / others.len() % other.pairs.len()));
            }
        }

        let proven = pairs.iter().position(|pair| Some(pair) == self.answering.as_ref());
        self.unproven_attempts = proven.map_or(u32::MAX, |attempt| attempt as u32);
        pairs
    }

    fn has_answered(&self, network: &SharedNetwork) -> bool {
        self.answering.as_ref().is_some_and(|pair| network.pairs.contains(pair))
    }

    /// A broken member must not cost every probe its first attempt.
    fn best_first(&self, network: &SharedNetwork) -> Vec<ProbePair> {
        let mut pairs = network.pairs.clone();
        pairs.sort_by_key(|pair| Some(pair) != self.answering.as_ref());
        pairs
    }

    fn whose_turn<'t>(&self, target: &'t TunnelTarget) -> &'t SharedNetwork {
        let all = target.networks.iter();
        let (missed, working): (Vec<_>, Vec<_>) =
            all.partition(|network| self.misses.contains_key(&network.id));
        if target.liveness != Liveness::Alive {
            return working.first().copied().unwrap_or(&target.networks[0]);
        }

        if let Some(doubtful) = missed.iter().find(|network| self.misses[&network.id] < MISSES_MIN) {
            doubtful
        } else if missed.is_empty() || working.is_empty() {
            &target.networks[self.turn % target.networks.len()]
        } else {
            // The silent ones get every other turn, so that their repair is noticed soon among many networks.
            let group = if self.turn.is_multiple_of(2) { missed } else { working };
            group[self.turn / 2 % group.len()]
        }
    }

    /// What the latest probe has lost. A pair that has not answered lately may be broken, which is no fault of the line.
    pub(super) fn loss_of_line(&self, answer: &TunnelAnswer) -> ProbeLoss {
        let expects_miss = self.probed.is_some_and(|network| self.misses.contains_key(&network));
        ProbeLoss {
            is_suspicious: !answer.is_lossless && !expects_miss,
            lost_attempts: answer.lost_attempts.saturating_sub(self.unproven_attempts),
        }
    }

    /// Notes the pair that has answered the latest probe, and its network.
    pub(super) fn record_answer(&mut self, network: NetworkId, pair: &ProbePair) {
        self.answering = Some(pair.clone());
        self.misses.remove(&network);
        if let Some(missed) = self.probed.take().filter(|probed| *probed != network) {
            let misses = self.misses.entry(missed).or_default();
            *misses = misses.saturating_add(1);
        }
    }

    /// Whether a network has missed its turn, but is not silent yet.
    pub(super) fn has_doubt(&self) -> bool {
        self.misses.values().any(|misses| *misses < MISSES_MIN)
    }

    pub(super) fn silent(&self) -> BTreeSet<NetworkId> {
        self.misses.iter().filter(|(_, misses)| **misses >= MISSES_MIN).map(|(id, _)| *id).collect()
    }
}
