//! The kernel's WireGuard, through wireguard-control.
//!
//! The library has pitfalls that this module works around:
//! - It creates a missing interface, so every call first checks that ours exists, in the same namespace.
//! - It takes an interrupted dump for a complete one, so `device` reads interfaces instead.
//! - Its errors contain keys, so their messages are dropped.
//! - It cannot update a peer without creating it, so whoever reads a peer and writes it again holds a lock.
//! - Its userspace backend can start `wireguard-go`, so it is never used.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::BorrowedFd;
use std::time::SystemTime;

use netlink_packet_route::link::InfoKind;
use parking_lot::Mutex;
use rtnetlink::LinkWireguard;
use wireguard_control::{Backend, DeviceUpdate, InterfaceName, PeerConfigBuilder};

use super::device::{KernelPeer, read};
use super::{PeerTraffic, WireguardStatus, interface_group, refused, threads};
use crate::error::Error;
use crate::linux::netlink::link::Link;
use crate::linux::netlink::socket::Rtnl;
use crate::linux::netns;
use crate::model::observed::ObservedPeer;
use crate::model::state::{AllowedIps, InterfaceConfig, InterfaceRef, Peer, PrivateKey, PublicKey};

/// Keepalive interval in seconds, used only to trigger a handshake. The kernel initiates one when a keepalive is set,
/// and the keepalive is disabled again immediately afterwards.
const HANDSHAKE_KEEPALIVE_S: u16 = 25;

/// A temporary peer without addresses. The kernel refuses to turn off the threads of an interface that has no peers.
const PLACEHOLDER: PublicKey = PublicKey(*b"warren's placeholder, not a peer");

/// Held while peers are written, so that a restarted handshake cannot bring back a peer that was just removed.
static PEERS: Mutex<()> = Mutex::new(());

/// Checks whether the kernel supports WireGuard by creating an interface in a temporary namespace.
pub(crate) fn kernel_has_wireguard() -> bool {
    let created = netns::enter_new(|| Rtnl::open()?.create_link(LinkWireguard::new("wg0")));
    matches!(created, Ok(Ok(())))
}

/// Whether the link is an interface of the kernel's WireGuard.
pub(super) fn is_wireguard(link: &Link) -> bool {
    link.kind == Some(InfoKind::Wireguard)
}

/// Creates the interface unless `present`, and sets its key and port.
pub(super) fn create(
    member: &str,
    interface: &InterfaceRef,
    container: BorrowedFd<'_>,
    binding: BorrowedFd<'_>,
    port: u16,
    config: &InterfaceConfig,
    present: bool,
) -> Result<(), Error> {
    if !present {
        let wireguard =
            LinkWireguard::new(&interface.ifname).mtu(config.mtu).link_group(interface_group(member));
        let created =
            netns::enter(binding, || Rtnl::open()?.create_link_in(container, &interface.ifname, wireguard));
        created.and_then(|created| created).map_err(|error| match error.raw_os_error() {
            Some(libc::EOPNOTSUPP) => Error::NoWireguard,
            Some(libc::EEXIST) => Error::NameTaken { ifname: interface.ifname.clone() },
            _ => refused("create", interface, error),
        })?;
    }
    // The interface works even if this fails. Its next observation finds the threads, and a second failure is reported.
    if let Err(error) = stop_peer_threads(member, interface) {
        tracing::debug!(member, "{error}");
    }
    let key = wireguard_control::Key(config.private_key.0);
    let update = DeviceUpdate::new().set_private_key(key).set_listen_port(port);
    apply(member, interface, update)
}

/// Stops the threads of the interface's peers, and keeps the kernel from starting any for later peers.
pub(super) fn stop_peer_threads(member: &str, interface: &InterfaceRef) -> Result<(), Error> {
    let ifname = &interface.ifname;
    if !interface.netns.enter(|| threads::are_on(ifname))? {
        return Ok(());
    }
    update(member, interface, vec![builder(&PLACEHOLDER)])?;
    let stopped = interface.netns.enter(|| threads::turn_off(ifname));
    update(member, interface, vec![builder(&PLACEHOLDER).remove()])?;
    stopped?.map_err(|source| Error::PeerThreads { ifname: ifname.clone(), source })
}

