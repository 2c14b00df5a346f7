//! Allocates addresses, ordinals and VNIs without a controller. Pure: views, requests and `now` go in, decisions come
//! out.
//!
//! Live records are the only source of truth for who holds a resource. A released address cools down before it is
//! reused. The claims of a vanished host are retained for a while.
//!
//! Each resource has one coordinator: the live host that ranks highest for it. Hosts that need the resource ask the
//! coordinator, so one host at a time decides. During a partition, two coordinators may grant the same resource. The
//! claim with the lowest (counter, host, member) then wins in every view. A member that lost its address leaves DNS and
//! the datapath until it has a new one. [`Disputes`] keeps a host from winning with a forged counter.

pub mod allocator;
mod changed_networks;
mod coordinators;
mod disputes;
mod grants;
pub mod ledger;
pub mod networks;
mod protocol;
mod resource;
mod view_changes;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use gossip::View;
use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::record::{MemberRecord, MemberState, SUBNET_PREFIXES, SUBNET_RANGES};
use ipnet::Ipv4Net;
use tokio::time::Instant;

pub use allocator::{Allocator, Attempt, Next, Requirements};
pub use changed_networks::{ChangedMembers, ChangedNetworks};
pub use coordinators::Coordinators;
pub use disputes::Disputes;
pub use grants::Grants;
pub use ledger::{Claim, Ledger};
pub use protocol::{AllocationRequest, AllocationResponse};
pub use resource::{Resource, vni_candidate};
pub use view_changes::ViewChanges;

use super::model::Journal;

/// The subnet of a network that was created without one.
pub const DEFAULT_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 240, 0, 0), 22);

/// Parses the subnet of a network.
///
/// # Errors
/// The text is not a subnet, or every host would reject the subnet: its size or its range is not allowed.
pub fn parse_subnet(text: &str) -> Result<Ipv4Net, String> {
    let subnet: Ipv4Net =
        text.parse().map_err(|_| format!("{text:?} is not an IPv4 subnet such as {DEFAULT_SUBNET}"))?;
    if subnet.trunc() != subnet {
        return Err(format!("{subnet} has host bits set: did you mean {}?", subnet.trunc()));
    }
    if !SUBNET_PREFIXES.contains(&subnet.prefix_len()) {
        let (largest, smallest) = (SUBNET_PREFIXES.start(), SUBNET_PREFIXES.end());
        return Err(format!("{subnet} has the wrong size: use /{largest} to /{smallest}"));
    }
    if !SUBNET_RANGES.iter().any(|range| range.contains(&subnet)) {
        let ranges = SUBNET_RANGES.map(|range| range.to_string()).join(", ");
        return Err(format!("{subnet} is not private: use a subnet within {ranges}"));
    }
    Ok(subnet)
}

/// Identifies a member in the region.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberKey {
    /// The member's host.
    pub host: HostId,
    /// The member's network.
    pub network: NetworkId,
    /// The member's id, which is unique on its host.
    pub member: MemberId,
}

impl MemberKey {
    /// Creates a key from copies of its parts.
    pub fn new(host: &HostId, network: NetworkId, member: &MemberId) -> MemberKey {
        MemberKey { host: host.clone(), network, member: member.clone() }
    }
}

const UNTRACK_INTERVAL: Duration = Duration::from_secs(5);

/// The allocation state: the holders of resources, and their coordinators.
pub struct Resources {
    /// The claims in the view.
    pub ledger: Ledger,
    pub(crate) coordinators: Coordinators,
    pub(crate) grants: Grants,
    /// The resources that several hosts claim.
    pub disputes: Disputes,
    /// Networks for which an allocation was requested since the last call to `untrack_others`.
    requested: BTreeSet<NetworkId>,
    next_untracking: Instant,
}

impl Resources {
    pub(crate) fn new(
        own: HostId,
        limit: gossip::Limit,
        timings: gossip::Timings,
        now: Instant,
    ) -> Resources {
        Resources {
            ledger: Ledger::new(),
            disputes: Disputes::new(own.clone(), timings, now),
            coordinators: Coordinators::new(own, timings.stabilization, now).within(limit),
            grants: Grants::new(timings.stabilization),
            requested: BTreeSet::new(),
            next_untracking: now,
        }
    }

    /// Returns an allocator, after making sure that the ledger tracks the claims of `network`.
    pub fn allocator<'a>(&'a mut self, network: NetworkId, view: &'a View, now: Instant) -> Allocator<'a> {
        self.requested.insert(network);
        self.ledger.track(network, view);
        Allocator {
            ledger: &self.ledger,
            coordinators: &self.coordinators,
            view,
            grants: &mut self.grants,
            now,
        }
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
    pub fn claim_counter(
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

#[cfg(test)]
pub(crate) mod fixtures;
#[cfg(test)]
mod scenarios;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_subnets_from_16_to_29_bits_are_accepted() {
        for text in ["10.240.0.0/22", "10.0.0.0/16", "192.168.4.8/29", "100.64.0.0/20"] {
            assert_eq!(parse_subnet(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_rejected_subnet_comes_with_the_reason() {
        for (text, reason) in [
            ("10.240.0.0", "such as"),
            ("fd00::/64", "not an IPv4 subnet"),
            ("10.240.1.0/22", "did you mean 10.240.0.0/22"),
            ("10.0.0.0/15", "/16 to /29"),
            ("10.0.0.0/30", "/16 to /29"),
            ("127.240.0.0/24", "not private"),
            ("169.254.0.0/16", "not private"),
            ("8.8.8.0/24", "172.16.0.0/12"),
        ] {
            let error = parse_subnet(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
