//! Conflicts after a partition: networks adopt the winning record, and members that lost an address or ordinal get a
//! new one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gossip::id::{HostId, IdOrName, MemberId, NetworkId};
use gossip::record::{MemberState, NetworkRecord};
use netplumb::kernel::Kernel;

use super::command::{Blocked, Command, Round};
use super::{EventLoop, Handle};
use crate::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use crate::allocation::{Attempt, Claim, Requirements};
use crate::model::Entry;
use crate::projection;
use crate::state::EventKind;
use crate::store::Store;

/// Maximum number of members that get new resources within one tick.
const REALLOCATIONS_PER_TICK: usize = 10;

/// The state of conflict resolution for this host's members.
pub(super) struct Conflicts {
    /// Members that are getting new resources.
    resolving: BTreeSet<MemberId>,
    /// Members whose chosen ordinal belongs to another member.
    without_ordinal: BTreeSet<MemberId>,
    /// Hosts with late claims, as last reported.
    pub(super) rejected: BTreeMap<HostId, String>,
    reallocations_left: usize,
    /// Whether the last check found a conflict, or a reallocation in progress.
    pub(super) is_pending: bool,
}

impl Conflicts {
    pub(super) fn new() -> Conflicts {
        Conflicts {
            resolving: BTreeSet::new(),
            without_ordinal: BTreeSet::new(),
            rejected: BTreeMap::new(),
            reallocations_left: REALLOCATIONS_PER_TICK,
            is_pending: true,
        }
    }

