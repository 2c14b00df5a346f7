//! Changes which networks this host keeps, even without members. Pure.

use gossip::id::NetworkId;
use gossip::record::{NetworkRecord, REMOVED_NETWORKS_MAX};

use super::removals::REMOVALS_MAX;
use super::{Journal, RunFlags};

/// The right to change the networks that this host has created or inherited.
pub struct KeptNetworks<'h> {
    journal: &'h mut Journal,
    run: &'h mut RunFlags,
}

impl<'h> KeptNetworks<'h> {
    pub(crate) fn new(journal: &'h mut Journal, run: &'h mut RunFlags) -> KeptNetworks<'h> {
        KeptNetworks { journal, run }
    }

    /// Adds a network, or replaces its record.
    pub fn create(&mut self, network: NetworkId, record: NetworkRecord) {
        self.stop_publishing_removal(network);
        self.journal.created.insert(network, record);
    }

    /// Sets whether this host keeps a network for a creator that is gone.
    pub fn set_inherited(&mut self, network: NetworkId, is_inherited: bool) {
        if is_inherited {
            self.journal.host_mut().inherited.insert(network);
        } else if self.journal.host.inherited.contains(&network) {
            self.journal.host_mut().inherited.remove(&network);
        }
    }

    /// Removes a network. Returns false if it was not kept here. The network continues to exist as long as it has members.
    pub fn remove(&mut self, network: NetworkId) -> bool {
        self.stop_publishing_removal(network);
        self.run.removed_networks.insert(0, network);
        self.run.removed_networks.truncate(REMOVED_NETWORKS_MAX);
        self.stop_keeping(network)
    }

    /// Stops keeping a network, without telling the runtimes to remove it. Returns false if it was not kept here.
    pub fn stop_keeping(&mut self, network: NetworkId) -> bool {
        self.set_inherited(network, false);
        self.journal.created.remove(&network)
    }

    /// Stops keeping a network that another host has removed.
    pub fn follow_removal(&mut self, network: NetworkId) {
        if self.journal.has_created(network) {
            let removed = &mut self.journal.host_mut().removed_elsewhere;
            removed.insert(0, network);
            removed.truncate(REMOVALS_MAX);
        }
        self.stop_keeping(network);
    }

    /// Whether a network was created here and removed through another host. True only once for each removal.
    pub fn take_removed_elsewhere(&mut self, network: NetworkId) -> bool {
        self.journal.host_mut().removed_elsewhere.extract_if(.., |removed| *removed == network).count() > 0
    }

    /// Stops publishing that a network was removed.
    pub fn stop_publishing_removal(&mut self, network: NetworkId) {
        self.run.removed_networks.retain(|removed| *removed != network);
    }
}
