//! The holders of addresses, ordinals and VNIs, and their coordinators. Pure.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::View;
use gossip::id::{AppId, HostId, NetworkId, ProcessType};
use gossip::record::{MemberRecord, MemberState};
use tokio::time::Instant;

use super::allocation::{Allocator, Coordinators, Disputes, Grants, Ledger};
use super::model::Journal;

const UNTRACK_INTERVAL: Duration = Duration::from_secs(5);

/// The allocation state: the holders of resources, and their coordinators.
pub(crate) struct Resources {
    pub(crate) ledger: Ledger,
    pub(crate) coordinators: Coordinators,
    pub(crate) grants: Grants,
    pub(crate) disputes: Disputes,
    /// Networks for which an allocation was requested since the last call to `untrack_others`.
    requested: BTreeSet<NetworkId>,
    next_untracking: Instant,
}

impl Resources {
    pub(crate) fn new(own: HostId, timings: gossip::Timings, now: Instant) -> Resources {
        Resources {
            ledger: Ledger::new(),
            disputes: Disputes::new(own.clone(), timings, now),
            coordinators: Coordinators::new(own, timings.stabilization, now),
            grants: Grants::new(timings.stabilization),
            requested: BTreeSet::new(),
            next_untracking: now,
        }
    }

    /// Returns an allocator, after making sure that the ledger tracks the claims of `network`.
    pub(crate) fn allocator(&mut self, network: NetworkId, view: &View, now: Instant) -> Allocator<'_> {
        self.requested.insert(network);
        self.ledger.track(network, view);
        Allocator { ledger: &self.ledger, coordinators: &self.coordinators, grants: &mut self.grants, now }
    }

    /// Now and then, stops tracking the claims of networks that are neither in the journal nor recently requested.
    pub(super) fn untrack_others(&mut self, journal: &Journal, now: Instant) {
        if now >= self.next_untracking {
            self.next_untracking = now + UNTRACK_INTERVAL;
            self.ledger.untrack_others(&(&journal.networks() | &std::mem::take(&mut self.requested)));
        }
    }

    /// Returns the counter for a new claim to these resources. If their last holder was on a removed host, the counter
    /// is lower than that holder's, so that the new claim wins if the host returns.
    pub(crate) fn claim_counter(
        &self,
        view: &View,
        network: NetworkId,
        address: Option<Ipv4Addr>,
        ordinal: Option<(AppId, &ProcessType, u32)>,
    ) -> u64 {
        let holds = |record: &MemberRecord| {
            let theirs = record.ordinal.map(|ordinal| (record.app, &record.process_type, ordinal));
            Some(record.address) == address || (theirs.is_some() && theirs == ordinal)
        };
        let members = view.removed_hosts.values().flat_map(|records| &records.members);
        let lowest = members
            .filter(|((of, _), record)| {
                *of == network && record.state != MemberState::Released && holds(record)
            })
            .map(|(_, record)| record.counter.saturating_sub(1))
            .min();
        let counter = self.ledger.claim_counter(network, address, ordinal);
        lowest.map_or(counter, |lowest| lowest.min(counter))
    }
}
