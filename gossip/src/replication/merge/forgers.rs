//! Remembers hosts that have sent forged records.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::ViewBuilder;
use crate::id::HostId;

/// How long a forger's frames are ignored. Other hosts deliver the genuine records meanwhile.
const AVOIDED_FOR: Duration = Duration::from_secs(60);
/// How long a host stays marked as a forger in the view.
const NAMED_FOR: Duration = Duration::from_secs(3600);

impl ViewBuilder {
    /// Lists the host as a forger in the view, and ignores its frames for a while.
    pub(crate) fn avoid(&mut self, host: HostId, now: Instant) {
        self.forgers.insert(host, now);
    }

    /// Whether to ignore the frames of a host.
    pub(crate) fn is_avoided(&self, host: &HostId, now: Instant) -> bool {
        self.forgers.get(host).is_some_and(|last| now < *last + AVOIDED_FOR)
    }

    /// The host with this gossip address.
    pub(crate) fn host_at(&self, address: SocketAddr) -> Option<HostId> {
        let found = self.view.hosts.iter().find(|(_, host)| host.address == address);
        found.map(|(name, _)| name.clone())
    }

    pub(super) fn expire_forgers(&mut self, now: Instant) {
        self.forgers.retain(|_, last| now < *last + NAMED_FOR);
    }
}
