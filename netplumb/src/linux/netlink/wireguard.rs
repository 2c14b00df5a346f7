//! A member's WireGuard interface. The interface is in the container's namespace, and its UDP socket is in the binding
//! namespace.
//!
//! Interfaces carry the member's mark ([`interface_group`]) from their creation, so that another program's
//! interface of the same name is never touched.

mod crossing;
mod device;
mod kernel;
mod threads;
mod userspace;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use blake2::{Blake2s256, Digest};

use self::crossing::OpenHandshakes;
pub(crate) use self::kernel::kernel_has_wireguard;
use super::link::{Link, check_ifname};
use super::socket::Rtnl;
use crate::engine::EngineClient;
use crate::error::Error;
use crate::linux::netns;
use crate::model::observed::{ObservedInterface, ObservedPeer};
use crate::model::state::{InterfaceConfig, InterfaceRef, Peer, PrivateKey, PublicKey};

/// The WireGuard implementation of this host.
pub(crate) enum Wireguard {
    /// The kernel's WireGuard.
    Kernel,
    /// The userspace engine.
    Userspace(Arc<EngineClient>),
}

/// An owned interface as reported by its implementation.
struct WireguardStatus {
    public_key: Option<PublicKey>,
    port: u16,
    has_peer_threads: bool,
    peers: BTreeMap<PublicKey, ObservedPeer>,
}

/// Peers to add to a member's interface, or to change.
#[derive(Clone, Copy)]
pub(crate) struct PeerUpdate<'a> {
    pub(crate) member: &'a str,
    pub(crate) interface: &'a InterfaceRef,
    pub(crate) peers: &'a BTreeMap<PublicKey, Peer>,
}

/// Peers to remove from a member's interface.
pub(crate) struct PeerRemoval<'a> {
    pub(crate) member: &'a str,
    pub(crate) interface: &'a InterfaceRef,
    pub(crate) peers: &'a BTreeSet<PublicKey>,
}

/// Traffic with one peer.
pub(crate) struct PeerTraffic {
    pub(crate) peer: PublicKey,
    pub(crate) handshake: Option<Duration>,
    pub(crate) received: u64,
    pub(crate) sent: u64,
}

/// The member's mark on its interface: IFLA_GROUP. Never zero, which is the default.
pub fn interface_group(member: &str) -> u32 {
    let hash = Blake2s256::digest(member);
    u32::from_le_bytes([hash[8], hash[9], hash[10], hash[11]]) | 1
}

/// Removes a member's kernel interface that its runtime has moved back to the calling thread's namespace. Blocks.
///
/// # Errors
/// Netlink fails.
pub fn remove_returned_interface(member: &str, ifname: &str) -> io::Result<()> {
    let mut rtnl = Rtnl::open()?;
    match rtnl.link(ifname)? {
        Some(link) if link.group == interface_group(member) && kernel::is_wireguard(&link) => {
            rtnl.delete_link(ifname)
        }
        _ => Ok(()),
    }
}

impl Wireguard {
    /// Creates the interface with its key and port, and leaves it down. Does nothing if it exists.
    pub(crate) fn create(
        &self,
        member: &str,
        interface: &InterfaceRef,
        binding: BorrowedFd<'_>,
        port: u16,
        config: &InterfaceConfig,
    ) -> Result<(), Error> {
        let look = || io::Result::Ok((netns::current()?, Rtnl::open()?.link(&interface.ifname)?));
        let (container, present) = interface.netns.enter(look)?.map_err(|e| refused("find", interface, e))?;
        let is_owned = present.as_ref().is_some_and(|seen| seen.group == interface_group(member));
        if present.is_some() && !is_owned {
            return Err(Error::NameTaken { ifname: interface.ifname.clone() });
        }
        match self {
            Wireguard::Kernel => {
                let exists = present.is_some_and(|seen| kernel::is_wireguard(&seen));
                if is_owned && !exists {
                    // The link is the engine's TUN device, left over from before the backend changed. Remove it
                    // explicitly, because closing its descriptors does not remove it immediately.
                    self.remove(member, interface)?;
                }
                kernel::create(member, interface, container.as_fd(), binding, port, config, exists)
            }
            Wireguard::Userspace(engine) => {
                // Keep only the key, so that the descriptors can be closed.
                let served_key = engine.interface(member).map(|is| is.config.private_key);
                if is_owned && served_key.as_ref() == Some(&config.private_key) {
                    return Ok(());
                }
                if is_owned || served_key.is_some() {
                    self.remove(member, interface)?;
                }
                userspace::create(engine, member, interface, container.as_fd(), binding, port, config)
            }
        }
    }

