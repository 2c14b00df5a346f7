//! The namespaces of guests. Each is attached to networks like a container, and routes between them and a TUN device.
//! Both outlive the agent, and with them the state of open connections.

use std::ffi::c_short;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use ipnet::Ipv4Net;
use netlink_packet_route::link::LinkAttribute;

use super::link::LOOPBACK;
use super::socket::Rtnl;
use crate::engine::SEGMENTS_MAX;
use crate::engine::tun::{netns_of, open_device, persist};
use crate::error::Error;
use crate::linux::netns::{self, Namespaces, write_sysctl};
use crate::linux::nft;
use crate::model::state::{GUEST_MTU, NetnsRef};

/// No member's interface can have this name: those end in a number.
const TUN: &str = "guest";

/// The mounted namespaces of all guests, by name.
#[derive(Debug)]
pub struct GuestNamespaces(Namespaces);

/// One guest's namespace, with its open TUN device.
#[derive(Debug, Clone)]
pub struct GuestNamespace {
    /// The namespace.
    pub netns: NetnsRef,
    /// The device. It can be open only once.
    pub tun: Arc<OwnedFd>,
}

impl GuestNamespaces {
    /// Uses `<directory>/netns/`.
    pub fn new(directory: &Path) -> GuestNamespaces {
        GuestNamespaces(Namespaces::new(directory))
    }

    /// The names of those that exist.
    pub fn names(&self) -> Result<Vec<String>, Error> {
        self.0.names()
    }

    /// Creates a namespace, or completes one that exists. `gateway` is its address towards the device, in a /30. Port 53 of
    /// that address leads to `name_server`.
    pub fn open(
        &self,
        name: &str,
        gateway: Ipv4Addr,
        name_server: Option<SocketAddrV4>,
    ) -> Result<GuestNamespace, Error> {
        let (_, cookie) = self.0.create(name, netns::cookie)?;
        let netns = NetnsRef { path: self.0.directory.join(name), cookie };

        let tun = netns.enter(|| {
            // Forwarding without these rules would connect the guest's networks.
            nft::guest::install(TUN, gateway, name_server)?;
            open_router(gateway, name_server.is_some())
                .map_err(|error| Error::kernel("set up a guest's TUN device (/dev/net/tun)", error))
        })??;
        Ok(GuestNamespace { netns, tun: Arc::new(tun) })
    }

    /// Unmounts a namespace, if it exists.
    pub fn remove(&self, name: &str) -> Result<(), Error> {
        self.0.remove(name)
    }
}

impl GuestNamespace {
    /// Whether the namespace is still mounted, and still has its TUN device.
    pub fn is_intact(&self) -> bool {
        let Ok(mounted) = rustix::fs::stat(&self.netns.path) else { return false };
        let Ok(actual) = netns_of(&self.tun) else { return false };
        rustix::fs::fstat(actual).is_ok_and(|actual| actual.st_ino == mounted.st_ino)
    }
}

/// Makes the calling thread's namespace a router. Returns its TUN device.
fn open_router(gateway: Ipv4Addr, has_name_server: bool) -> io::Result<OwnedFd> {
    write_sysctl("ipv6/conf/all/disable_ipv6", "1")?;
    let tun = open_device(TUN, (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as c_short)?;
    persist(&tun)?;

    let mut rtnl = Rtnl::open()?;
    let index = rtnl.index(TUN)?;
    rtnl.set_link(rtnl.index(LOOPBACK)?, Vec::new(), true)?;
    rtnl.set_link(
        index,
        vec![LinkAttribute::Mtu(GUEST_MTU), LinkAttribute::GsoMaxSegs(SEGMENTS_MAX as u32)],
        true,
    )?;
    rtnl.add_address(index, Ipv4Net::new_assert(gateway, 30).into())?;

    write_sysctl("ipv4/ip_forward", "1")?;
    // A segment outside the window would escape the translation, and be answered with a reset.
    write_sysctl("netfilter/nf_conntrack_tcp_be_liberal", "1")?;
    // The name server has a loopback address. The namespace may have inherited the setting for all interfaces.
    write_sysctl("ipv4/conf/all/route_localnet", "0")?;
    write_sysctl(&format!("ipv4/conf/{TUN}/route_localnet"), if has_name_server { "1" } else { "0" })?;
    Ok(tun)
}
