//! Everything needed to restore an engine.

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use super::super::optional_fds::OptionalFds;
use super::super::protocol::{Reply, Request};
use super::super::{EngineError, Interface, PeerConfig};
use crate::model::observed::{ObservedPeer, PeerTable};
use crate::model::state::PublicKey;

/// All interfaces and stored descriptors.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) interfaces: BTreeMap<String, InterfaceRecord>,
    pub(super) stored_fds: BTreeMap<String, Vec<OwnedFd>>,
    /// Number of threads for new interfaces, if it was set.
    pub(super) threads: Option<u16>,
}

/// An interface with its peers.
pub(super) struct InterfaceRecord {
    pub(super) interface: Interface,
    pub(super) optional: OptionalFds,
    pub(super) peers: PeerTable,
}

impl Inventory {
    /// Records an interface or a set of stored descriptors that the engine has reported.
    pub(super) fn add(&mut self, reply: Reply, descriptors: Vec<OwnedFd>) -> Result<(), EngineError> {
        match reply {
            Reply::Interface { id, config, peers } => {
                let mut descriptors = descriptors.into_iter();
                let (Some(tun), Some(udp)) = (descriptors.next(), descriptors.next()) else {
                    return Err(super::unexpected());
                };
                let optional = descriptors.collect();
                let interface = Interface { tun: Arc::new(tun), udp: Arc::new(udp), config };
                let mut record = InterfaceRecord { interface, optional, peers: PeerTable::default() };
                record.set_peers(peers);
                self.interfaces.insert(id, record);
            }
            Reply::StoredFds { name } => drop(self.stored_fds.insert(name, descriptors)),
            _ => return Err(super::unexpected()),
        }
        Ok(())
    }
}

impl InterfaceRecord {
    /// Adds or changes peers. Drops `initiate_handshake`, which applies only once.
    pub(super) fn set_peers(&mut self, peers: Vec<PeerConfig>) {
        self.peers.extend(peers.into_iter().map(|PeerConfig { key, endpoint, allowed_ips, .. }| {
            (key, ObservedPeer { endpoint: Some(endpoint), allowed_ips })
        }));
    }

    /// Replaces peers that got new keys.
    pub(super) fn replace_peers(&mut self, peers: Vec<(PublicKey, PeerConfig)>) {
        self.peers.remove_all(&peers.iter().map(|(former, _)| *former).collect());
        self.set_peers(peers.into_iter().map(|(_, peer)| peer).collect());
    }

    /// The request that adds this interface to an engine.
    pub(super) fn request(&self, id: &str) -> Request {
        let peers = self.peers.iter().filter_map(|(key, peer)| {
            let (endpoint, allowed_ips) = (peer.endpoint?, peer.allowed_ips.clone());
            Some(PeerConfig { key: *key, endpoint, allowed_ips, initiate_handshake: false })
        });
        Request::Add { id: id.to_owned(), config: self.interface.config.clone(), peers: peers.collect() }
    }

    /// The descriptors that accompany the request.
    pub(super) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let Interface { tun, udp, .. } = &self.interface;
        [tun.as_fd(), udp.as_fd()].into_iter().chain(self.optional.iter()).collect()
    }
}
