//! What holds only for this run of the agent. Pure.

use gossip::id::NetworkId;
use gossip::record::REMOVED_NETWORKS_MAX;

use super::HostItems;

/// What this run of the agent has done. None of it is stored.
#[derive(Debug, Default, Clone)]
pub struct RunFlags {
    /// Networks that were removed through this host, the latest first.
    pub(super) removed_networks: Vec<NetworkId>,
    /// A number that changes whenever other hosts have to fetch the region's removals; 0 before the first time.
    pub(crate) removal_changes: u16,
    /// Whether the agent has tried to compare its access list with the region's copy.
    pub has_compared_access: bool,
}

impl RunFlags {
    /// The networks most recently removed through this host, limited to the number that fit in the host's record.
    pub fn removed_networks(&self, host: &HostItems) -> impl Iterator<Item = NetworkId> {
        let room = REMOVED_NETWORKS_MAX.saturating_sub(host.removed_hosts.len());
        self.removed_networks.iter().copied().take(room)
    }
}
