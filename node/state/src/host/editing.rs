//! The parts of the journal that features may change. Each names its owner, and schedules an update. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::{HostId, NetworkId, ProcessType};
use gossip::trust::Trust;
use gossip::trust::statement::Signed;

use super::HostState;
use super::model::{
    AbsentHost, AccessLists, Entry, Forward, GuestBook, Inventories, Invitations, IssuerContact, Journal,
    KeptNetworks, LearnedPaths, OwnMembers, Removals,
};
use super::policy::{Denials, Policy};

impl HostState {
    /// Existing snapshots do not change.
    pub(super) fn journal_mut(&mut self) -> &mut Journal {
        self.is_outdated = true;
        Arc::make_mut(&mut self.journal)
    }

    /// This host's members. `members` adds and releases them; runtimes and other features set their flags.
    pub fn members_mut(&mut self) -> &mut OwnMembers {
        &mut self.journal_mut().members
    }

    /// Replaces the entry of a live member.
    pub fn change_entry(&mut self, entry: Entry) {
        self.members_mut().change(&entry.member, |e| *e = entry.clone());
    }

    /// Makes room for a member on a full host. See [`Journal::end_one_cool_down`].
    pub fn end_one_cool_down(&mut self, network: NetworkId, name: Option<&str>) -> bool {
        let now = self.now;
        self.journal_mut().end_one_cool_down(network, name, now)
    }

    /// The networks that this host keeps. They belong to `networks`.
    pub fn networks_mut(&mut self) -> KeptNetworks<'_> {
        self.is_outdated = true;
        KeptNetworks::new(Arc::make_mut(&mut self.journal), &mut self.run)
    }

    /// Sets whether this host is draining. That belongs to `region`.
    pub fn set_draining(&mut self, is_draining: bool) {
        self.journal_mut().host_mut().draining = is_draining;
    }

    /// The hosts that were removed through this one. They belong to `region`.
    pub fn removed_hosts_mut(&mut self) -> &mut BTreeMap<String, u64> {
        &mut self.journal_mut().host_mut().removed_hosts
    }

    /// This host's invitations. They belong to `certificates`.
    pub fn invitations_mut(&mut self) -> &mut Invitations {
        &mut self.journal_mut().host_mut().invitations
    }

    /// When an issuer was last heard. That belongs to `certificates`.
    pub fn issuer_contact_mut(&mut self) -> &mut IssuerContact {
        &mut self.journal_mut().host_mut().issuer_contact
    }

    /// What this host has found out about its paths. That belongs to `paths`.
    pub fn paths_mut(&mut self) -> &mut LearnedPaths {
        &mut self.journal_mut().host_mut().paths
    }

    /// The traffic that this host's members have denied. It belongs to `rules`.
    pub fn denials_mut(&mut self) -> &mut Denials {
        &mut self.journal_mut().host_mut().denials
    }

    /// The stored forwards, by id. They belong to `forwards`.
    pub fn forwards_mut(&mut self) -> &mut BTreeMap<String, Forward> {
        Arc::make_mut(&mut self.journal_mut().host_mut().forwards)
    }

    /// This host's guests. They belong to `guests`.
    pub fn guest_book_mut(&mut self) -> &mut Option<Arc<GuestBook>> {
        &mut self.journal_mut().host_mut().guest_book
    }

    /// Removes a guest. Returns whether it existed.
    pub fn remove_guest(&mut self, name: &ProcessType) -> bool {
        self.journal_mut().host_mut().remove_guest(name)
    }

    /// What is known about the runtimes' containers. That belongs to their watchers.
    pub fn inventories_mut(&mut self) -> &mut Inventories {
        &mut self.journal_mut().host_mut().inventories
    }

    /// The region's removals, for a change that no other host has to fetch. They belong to `region` and `networks`.
    pub fn removals_mut(&mut self) -> &mut Removals {
        &mut self.journal_mut().region_mut().removals
    }

    /// The same for a change that other hosts have to fetch.
    pub fn announce_removals(&mut self) -> &mut Removals {
        self.run.removal_changes = self.run.removal_changes.checked_add(1).unwrap_or(1);
        self.removals_mut()
    }

    /// The hosts that have been silent for long. They belong to `region`.
    pub fn absent_hosts_mut(&mut self) -> &mut BTreeMap<HostId, AbsentHost> {
        Arc::make_mut(&mut self.journal_mut().region_mut().absent)
    }

    /// Adds a verified statement with a network's rules. They belong to `rules`.
    pub fn add_rules(&mut self, signed: Signed, policy: Policy, trust: &Trust) {
        self.journal_mut().add_rules(signed, policy, trust);
    }

    /// The access lists of all hosts. They belong to `access`.
    pub fn access_lists_mut(&mut self) -> &mut AccessLists {
        Arc::make_mut(&mut self.journal_mut().region_mut().access)
    }

    /// Notes that `access` has tried to compare this host's list with the region's copy.
    pub fn set_compared_access(&mut self) {
        self.run.has_compared_access = true;
        self.is_outdated = true;
    }
}