    /// Removes the interface.
    pub(crate) fn remove(&self, member: &str, interface: &InterfaceRef) -> Result<(), Error> {
        self.close(member);
        let delete = || {
            let mut rtnl = Rtnl::open()?;
            match rtnl.link(&interface.ifname)? {
                Some(link) if link.group == interface_group(member) => rtnl.delete_link(&interface.ifname),
                _ => Ok(()),
            }
        };
        match interface.netns.enter(delete) {
            Ok(deleted) => deleted.map_err(|error| refused("remove", interface, error)),
            Err(Error::NetnsGone(_) | Error::NetnsRecycled(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Closes the descriptors of the member's interface, which keep its namespaces alive.
    pub(crate) fn close(&self, member: &str) {
        if let Wireguard::Userspace(engine) = self {
            engine.remove(member);
        }
    }

    /// Closes the descriptors of all members that are not in `members`.
    pub(crate) fn retain(&self, members: &BTreeSet<&str>) {
        if let Wireguard::Userspace(engine) = self {
            engine.retain(members);
        }
    }

    /// Replaces the private key. Connections survive: the engine keeps its sessions, and the kernel queues packets
    /// until a new handshake completes.
    pub(crate) fn set_key(
        &self,
        member: &str,
        interface: &InterfaceRef,
        key: &PrivateKey,
    ) -> Result<(), Error> {
        match self {
            Wireguard::Kernel => kernel::set_key(member, interface, key),
            Wireguard::Userspace(engine) => Ok(engine.set_key(member, key.clone())?),
        }
    }

    /// Stops the kernel's thread for each peer. The engine has no such threads.
    pub(crate) fn stop_peer_threads(&self, member: &str, interface: &InterfaceRef) -> Result<(), Error> {
        match self {
            Wireguard::Kernel => kernel::stop_peer_threads(member, interface),
            Wireguard::Userspace(_) => Ok(()),
        }
    }

    /// Updates the MTU in the engine. Kernel WireGuard uses the link's MTU and needs no update.
    pub(crate) fn set_mtu(&self, member: &str, mtu: u32) -> Result<(), Error> {
        match self {
            Wireguard::Kernel => Ok(()),
            Wireguard::Userspace(engine) => Ok(engine.set_mtu(member, mtu)?),
        }
    }

    /// Updates the source of the engine's ICMP errors. Kernel WireGuard takes the source from the routing table.
    pub(crate) fn set_address(
        &self,
        member: &str,
        address: Ipv4Addr,
        address6: Option<Ipv6Addr>,
    ) -> Result<(), Error> {
        match self {
            Wireguard::Kernel => Ok(()),
            Wireguard::Userspace(engine) => Ok(engine.set_address(member, address, address6)?),
        }
    }

    /// Adds or changes peers of several members.
    pub(crate) fn set_peers(&self, updates: &[PeerUpdate<'_>]) -> Vec<Result<(), Error>> {
        match self {
            Wireguard::Kernel => {
                let set = |of: &PeerUpdate<'_>| {
                    check_ifname(&of.interface.ifname)?;
                    kernel::set_peers(of.member, of.interface, of.peers)
                };
                let results = updates.iter().map(set).collect();
                crossing::follow(updates.iter().filter_map(|of| {
                    let initiated = of.peers.iter().filter(|(_, peer)| peer.initiate_handshake);
                    OpenHandshakes::new(of.member, of.interface, initiated.map(|(key, _)| *key))
                }));
                results
            }
            Wireguard::Userspace(engine) => userspace::set_peers(engine, updates),
        }
    }

    /// Gives peers new keys. Maps each former key to the new key and the peer's settings.
    pub(crate) fn replace_peers(
        &self,
        member: &str,
        interface: &InterfaceRef,
        peers: &BTreeMap<PublicKey, (PublicKey, Peer)>,
    ) -> Result<(), Error> {
        match self {
            Wireguard::Kernel => kernel::replace_peers(member, interface, peers).map(|()| {
                crossing::follow(OpenHandshakes::new(member, interface, peers.values().map(|(key, _)| *key)))
            }),
            Wireguard::Userspace(engine) => userspace::replace_peers(engine, member, peers),
        }
    }

    /// Removes peers.
    pub(crate) fn remove_peers(
        &self,
        member: &str,
        interface: &InterfaceRef,
        peers: &BTreeSet<PublicKey>,
    ) -> Result<(), Error> {
        match self {
            Wireguard::Kernel => kernel::remove_peers(member, interface, peers),
            Wireguard::Userspace(engine) => Ok(engine.remove_peers(member, peers.iter().copied().collect())?),
        }
    }

    /// Removes peers of several members.
    pub(crate) fn remove_peers_of_all(&self, removals: &[PeerRemoval<'_>]) -> Vec<Result<(), Error>> {
        if let Wireguard::Userspace(engine) = self
            && userspace::remove_peers_together(engine, removals)
        {
            return removals.iter().map(|_| Ok(())).collect();
        }

        let mut results = Vec::new();
        for PeerRemoval { member, interface, peers } in removals {
            results.push(
                check_ifname(&interface.ifname).and_then(|()| self.remove_peers(member, interface, peers)),
            );
        }
        results
    }

    /// Reads the member's interface, whose link is `seen`, without its addresses. None if it is not ours.
    /// Runs in the container's namespace.
    pub(crate) fn observe(&self, member: &str, seen: &Link) -> io::Result<Option<ObservedInterface>> {
        if seen.group != interface_group(member) {
            return Ok(None);
        }
        let status = match self {
            Wireguard::Kernel => kernel::observe(seen)?,
            Wireguard::Userspace(engine) => userspace::observe(engine, member)?,
        };
        Ok(status.map(|WireguardStatus { public_key, port, has_peer_threads, peers }| ObservedInterface {
            mtu: seen.mtu,
            up: seen.up,
            public_key,
            port,
            has_peer_threads,
            addresses: BTreeSet::new(),
            peers: peers.into_iter().collect(),
        }))
    }

    /// The private key of the member's interface, whose link is `seen`. Runs in the container's namespace.
    pub(crate) fn private_key(&self, member: &str, seen: &Link) -> io::Result<Option<PrivateKey>> {
        match self {
            Wireguard::Kernel => kernel::private_key(seen),
            Wireguard::Userspace(engine) => userspace::private_key(engine, member),
        }
    }

    /// The member's traffic with each of its peers.
    pub(crate) fn traffic(&self, member: &str, interface: &InterfaceRef) -> Vec<PeerTraffic> {
        match self {
            Wireguard::Userspace(engine) => userspace::traffic(engine, member),
            Wireguard::Kernel => kernel::traffic(member, interface),
        }
    }
}

fn refused(what: &str, interface: &InterfaceRef, error: io::Error) -> Error {
    Error::kernel(format!("{what} {} in {}", interface.ifname, interface.netns.path.display()), error)
}