/// Replaces the private key. The kernel still decrypts with existing sessions, and starts a handshake for the
/// next packet to each peer.
pub(super) fn set_key(member: &str, interface: &InterfaceRef, key: &PrivateKey) -> Result<(), Error> {
    apply(member, interface, DeviceUpdate::new().set_private_key(wireguard_control::Key(key.0)))
}

/// Adds or changes peers.
pub(super) fn set_peers(
    member: &str,
    interface: &InterfaceRef,
    peers: &BTreeMap<PublicKey, Peer>,
) -> Result<(), Error> {
    update(member, interface, peers.iter().flat_map(|(key, peer)| peer_configs(key, peer)).collect())
}

/// Gives peers new keys. A single request moves the addresses from the former keys to the new ones, so no address is
/// ever without a peer. Also initiates handshakes, because the peers' own initiations were dropped while their new keys
/// were unknown, and they retry only after 5 s.
pub(super) fn replace_peers(
    member: &str,
    interface: &InterfaceRef,
    peers: &BTreeMap<PublicKey, (PublicKey, Peer)>,
) -> Result<(), Error> {
    let new = peers
        .values()
        .flat_map(|(key, peer)| peer_configs(key, &Peer { initiate_handshake: true, ..peer.clone() }));
    let former = peers.keys().map(|key| builder(key).remove());
    update(member, interface, new.chain(former).collect())
}

/// Removes peers.
pub(super) fn remove_peers(
    member: &str,
    interface: &InterfaceRef,
    peers: &BTreeSet<PublicKey>,
) -> Result<(), Error> {
    update(member, interface, peers.iter().map(|key| builder(key).remove()).collect())
}

/// Initiates new handshakes with the peers that `choose` picks. They are removed and added again, because nothing else
/// lifts the limit of one initiation in 5 s.
pub(super) fn restart_handshakes(
    member: &str,
    interface: &InterfaceRef,
    choose: impl FnOnce(&BTreeMap<PublicKey, KernelPeer>) -> BTreeSet<PublicKey>,
) -> Result<(), Error> {
    let _alone = PEERS.lock();
    let (seen, mut configs) = (read_peers(member, interface), Vec::new());
    for key in choose(&seen) {
        if let Some(KernelPeer { endpoint: Some(endpoint), allowed_ips, .. }) = seen.get(&key) {
            tracing::info!(member, peer = %endpoint.ip(), "restarting a handshake that crossed the peer's own");
            configs.push(builder(&key).remove());
            configs.extend(initiating(&key, addressed(&key, *endpoint, allowed_ips)));
        }
    }
    if configs.is_empty() {
        Ok(())
    } else {
        apply(member, interface, DeviceUpdate::new().add_peers(&configs))
    }
}

/// Empty if the interface is gone.
fn read_peers(member: &str, interface: &InterfaceRef) -> BTreeMap<PublicKey, KernelPeer> {
    let read = interface
        .netns
        .enter(|| require_owned(member, &interface.ifname).and_then(|()| read(&interface.ifname)));
    read.ok().and_then(Result::ok).unwrap_or_default().peers
}

/// Reads the interface. Runs in the container's namespace.
pub(super) fn observe(seen: &Link) -> io::Result<Option<WireguardStatus>> {
    if !is_wireguard(seen) {
        return Ok(None);
    }
    let device = read(&seen.name)?;
    let observed =
        |(key, KernelPeer { endpoint, allowed_ips, .. })| (key, ObservedPeer { endpoint, allowed_ips });
    let peers = device.peers.into_iter().map(observed).collect();
    let has_peer_threads = threads::are_on(&seen.name);
    Ok(Some(WireguardStatus { public_key: device.public_key, port: device.port, has_peer_threads, peers }))
}

