//! Conflicts after a partition: networks adopt the winning record, and members learn which resources they have lost.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::id::{HostId, IdOrName, MemberId, NetworkId};
use gossip::record::{MemberState, NetworkRecord};

use super::HostState;
use super::allocation::allocator::{AddressRequirement, OrdinalRequirement};
use super::allocation::{ChangedNetworks, Claim, MemberKey, Requirements};
use super::event::EventKind;
use super::model::Entry;

/// The conflicts that the last update has found.
#[derive(Default)]
pub struct Conflicts {
    /// Members that need a new address or ordinal.
    pub losers: BTreeSet<MemberId>,
    /// Hosts with late claims.
    pub rejected: BTreeMap<HostId, String>,
    /// Members whose chosen ordinal belongs to another member.
    without_ordinal: BTreeSet<MemberId>,
}

fn settings(record: &NetworkRecord) -> BTreeMap<&'static str, String> {
    let domains = Vec::from_iter(record.domains().map(ToString::to_string));
    BTreeMap::from([
        ("balance", on_or_off(record.balances())),
        ("domains", if domains.is_empty() { "none".to_owned() } else { domains.join(",") }),
        ("ifname-prefix", record.ifname_prefix().to_owned()),
        ("internal", on_or_off(record.is_internal())),
        ("ipv6", on_or_off(record.ipv6)),
    ])
}

/// A member in cool-down still publishes its network, so it gives up a lost claim to a VNI too.
fn has_lost_claim(own: &NetworkRecord, winner: &NetworkRecord) -> bool {
    (winner.vni != own.vni || winner.counter != own.counter) && winner.subnet == own.subnet
}

fn on_or_off(is_on: bool) -> String {
    if is_on { "on" } else { "off" }.to_owned()
}

impl HostState {
    /// Applies the winning network record to members and created networks. Returns whether anything changed.
    pub(super) fn apply_network_changes(&mut self, changed: &ChangedNetworks) -> bool {
        let journal = self.journal.clone();
        let mut outdated = BTreeMap::new();

        for network in changed.of_host(&journal) {
            let Some(old) = journal.created_networks().get(&network) else { continue };
            let Some(new) = self.other_winner(network, old) else { continue };
            self.networks_mut().create(network, new);
            outdated.insert(network, old);
        }

        for entry in changed.own_entries(&journal) {
            let Some(new) = self.other_winner(entry.network, &entry.claim) else { continue };
            if entry.state != MemberState::Released {
                outdated.insert(entry.network, &entry.claim);
            } else if !has_lost_claim(&entry.claim, &new) {
                continue;
            }
            self.members_mut().set_claim(&entry.member, new);
        }

        for (network, old) in outdated {
            if let Some(new) = self.other_winner(network, old) {
                self.report_network_change(network, old, &new);
            }
        }
        !Arc::ptr_eq(&journal, &self.journal)
    }

    /// A network's winning record, if it differs from this one.
    fn other_winner(&self, network: NetworkId, record: &NetworkRecord) -> Option<NetworkRecord> {
        self.resources.ledger.networks.get(network).filter(|winner| winner != record)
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
        self.report_settings(network, old, new);
    }

    /// Records how those settings of a network have changed that have no kind of event of their own.
    pub fn report_settings(&mut self, network: NetworkId, old: &NetworkRecord, new: &NetworkRecord) {
        let before = settings(old);
        let mut changes = Vec::new();
        for (name, value) in settings(new) {
            if value != before[name] {
                changes.push(format!("{name} changed from {} to {value}", before[name]));
            }
        }

        if !changes.is_empty() {
            let written = IdOrName::new(network, new.name.clone());
            self.events.add(EventKind::NetworkChanged, format!("{written}: {}", changes.join("; ")));
        }
    }

