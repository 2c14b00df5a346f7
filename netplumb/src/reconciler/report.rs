//! What a reconciliation has done.

use std::collections::BTreeSet;

use crate::error::Error;
use crate::model::op::{ContainerChange, Op};

/// The result of a reconciliation.
#[derive(Debug, Default)]
pub struct Report {
    /// Every planned op with its outcome.
    pub results: Vec<OpResult>,
    /// Networks that could not be observed. None of their ops were planned.
    pub unobserved: Vec<(String, Error)>,
    /// Ops that repaired changes by other programs. Only audits report them.
    pub drift: Vec<Op>,
}

/// An op with its outcome.
#[derive(Debug)]
pub struct OpResult {
    /// The op.
    pub op: Op,
    /// Its outcome.
    pub outcome: Outcome,
}

/// The outcome of an op.
#[derive(Debug)]
pub enum Outcome {
    /// The kernel applied it.
    Done,
    /// The kernel returned an error.
    Failed(Error),
    /// Not tried, because an essential op before it failed.
    Skipped,
}

impl Report {
    /// Number of ops that the kernel applied.
    pub fn applied(&self) -> usize {
        self.results.iter().filter(|result| matches!(result.outcome, Outcome::Done)).count()
    }

    /// The networks in which an op or an observation has failed.
    pub fn failed_networks(&self) -> BTreeSet<&str> {
        let unobserved = self.unobserved.iter().map(|(name, _)| name.as_str());
        unobserved.chain(self.errors().map(|(op, _)| op.network())).collect()
    }

    /// The first error that affects this member: on one of its own objects, or on one it shares with the network's
    /// other members. Ignores optional ops, such as the IPv6 address: see [`Report::lacks_ipv6`].
    pub fn member_error(&self, network: &str, member: &str) -> Option<&Error> {
        let unobserved = self.unobserved.iter().find(|(name, _)| name == network).map(|(_, error)| error);
        unobserved.or_else(|| {
            self.errors()
                .filter(|(op, _)| op.network() == network && op.member().is_none_or(|id| id == member))
                .find(|(op, _)| !op.is_optional())
                .map(|(_, error)| error)
        })
    }

    /// Whether the kernel rejected the member's IPv6 address or route. If so, the member's record must not contain an
    /// IPv6 address.
    pub fn lacks_ipv6(&self, network: &str, member: &str) -> bool {
        self.errors()
            .any(|(op, _)| op.network() == network && op.member() == Some(member) && op.is_ipv6_only())
    }

    /// Members whose container could not be given stable addresses.
    pub fn unbalanced(&self) -> impl Iterator<Item = &str> {
        let undone = self.results.iter().filter(|result| !matches!(result.outcome, Outcome::Done));
        undone.filter(|result| result.op.is_first_balancer()).filter_map(|result| result.op.member())
    }

    /// Members whose firewall rules another program removed. They were unprotected and without DNS until now.
    pub fn flushed_guards(&self) -> impl Iterator<Item = &str> {
        self.drift.iter().filter(|op| op.is_guard()).filter_map(Op::member)
    }

    /// Members whose filter, balancer or flow counters another program had changed or removed, with the kind of each.
    pub fn altered_tables(&self) -> impl Iterator<Item = (&str, &'static str)> {
        self.drift.iter().filter(|op| op.is_own_table()).filter_map(|op| Some((op.member()?, op.kind())))
    }

    /// An error that has left a former peer in place, or may have.
    pub fn failed_peer_removal(&self) -> Option<&Error> {
        let mut undone = self.results.iter().filter(|result| !matches!(result.outcome, Outcome::Done));
        let removal = undone.find(|result| {
            matches!(result.op, Op::Container { change: ContainerChange::RemovePeers(_), .. })
        });
        let error = removal.and_then(|removal| self.member_error(removal.op.network(), removal.op.member()?));
        error.or(self.unobserved.first().map(|(_, error)| error))
    }

    /// Ops that failed, with their errors.
    pub fn errors(&self) -> impl Iterator<Item = (&Op, &Error)> {
        self.results.iter().filter_map(|result| match &result.outcome {
            Outcome::Failed(error) => Some((&result.op, error)),
            Outcome::Done | Outcome::Skipped => None,
        })
    }

    /// Whether every observation and op succeeded.
    #[cfg(feature = "testing")]
    pub fn is_clean(&self) -> bool {
        self.unobserved.is_empty() && self.errors().next().is_none()
    }
}
