//! Network interfaces ("links"): the bridge, the VXLAN device and veths.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVeth, InfoVxlan, LinkAttribute,
    LinkExtentMask, LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::{LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan};

use super::socket::Rtnl;
use crate::error::Error;
use crate::model::observed::{BridgePort, PortFlags};
use crate::model::state::{Mac, Vtep};

/// The bridge in `net-<pn>`.
pub(crate) const BRIDGE: &str = "br0";
/// The VXLAN device in `net-<pn>`.
pub(crate) const VXLAN: &str = "vxlan0";
/// The veth's end in `bind-<member>`.
pub(crate) const ETHERNET: &str = "eth0";
/// The loopback device.
pub(crate) const LOOPBACK: &str = "lo";

/// A link as reported by the kernel.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) up: bool,
    pub(crate) mtu: u32,
    /// IFLA_GROUP. It identifies warren's links, because it is the only marker that can be set when a link is created.
    pub(crate) group: u32,
    pub(crate) mac: Option<Mac>,
    pub(crate) alias: String,
    /// Index of the bridge.
    pub(crate) master: Option<u32>,
    pub(crate) kind: Option<InfoKind>,
    pub(crate) snooping: bool,
    pub(crate) flags: PortFlags,
    pub(crate) vxlan: Option<VxlanLink>,
}

/// VXLAN settings of a link.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VxlanLink {
    pub(crate) vni: u32,
    pub(crate) local: Option<IpAddr>,
    pub(crate) port: u16,
    pub(crate) learning: bool,
}

impl Link {
    /// The link as a port of the bridge with this index.
    pub(crate) fn port(&self, bridge: Option<u32>) -> BridgePort {
        let in_bridge = bridge.is_some() && self.master == bridge;
        BridgePort { mtu: self.mtu, up: self.up, in_bridge, flags: self.flags }
    }
}

impl From<LinkMessage> for Link {
    fn from(message: LinkMessage) -> Link {
        let mut seen = Link {
            index: message.header.index,
            name: String::new(),
            up: message.header.flags.contains(LinkFlags::Up),
            mtu: 0,
            group: 0,
            mac: None,
            alias: String::new(),
            master: None,
            kind: None,
            snooping: false,
            flags: PortFlags::DEFAULT,
            vxlan: None,
        };
        // `socket::without_unused_attributes` must keep each of these.
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => seen.name = name,
                LinkAttribute::Mtu(mtu) => seen.mtu = mtu,
                LinkAttribute::Group(group) => seen.group = group,
                LinkAttribute::Address(bytes) => seen.mac = bytes.try_into().ok().map(Mac),
                LinkAttribute::IfAlias(alias) => seen.alias = alias,
                LinkAttribute::Controller(index) => seen.master = Some(index),
                LinkAttribute::LinkInfo(infos) => infos.into_iter().for_each(|info| seen.read(info)),
                _ => {}
            }
        }
        seen
    }
}

