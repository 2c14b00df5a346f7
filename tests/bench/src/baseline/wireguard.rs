//! The baseline's calls for kernel WireGuard. Like the agent, it makes them through wireguard-control.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use wireguard_control::{Backend, DeviceUpdate, KeyPair, PeerConfigBuilder};

const PORT: u16 = 51820;

/// The `wg0` interfaces of all members.
#[derive(Default)]
pub struct KernelInterfaces {
    containers: Vec<File>,
    peers: Vec<PeerConfigBuilder>,
}

impl KernelInterfaces {
    /// Configures a new member's interface, and adds it as a peer to the interfaces of all earlier members. Call it on a
    /// temporary thread in `container`.
    pub fn add(&mut self, container: File, address: Ipv4Addr, address6: Ipv6Addr) -> io::Result<()> {
        let (name, keys) = ("wg0".parse()?, KeyPair::generate());
        let own = DeviceUpdate::new().set_private_key(keys.private).set_listen_port(PORT);
        own.add_peers(&self.peers).apply(&name, Backend::Kernel)?;
        let peer = PeerConfigBuilder::new(&keys.public)
            .set_endpoint((address, PORT).into())
            .add_allowed_ip(address.into(), 32)
            .add_allowed_ip(address6.into(), 128);
        for earlier in &self.containers {
            move_into_link_name_space(earlier.as_fd(), Some(LinkNameSpaceType::Network))?;
            DeviceUpdate::new().add_peer(peer.clone()).apply(&name, Backend::Kernel)?;
        }
        self.containers.push(container);
        self.peers.push(peer);
        Ok(())
    }
}

/// The message that creates a WireGuard interface.
pub fn new_link(attributes: Vec<LinkAttribute>) -> RouteNetlinkMessage {
    let mut message = LinkMessage::default();
    message.attributes = attributes;
    message.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Wireguard)]));
    RouteNetlinkMessage::NewLink(message)
}