    /// Logs that the observation of a network's HTTP requests has changed.
    pub fn report_requests(&mut self, network: NetworkId, observe: bool) {
        let what = if observe { "observed" } else { "not observed" };
        let network = self.resources.ledger.networks.written(network);
        self.events.add(EventKind::RequestsChanged, format!("{network}: HTTP requests are {what}"));
    }

    /// Logs that the forwarding of a network's public names has changed.
    pub fn report_forwarding(&mut self, network: NetworkId, forward: bool) {
        let what = if forward { "forwarded" } else { "not forwarded" };
        let network = self.resources.ledger.networks.written(network);
        self.events
            .add(EventKind::ForwardingChanged, format!("{network}: queries for public DNS names are {what}"));
    }

    /// Lowers the counters of local members so that they beat other hosts' late claims. Returns whether anything
    /// changed.
    pub(super) fn defend_claims(&mut self) -> bool {
        let is_current = self.is_joined() && self.view.complete;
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

    /// Finds the conflicts in the current view, and reports the new ones.
    pub(super) fn find_conflicts(&mut self, changed: &ChangedNetworks) {
        if self.is_joined() {
            let journal = self.journal.clone();
            self.conflicts.losers.retain(|member| journal.get(member).is_some());
            self.conflicts.without_ordinal.retain(|member| journal.get(member).is_some());

            for entry in changed.own_entries(&journal) {
                self.report_lost_ordinal(entry);
                if entry.state != MemberState::Released && self.lost_resources(entry).is_some() {
                    self.conflicts.losers.insert(entry.member.clone());
                } else {
                    self.conflicts.losers.remove(&entry.member);
                }
            }
        }
        self.report_rejected_claims();
    }

    /// Reports hosts whose claims this agent has begun to reject.
    fn report_rejected_claims(&mut self) {
        let rejected = self.resources.disputes.rejected(&self.resources.ledger);
        for (host, what) in rejected.iter().filter(|(host, _)| !self.conflicts.rejected.contains_key(host)) {
            let what = format!("rejected the claim of host {host} to {what}");
            tracing::warn!("{what}");
            self.events.add(EventKind::ClaimRejected, what);
        }
        self.conflicts.rejected = rejected;
    }

    /// Reports that a member has lost or regained an explicitly chosen ordinal.
    fn report_lost_ordinal(&mut self, entry: &Entry) {
        let was_lost = self.conflicts.without_ordinal.remove(&entry.member);
        let has_chosen =
            entry.ordinal_chosen && !entry.discovery.takeover && entry.state == MemberState::Ready;
        let Some(ordinal) = entry.ordinal.filter(|_| has_chosen) else { return };

        let Entry { container, process, .. } = entry;
        let network = entry.network();
        let Some(winner) = self.ordinal_winner(entry).cloned() else {
            if was_lost {
                let what = format!("{container} in {network} has ordinal {ordinal} of {process} again");
                tracing::warn!("{what}");
                self.events.add(EventKind::OrdinalRestored, what);
            }
            return;
        };

        self.conflicts.without_ordinal.insert(entry.member.clone());
        if !was_lost {
            let what = format!(
                "{container} in {network} lost ordinal {ordinal} of {process} to member {} on host {}; it has no \
                 numbered DNS name until the ordinal is free",
                winner.member, winner.host
            );
            tracing::warn!("{what}");
            self.events.add(EventKind::OrdinalLost, what);
        }
    }

    /// The winning claim to this member's ordinal, if that claim belongs to another member.
    fn ordinal_winner(&self, entry: &Entry) -> Option<&Claim> {
        let claims = self.resources.ledger.claims(entry.network);
        let holder = claims.ordinal_holder(entry.app, &entry.process, entry.ordinal?)?;
        (holder.member != entry.member).then_some(holder)
    }

    /// The replacements that a member needs for lost resources, if it lost any.
    pub fn lost_resources(&self, entry: &Entry) -> Option<Requirements> {
        let key = MemberKey::new(&self.here.host, entry.network, &entry.member);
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
}