impl Link {
    fn read(&mut self, info: LinkInfo) {
        match info {
            LinkInfo::Kind(kind) => self.kind = Some(kind),
            LinkInfo::Data(InfoData::Bridge(infos)) => {
                self.snooping = infos.contains(&InfoBridge::MulticastSnooping(true));
            }
            LinkInfo::Data(InfoData::Vxlan(infos)) => self.vxlan = Some(VxlanLink::from(infos)),
            LinkInfo::PortData(InfoPortData::BridgePort(infos)) => {
                for info in infos {
                    match info {
                        InfoBridgePort::Learning(on) => self.flags.learning = on,
                        InfoBridgePort::UnicastFlood(on) => self.flags.flood = on,
                        InfoBridgePort::MulticastFlood(on) => self.flags.mcast_flood = on,
                        InfoBridgePort::BroadcastFlood(on) => self.flags.bcast_flood = on,
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
}

impl From<Vec<InfoVxlan>> for VxlanLink {
    fn from(infos: Vec<InfoVxlan>) -> VxlanLink {
        let mut seen = VxlanLink { vni: 0, local: None, port: 0, learning: false };
        for info in infos {
            match info {
                InfoVxlan::Id(vni) => seen.vni = vni,
                InfoVxlan::Local(address) => seen.local = Some(address.into()),
                InfoVxlan::Local6(address) => seen.local = Some(address.into()),
                InfoVxlan::Port(port) => seen.port = port,
                InfoVxlan::Learning(on) => seen.learning = on,
                _ => {}
            }
        }
        seen
    }
}

/// Checks an interface name against the kernel's rules (dev_valid_name), because the name is later used in file paths.
pub(crate) fn check_ifname(name: &str) -> Result<(), Error> {
    let allowed = |c: char| !c.is_whitespace() && !c.is_control() && !matches!(c, '/' | ':');
    let good = (1..=15).contains(&name.len()) && name != "." && name != ".." && name.chars().all(allowed);
    if good { Ok(()) } else { Err(Error::BadName(name.to_owned())) }
}

impl Rtnl {
    /// The link with this name.
    pub(crate) fn link(&mut self, name: &str) -> io::Result<Option<Link>> {
        let skip_stats = LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]);
        let asked = LinkUnspec::new_with_name(name).append_extra_attribute(skip_stats);
        match self.get(RouteNetlinkMessage::GetLink(asked.build()))? {
            Some(RouteNetlinkMessage::NewLink(link)) => Ok(Some(link.into())),
            _ => Ok(None),
        }
    }

    /// The link with this index.
    pub(crate) fn link_at(&mut self, index: u32) -> io::Result<Option<Link>> {
        match self.get(RouteNetlinkMessage::GetLink(LinkUnspec::new_with_index(index).build()))? {
            Some(RouteNetlinkMessage::NewLink(link)) => Ok(Some(link.into())),
            _ => Ok(None),
        }
    }

    /// All links by name.
    pub(crate) fn links(&mut self) -> io::Result<BTreeMap<String, Link>> {
        let skip_stats = LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]);
        let asked = LinkMessageBuilder::<LinkUnspec>::new().append_extra_attribute(skip_stats);
        let entries = self.dump(RouteNetlinkMessage::GetLink(asked.build()))?;
        let links = entries.into_iter().filter_map(|entry| match entry {
            RouteNetlinkMessage::NewLink(link) => Some(Link::from(link)),
            _ => None,
        });
        Ok(links.map(|link| (link.name.clone(), link)).collect())
    }

    /// Sets `attributes` of a link, and brings it up if `up` is set.
    pub(crate) fn set_link(
        &mut self,
        index: u32,
        attributes: Vec<LinkAttribute>,
        up: bool,
    ) -> io::Result<()> {
        let link = LinkUnspec::new_with_index(index);
        let link = attributes.into_iter().fold(link, LinkMessageBuilder::append_extra_attribute);
        self.set(if up { link.up() } else { link })
    }

    /// Removes a link if it exists.
    pub(crate) fn delete_link(&mut self, name: &str) -> io::Result<()> {
        match self.link(name)? {
            None => Ok(()),
            Some(link) => {
                let gone = LinkUnspec::new_with_index(link.index).build();
                absent(self.request(RouteNetlinkMessage::DelLink(gone), 0))
            }
        }
    }

    fn set(&mut self, link: LinkMessageBuilder<LinkUnspec>) -> io::Result<()> {
        self.request(RouteNetlinkMessage::SetLink(link.build()), 0)
    }

    /// Creates a link. EEXIST if the name is taken.
    pub(crate) fn create_link<T>(&mut self, link: LinkMessageBuilder<T>) -> io::Result<()> {
        self.request(RouteNetlinkMessage::NewLink(link.build()), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Changes settings that are specific to the link's kind.
    fn change_link<T>(&mut self, link: LinkMessageBuilder<T>) -> io::Result<()> {
        self.request(RouteNetlinkMessage::NewLink(link.build()), 0)
    }

    /// Creates or changes `br0`: up, without multicast snooping.
    pub(crate) fn bridge(&mut self, mtu: u32) -> io::Result<()> {
        let configured = |bridge: LinkMessageBuilder<LinkBridge>| bridge.mcast_snooping(false).mtu(mtu).up();
        match self.link(BRIDGE)? {
            Some(link) => self.change_link(configured(of_kind(InfoKind::Bridge, link.index))),
            None => self.create_link(configured(LinkBridge::new(BRIDGE))),
        }
    }

    /// Adds a link to `br0`, sets its port flags, then brings it up. No frame passes before the flags are
    /// set.
    pub(crate) fn port(&mut self, name: &str, flags: PortFlags) -> io::Result<()> {
        let bridge = self.index(BRIDGE)?;
        let Some(link) = self.link(name)? else { return Err(io::Error::from_raw_os_error(libc::ENODEV)) };
        let port = || LinkUnspec::new_with_index(link.index);
        if link.up && link.master != Some(bridge) {
            self.set(port().down())?;
        }
        self.set(port().controller(bridge))?;
        let flagged = LinkBridgePort::new(link.index)
            .learning(flags.learning)
            .flood(flags.flood)
            .mcast_flood(flags.mcast_flood)
            .bcast_flood(flags.bcast_flood);
        self.change_link(flagged)?;
        self.set(port().up())
    }

    /// Changes the local address and the MTU of `vxlan0`. VNI and port cannot change in place.
    pub(crate) fn change_vxlan(&mut self, index: u32, local: IpAddr, mtu: u32) -> io::Result<()> {
        self.change_link(at(of_kind(InfoKind::Vxlan, index), local).learning(false))?;
        // Set the MTU separately, because the kernel does not accept both changes in one message (vxlan_nl2conf).
        self.set(LinkUnspec::new_with_index(index).mtu(mtu))
    }

    /// Creates `vxlan0` in `target`. Its UDP socket stays in this socket's namespace. The device is not bound to a
    /// lower interface, because removing that interface would then remove `vxlan0` too.
    pub(crate) fn create_vxlan(
        &mut self,
        target: BorrowedFd<'_>,
        vni: u32,
        local: Vtep,
        mtu: u32,
    ) -> io::Result<()> {
        let vxlan = at(LinkVxlan::new(VXLAN, vni), local.address).port(local.port).learning(false);
        self.create_link(vxlan.mtu(mtu).setns_by_fd(target.as_raw_fd()))
    }

    /// Creates a veth: `name` here, and `eth0` with `mac` in `target`.
    pub(crate) fn create_veth(
        &mut self,
        name: &str,
        target: BorrowedFd<'_>,
        mac: Mac,
        mtu: u32,
    ) -> io::Result<()> {
        let there = LinkUnspec::new_with_name(ETHERNET)
            .mtu(mtu)
            .address(mac.0.to_vec())
            .setns_by_fd(target.as_raw_fd());
        let pair = InfoData::Veth(InfoVeth::Peer(there.build()));
        self.create_link(LinkVeth::new(name, ETHERNET).mtu(mtu).set_info_data(pair))
    }
}

/// A change to an existing link. Omits the link's name, because some kernels (such as 6.1) reject that attribute while
/// the link is up.
fn of_kind<T: Default>(kind: InfoKind, index: u32) -> LinkMessageBuilder<T> {
    LinkMessageBuilder::new_with_info_kind(kind).index(index)
}

/// Sets the local tunnel endpoint.
fn at(vxlan: LinkMessageBuilder<LinkVxlan>, local: IpAddr) -> LinkMessageBuilder<LinkVxlan> {
    match local {
        IpAddr::V4(local) => vxlan.local(local),
        IpAddr::V6(local) => vxlan.local6(local),
    }
}

/// Treats removing a missing object as success.
pub(crate) fn absent(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::ENODEV | libc::ENOENT | libc::ESRCH | libc::EADDRNOTAVAIL)
            ) =>
        {
            Ok(())
        }
        result => result,
    }
}
