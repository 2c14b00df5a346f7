//! What a new agent may conclude about an address. Pure.
//!
//! The stored view can lack a live member, or list its address as released by an earlier one. So can the snapshot of
//! another agent that has just started, which makes the view complete. An aborted connection does not come back.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use gossip::View;
use gossip::id::NetworkId;
use gossip::record::MemberState;
use gossip::view::RecordSource;
use tokio::time::Instant;

/// The first minutes of an agent. In them, only an address that it has witnessed can count as gone.
pub(super) struct Probation {
    pub(super) ends_at: Instant,
    /// The addresses that were held in some view, or whose release has arrived by gossip.
    witnessed: BTreeSet<(NetworkId, Ipv4Addr)>,
}

impl Probation {
    pub(super) fn until(ends_at: Instant) -> Probation {
        Probation { ends_at, witnessed: BTreeSet::new() }
    }

    /// Notes the addresses of a view, in the networks of this host.
    pub(super) fn witness(&mut self, view: &View, is_local: impl Fn(&NetworkId) -> bool) {
        for host in view.hosts.values() {
            let is_current = matches!(host.source, RecordSource::Push | RecordSource::Gossip);
            for ((network, _), record) in &host.records.members {
                if is_local(network) && (is_current || record.state != MemberState::Released) {
                    self.witnessed.insert((*network, record.address));
                }
            }
        }
    }

    /// Whether connections to an address have to stay, even if the view has no holder for it.
    pub(super) fn spares(&self, network: NetworkId, address: Ipv4Addr) -> bool {
        !self.witnessed.contains(&(network, address))
    }
}
