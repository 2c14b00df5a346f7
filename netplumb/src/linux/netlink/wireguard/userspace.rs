//! Userspace WireGuard, which runs in the engine. The agent opens the file descriptors and passes them to the engine.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;

use netlink_packet_route::link::LinkAttribute;

use super::{PeerRemoval, PeerTraffic, PeerUpdate, WireguardStatus, interface_group, refused};
use crate::engine::{
    EngineClient, Framing, Interface, PeerConfig, SEGMENTS_MAX, netns_of, open_tun, open_udp,
};
use crate::error::Error;
use crate::linux::netlink::socket::Rtnl;
use crate::linux::netns;
use crate::model::observed::ObservedPeer;
use crate::model::state::{InterfaceConfig, InterfaceRef, Peer, PrivateKey, PublicKey};
use crate::netns_owner;

/// Maximum peers per request to the engine. Equals the maximum number of peers in one op.
const PEERS_AT_ONCE: usize = 256;
/// The largest packet that the kernel passes to the engine. After encryption, it still fits into one UDP batch.
const GSO_BYTES_MAX: u32 = 60_000;

/// Opens the UDP socket in the binding namespace and the TUN device in the container, and passes both to the engine.
///
/// A TUN device keeps alive the namespace that it was created in. If the engine cannot detect when the owner of the
/// container's namespace is gone, the device is created in the binding namespace and moved, which holds RTNL for about
/// 16 ms.
pub(super) fn create(
    engine: &EngineClient,
    member: &str,
    interface: &InterfaceRef,
    container: BorrowedFd<'_>,
    binding: BorrowedFd<'_>,
    port: u16,
    config: &InterfaceConfig,
) -> Result<(), Error> {
    // Docker picks up its interfaces from the host's namespace, but we must not create the device there. With a TUN
    // descriptor opened in that namespace, the engine could attach to the host's other TUN devices.
    let is_host = netns::cookie().is_ok_and(|host| host == interface.netns.cookie);
    let owner = if is_host { None } else { netns_owner::open(&interface.netns.path) };
    let (origin, name) = if owner.is_some() {
        (container, interface.ifname.clone())
    } else {
        (binding, format!("wr{:08x}", interface_group(member)))
    };
    let attributes = vec![
        LinkAttribute::NetNsFd(container.as_raw_fd()),
        LinkAttribute::IfName(interface.ifname.clone()),
        LinkAttribute::Mtu(config.mtu),
        LinkAttribute::Group(interface_group(member)),
        LinkAttribute::GsoMaxSegs(SEGMENTS_MAX as u32),
        LinkAttribute::GsoMaxSize(GSO_BYTES_MAX),
    ];
    let udp =
        netns::enter(binding, || open_free_port(port)).flatten().map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => Error::PortInUse { port },
            _ => refused("open the UDP socket of", interface, error),
        })?;
    let configure = || -> io::Result<()> {
        let mut rtnl = Rtnl::open()?;
        let index = rtnl.index(&name)?;
        rtnl.set_link(index, attributes, false)
    };
    let open = || {
        let tun = open_tun(&name, Framing::VnetHeader).map_err(|error| match error.raw_os_error() {
            Some(libc::EBUSY) => Error::NameTaken { ifname: name.clone() },
            _ => Error::NoTun(error),
        })?;
        configure().map(|()| tun).map_err(|error| match error.raw_os_error() {
            Some(libc::EEXIST) => Error::NameTaken { ifname: interface.ifname.clone() },
            _ => refused("configure", interface, error),
        })
    };
    let tun = netns::enter(origin, open).map_err(|error| refused("create", interface, error))??;
    Ok(engine.add(
        member,
        Interface { tun: Arc::new(tun), udp: Arc::new(udp), config: config.clone() },
        owner,
    )?)
}

/// Adds or changes peers. Batches the updates for several members, up to a limit that keeps the engine responsive.
pub(super) fn set_peers(engine: &EngineClient, updates: &[PeerUpdate<'_>]) -> Vec<Result<(), Error>> {
    let mut results = Vec::with_capacity(updates.len());
    while let Some(first) = updates.get(results.len()) {
        let mut peers = first.peers.len();
        let fits = |of: &&PeerUpdate<'_>| {
            peers += of.peers.len();
            peers <= PEERS_AT_ONCE
        };
        let others = updates[results.len() + 1..].iter().take_while(fits);
        let batch = [first].into_iter().chain(others).map(|of| (of.member.to_owned(), configs(of.peers)));
        results.extend(engine.set_peers_batch(batch.collect()).into_iter().map(|set| Ok(set?)));
    }
    results
}