/// The interface's private key. Runs in the container's namespace.
pub(super) fn private_key(seen: &Link) -> io::Result<Option<PrivateKey>> {
    if !is_wireguard(seen) {
        return Ok(None);
    }
    Ok(read(&seen.name)?.private_key)
}

/// The member's traffic with each of its peers.
pub(super) fn traffic(member: &str, interface: &InterfaceRef) -> Vec<PeerTraffic> {
    let exchanged = |(peer, KernelPeer { handshake, received, sent, .. })| {
        let handshake = handshake.map(|time| SystemTime::now().duration_since(time).unwrap_or_default());
        PeerTraffic { peer, handshake, received, sent }
    };
    read_peers(member, interface).into_iter().map(exchanged).collect()
}

fn update(member: &str, interface: &InterfaceRef, peers: Vec<PeerConfigBuilder>) -> Result<(), Error> {
    let _alone = PEERS.lock();
    apply(member, interface, DeviceUpdate::new().add_peers(&peers))
}

fn apply(member: &str, interface: &InterfaceRef, update: DeviceUpdate) -> Result<(), Error> {
    let done = interface.netns.enter(move || {
        require_owned(member, &interface.ifname)?;
        update.apply(&interface.ifname.parse::<InterfaceName>()?, Backend::Kernel).map_err(without_keys)
    })?;
    done.map_err(|error| refused("configure", interface, error))
}

/// Fails unless the member's interface exists. Without this check, `DeviceUpdate::apply` would create a missing one.
fn require_owned(member: &str, ifname: &str) -> io::Result<()> {
    let link = Rtnl::open()?.link(ifname)?;
    let is_owned = |link: &Link| link.group == interface_group(member) && is_wireguard(link);
    if link.as_ref().is_some_and(is_owned) { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::ENODEV)) }
}

/// Strips an error's message. If the error has no errno, its message contains the whole netlink message, including the
/// private key.
fn without_keys(error: io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(errno) => io::Error::from_raw_os_error(errno),
        None => io::Error::new(
            error.kind(),
            "invalid reply from the kernel (details omitted because they may contain keys)",
        ),
    }
}

fn builder(key: &PublicKey) -> PeerConfigBuilder {
    PeerConfigBuilder::new(&wireguard_control::Key(key.0))
}

/// The entries that configure a peer. The kernel applies them in order.
fn peer_configs(key: &PublicKey, peer: &Peer) -> Vec<PeerConfigBuilder> {
    let config = addressed(key, peer.endpoint, &peer.allowed_ips);
    if peer.initiate_handshake { initiating(key, config) } else { vec![config.unset_persistent_keepalive()] }
}

fn addressed(key: &PublicKey, endpoint: SocketAddrV4, allowed_ips: &AllowedIps) -> PeerConfigBuilder {
    let config = builder(key).set_endpoint(SocketAddr::V4(endpoint)).replace_allowed_ips();
    allowed_ips.iter().fold(config, |config, address| {
        config.add_allowed_ip(*address, if address.is_ipv4() { 32 } else { 128 })
    })
}

fn initiating(key: &PublicKey, config: PeerConfigBuilder) -> Vec<PeerConfigBuilder> {
    vec![
        config.set_persistent_keepalive_interval(HANDSHAKE_KEEPALIVE_S),
        builder(key).unset_persistent_keepalive(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_do_not_contain_keys() {
        let key = "PrivateKey([7, 7, 7])";
        let spoken = without_keys(io::Error::new(io::ErrorKind::InvalidData, format!("unexpected {key}")));
        assert!(!format!("{spoken} {spoken:?}").contains("PrivateKey"), "{spoken:?}");
        assert_eq!(spoken.kind(), io::ErrorKind::InvalidData);
        let errno = without_keys(io::Error::from_raw_os_error(libc::ENODEV));
        assert_eq!(errno.raw_os_error(), Some(libc::ENODEV), "callers need the errno");
    }
}
