//! Whether this host may lack rules that others have. Until it has them, it opens nothing. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::View;
use gossip::id::{HostId, NetworkId};
use gossip::liveness::Liveness;
use gossip::view::{Host, RecordSource};

use super::book::Rulebook;

/// What this run of the agent has fetched.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FetchProgress {
    /// Whether it has compared its rules with the region's. Later changes apply when they arrive.
    pub is_done: bool,
    /// The digests that it has merged, or has tried to fetch often enough.
    pub settled: BTreeSet<u64>,
    /// Networks whose rules a host has sent, but no current authority has signed.
    pub unverified: BTreeMap<NetworkId, HostId>,
}

/// Whether a host can be asked for its rules.
pub fn is_source(host: &Host) -> bool {
    matches!(host.liveness, Liveness::Alive | Liveness::Suspect) && host.source != RecordSource::Disk
}

impl FetchProgress {
    /// The hosts that may have rules which this host has not fetched yet.
    pub fn awaited<'v>(&self, view: &'v View, book: &Rulebook, own: &HostId) -> Vec<(&'v HostId, &'v Host)> {
        if self.is_done {
            return Vec::new();
        }
        let others = view.remaining_hosts().filter(|(id, host)| {
            *id != own && host.records.host.rules.is_some_and(|digest| Some(digest) != book.digest())
        });
        // A host that has rules may go on with them while it is cut off.
        let counts = |host: &Host| match book.digest() {
            None => host.liveness != Liveness::Expired,
            Some(_) => host.liveness == Liveness::Alive && host.source != RecordSource::Disk,
        };
        others.filter(|(_, host)| counts(host)).collect()
    }

    /// A live host whose rules this host is about to fetch.
    pub fn fetching_from<'v>(&self, view: &'v View, book: &Rulebook, own: &HostId) -> Option<&'v HostId> {
        let is_new = |digest: u64| Some(digest) != book.digest() && !self.settled.contains(&digest);
        let mut others = view.hosts.iter().filter(|(id, host)| *id != own && is_source(host));
        others.find(|(_, host)| host.records.host.rules.is_some_and(is_new)).map(|(id, _)| id)
    }

    /// Whether members must get no new peers: this host has no rules, but could reach a host that has some.
    pub fn holds_kernel(&self, view: &View, book: &Rulebook, own: &HostId) -> bool {
        book.digest().is_none() && self.awaited(view, book, own).iter().any(|(_, host)| host.liveness.is_up())
    }

    /// Why a container cannot join a network yet.
    pub fn obstacle(&self, network: NetworkId, view: &View, book: &Rulebook, own: &HostId) -> Option<String> {
        if let Some(host) = self.unverified.get(&network).filter(|_| book.policy(network).is_none()) {
            return Some(format!(
                "no issuer has signed the network's rules, which host {host} has; start an issuer's agent"
            ));
        }
        let awaited = self.awaited(view, book, own);
        Some(format!(
            "this host has not received the region's rules; check the agent of host {}",
            awaited.first()?.0
        ))
    }
}