/// Returns whether all were removed. Otherwise each member needs a request of its own, and gets its own result.
pub(super) fn remove_peers_together(engine: &EngineClient, removals: &[PeerRemoval<'_>]) -> bool {
    let peers: usize = removals.iter().map(|removal| removal.peers.len()).sum();
    if peers > PEERS_AT_ONCE {
        return false;
    }

    let interfaces = Vec::from_iter(removals.iter().map(|removal| (removal.member, removal.peers)));
    engine.remove_peers_batch(&interfaces).is_ok()
}

/// Gives peers new keys.
pub(super) fn replace_peers(
    engine: &EngineClient,
    member: &str,
    peers: &BTreeMap<PublicKey, (PublicKey, Peer)>,
) -> Result<(), Error> {
    let peers = peers.iter().map(|(former, (key, peer))| (*former, config(key, peer)));
    Ok(engine.replace_peers(member, peers.collect())?)
}

/// Peers in the engine's format.
fn configs(peers: &BTreeMap<PublicKey, Peer>) -> Vec<PeerConfig> {
    peers.iter().map(|(key, peer)| config(key, peer)).collect()
}

fn config(key: &PublicKey, peer: &Peer) -> PeerConfig {
    PeerConfig {
        key: *key,
        endpoint: peer.endpoint,
        allowed_ips: peer.allowed_ips.clone(),
        initiate_handshake: peer.initiate_handshake,
    }
}

/// Reads the member's interface from the engine.
pub(super) fn observe(engine: &EngineClient, member: &str) -> io::Result<Option<WireguardStatus>> {
    let Some(state) = engine.observe(member).map_err(io::Error::other)? else { return Ok(None) };
    let address = engine.interface(member).map(|is| rustix::net::getsockname(&*is.udp)).transpose()?;
    let address = address.and_then(|address| SocketAddrV4::try_from(address).ok());
    let peers = state.peers.into_iter().map(|(key, peer)| {
        (key, ObservedPeer { endpoint: Some(peer.endpoint), allowed_ips: peer.allowed_ips })
    });
    Ok(Some(WireguardStatus {
        public_key: Some(state.public_key),
        port: address.map_or(0, |address| address.port()),
        has_peer_threads: false,
        peers: peers.collect(),
    }))
}

/// The interface's private key, if its device is in the calling thread's namespace.
pub(super) fn private_key(engine: &EngineClient, member: &str) -> io::Result<Option<PrivateKey>> {
    let Some(interface) = engine.interface(member) else { return Ok(None) };
    let inode = |netns| io::Result::Ok(rustix::fs::fstat(netns)?.st_ino);
    // The device was removed together with its namespace.
    let Ok(netns) = netns_of(&interface.tun) else { return Ok(None) };
    Ok((inode(netns)? == inode(netns::current()?)?).then_some(interface.config.private_key))
}

/// The member's traffic with each of its peers.
pub(super) fn traffic(engine: &EngineClient, member: &str) -> Vec<PeerTraffic> {
    let state = engine.observe(member).ok().flatten();
    let peers = state.into_iter().flat_map(|state| state.peers);
    let exchanged = peers.map(|(peer, is)| PeerTraffic {
        peer,
        handshake: is.last_handshake,
        received: is.received,
        sent: is.sent,
    });
    exchanged.collect()
}

/// Opens the UDP socket. That of a deleted interface may stay open for a moment, in the engine or in a process that has
/// just been forked.
#[expect(
    clippy::disallowed_methods,
    reason = "this runs on a blocking thread, and the kernel sends no notification"
)]
fn open_free_port(port: u16) -> io::Result<std::os::fd::OwnedFd> {
    for _ in 0..25 {
        match open_udp(port) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                std::thread::sleep(std::time::Duration::from_millis(20))
            }
            opened => return opened,
        }
    }
    open_udp(port)
}