    pub(super) fn begin_interval(&mut self) {
        self.reallocations_left = REALLOCATIONS_PER_TICK;
    }
}

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Allocates new resources for a member that lost its own. The member keeps its key and its names.
    async fn resolve_conflict(self, member: MemberId) {
        // Ignore the result, because the event loop logs any error.
        let _ = self
            .allocate(None, |attempt, reply| Command::ResolveConflict(member.clone(), attempt, reply))
            .await;
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Applies the winning network record to members and created networks. Returns whether anything changed.
    pub(super) fn apply_network_changes(&mut self) -> bool {
        let winner = |network: NetworkId, old: &NetworkRecord| {
            self.resources.ledger.networks.get(network).filter(|record| record != old)
        };
        let outdated = |e: &Entry| Some((e.clone(), winner(e.network, &e.claim)?));
        let members: Vec<(Entry, NetworkRecord)> = self.journal.live().filter_map(outdated).collect();
        let outdated = |(network, old): (&NetworkId, &NetworkRecord)| {
            Some((*network, (old.clone(), winner(*network, old)?)))
        };
        let created: BTreeMap<NetworkId, _> =
            self.journal.created_networks().iter().filter_map(outdated).collect();
        let mut changes = created.clone();
        changes.extend(members.iter().map(|(e, new)| (e.network, (e.claim.clone(), new.clone()))));
        for (network, (old, new)) in &changes {
            self.report_network_change(*network, old, new);
        }
        for (network, (_, new)) in created {
            self.journal_mut().create_network(network, new);
        }
        for (entry, claim) in members {
            self.change_entry(Entry { claim, ..entry });
        }
        !changes.is_empty()
    }

    fn report_network_change(&mut self, network: NetworkId, old: &NetworkRecord, new: &NetworkRecord) {
        let written = IdOrName::new(network, new.name.clone());
        if new.vni != old.vni {
            let what = format!("{written}: VNI changed from {} to {} after a conflict", old.vni, new.vni);
            tracing::warn!("{what}");
            self.events.add(EventKind::VniChanged, what);
            self.metrics.conflict("vni");
        }
        if new.subnet != old.subnet {
            let what =
                format!("{written}: subnet changed from {} to {} after a conflict", old.subnet, new.subnet);
            tracing::warn!("{what}");
            self.events.add(EventKind::SubnetChanged, what);
            self.metrics.conflict("subnet");
        }
        if new.observes_requests() != old.observes_requests() {
            self.report_requests(network, new.observes_requests());
        }
        if new.forwards() != old.forwards() {
            self.report_forwarding(network, new.forwards());
        }
    }

    /// Lowers the counters of local members so that they beat other hosts' late claims. Returns whether anything
    /// changed.
    pub(super) fn defend_claims(&mut self) -> bool {
        let is_current = self.region.gossip.is_some() && self.view.complete;
        let with_new_counter = |entry: &Entry| {
            let has_rival = || self.resources.ledger.claims(entry.network).has_rival(&entry.record());
            let counter = match (self.resources.disputes.counter_to_win(&entry.member), entry.counter) {
                (Some(needed), counter) if needed < counter => needed,
                // The dispute is over. Raise the counter from 0, so that a future replacement of this member can claim
                // its resources with a lower counter.
                (None, 0) if is_current && !has_rival() => self.resources.ledger.next_counter(),
                _ => return None,
            };
            Some(Entry { counter, ..entry.clone() })
        };
        let changed: Vec<Entry> = self.journal.live().filter_map(with_new_counter).collect();
        let is_changed = !changed.is_empty();
        for entry in changed {
            self.change_entry(entry);
        }
        is_changed
    }

    /// Reports hosts whose claims this agent has begun to reject.
    pub(super) fn report_rejected_claims(&mut self) {
        let rejected = self.resources.disputes.rejected(&self.resources.ledger);
        for (host, what) in rejected.iter().filter(|(host, _)| !self.conflicts.rejected.contains_key(host)) {
            let what = format!("rejected the claim of host {host} to {what}");
            tracing::warn!("{what}");
            self.events.add(EventKind::ClaimRejected, what);
        }
        self.conflicts.rejected = rejected;
    }

    /// Starts a task for each member that lost a resource.
    pub(super) fn resolve_conflicts(&mut self) {
        if self.region.gossip.is_none() {
            return;
        }
        let has_lost =
            |e: &&Entry| !self.conflicts.resolving.contains(&e.member) && self.lost_resources(e).is_some();
        let members: Vec<MemberId> = self.journal.live().filter(has_lost).map(|e| e.member.clone()).collect();
        self.conflicts.is_pending = !members.is_empty() || !self.conflicts.resolving.is_empty();
        for member in members.into_iter().take(self.conflicts.reallocations_left) {
            self.conflicts.reallocations_left -= 1;
            self.conflicts.resolving.insert(member.clone());
            self.tasks.spawn(self.handle.clone().resolve_conflict(member));
        }
    }

    /// Reports members that have lost or regained an explicitly chosen ordinal.
    pub(super) fn report_lost_ordinals(&mut self) {
        if self.region.gossip.is_none() {
            return;
        }
        let has_chosen = |e: &&Entry| e.ordinal_chosen && e.state == MemberState::Ready;
        let (lost, held): (Vec<&Entry>, Vec<&Entry>) =
            self.journal.live().filter(has_chosen).partition(|e| self.ordinal_winner(e).is_some());
        let was_lost = |e: &&&Entry| self.conflicts.without_ordinal.contains(&e.member);
        let new = lost.iter().filter(|e| !was_lost(e)).filter_map(|e| {
            let winner = self.ordinal_winner(e)?;
            let what = format!(
                "{} in {} lost ordinal {} of {} to member {} on host {}; it has no numbered DNS name until the ordinal \
                 is free",
                e.container, e.network(), e.ordinal?, e.process, winner.member, winner.host
            );
            Some((EventKind::OrdinalLost, what))
        });
        let restored = held.iter().filter(was_lost).filter_map(|e| {
            let what = format!(
                "{} in {} has ordinal {} of {} again",
                e.container,
                e.network(),
                e.ordinal?,
                e.process
            );
            Some((EventKind::OrdinalRestored, what))
        });
        let events: Vec<(EventKind, String)> = new.chain(restored).collect();
        let without_ordinal = lost.iter().map(|e| e.member.clone()).collect();
        self.conflicts.without_ordinal = without_ordinal;
        for (kind, what) in events {
            tracing::warn!("{what}");
            self.events.add(kind, what);
        }
    }

    /// The winning claim to this member's ordinal, if that claim belongs to another member.
    fn ordinal_winner(&self, entry: &Entry) -> Option<&Claim> {
        let claims = self.resources.ledger.claims(entry.network);
        let holder = claims.ordinal_holder(entry.app, &entry.process, entry.ordinal?)?;
        (holder.member != entry.member).then_some(holder)
    }

    /// The replacements that a member needs for lost resources, if it lost any.
    fn lost_resources(&self, entry: &Entry) -> Option<Requirements> {
        let key = (self.here.host.clone(), entry.network, entry.member.clone());
        let record = entry.record();
        let is_outside = !entry.claim.subnet.contains(&entry.address);
        let address = is_outside || self.resources.ledger.has_lost_address(&key, &record);
        // A chosen ordinal is never replaced: the member has no numbered name until the ordinal is free.
        let ordinal = !entry.ordinal_chosen && self.resources.ledger.has_lost_ordinal(&key, &record);
        (address || ordinal).then(|| Requirements {
            network: entry.network,
            subnet: entry.claim.subnet,
            address: if address { AddressRequirement::Any } else { AddressRequirement::None },
            ordinal: ordinal.then(|| OrdinalRequirement {
                app: entry.app,
                process: entry.process.clone(),
                chosen: None,
            }),
        })
    }

    /// One round of allocating new resources for a member that lost its own.
    pub(super) fn reallocate(&mut self, member: &MemberId, attempt: Box<Attempt>) -> Round<()> {
        let entry = self.journal.live().find(|e| e.member == *member).cloned();
        let lost = entry.and_then(|entry| self.lost_resources(&entry).map(|lost| (entry, lost)));
        let Some((entry, requirements)) = lost else {
            self.conflicts.resolving.remove(member);
            return Ok(());
        };
        let allocated = self.allocate(&requirements, attempt);
        if !matches!(allocated, Err(Blocked::Ask(..) | Blocked::Wait(..))) {
            self.conflicts.resolving.remove(member);
        }
        if let Err(Blocked::Failed(error)) = &allocated {
            tracing::error!(%member, container = %entry.container, "failed to resolve a conflict: {error}");
        }
        let allocation = allocated?;
        self.replace_resources(entry, allocation.address, allocation.ordinal);
        Ok(())
    }

    fn replace_resources(&mut self, old: Entry, address: Option<Ipv4Addr>, ordinal: Option<u32>) {
        let counter = self.claim_counter(old.network, address, None);
        let (network, Entry { container, process, .. }) = (old.network(), &old);
        if let Some(address) = address {
            let what = format!("{container} in {network}: address changed from {} to {address}", old.address);
            tracing::warn!("{what} after a conflict");
            self.events.add(EventKind::AddressChanged, what);
            self.metrics.conflict("address");
        }
        if let Some(ordinal) = ordinal {
            let before = old.ordinal.unwrap_or_default();
            let what =
                format!("{container} in {network}: ordinal of {process} changed from {before} to {ordinal}");
            self.events.add(EventKind::OrdinalChanged, what);
            self.metrics.conflict("ordinal");
        }
        self.change_entry(with_resources(old, address, ordinal, counter));
    }
}

/// Returns the entry with its new resources. Only a new address gets a new counter: raising the counter for a new
/// ordinal could make the member lose its address as well.
fn with_resources(mut entry: Entry, address: Option<Ipv4Addr>, ordinal: Option<u32>, counter: u64) -> Entry {
    if let Some(address) = address {
        entry.address = address;
        entry.address6 = entry.address6.map(|_| projection::address6(entry.network, address));
        entry.counter = counter;
    }
    entry.ordinal = ordinal.or(entry.ordinal);
    entry
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projection::fixtures;

    #[test]
    fn a_new_ordinal_leaves_the_age_of_the_address_claim_unchanged() {
        let entry = fixtures::entry(2, MemberState::Ready);
        let other = Ipv4Addr::new(10, 240, 0, 9);
        for (address, ordinal, claim) in [
            (None, Some(3), (entry.address, Some(3), entry.counter)),
            (Some(other), None, (other, Some(2), 50)),
            (Some(other), Some(3), (other, Some(3), 50)),
        ] {
            let changed = with_resources(entry.clone(), address, ordinal, 50);
            assert_eq!((changed.address, changed.ordinal, changed.counter), claim);
        }
    }
}
