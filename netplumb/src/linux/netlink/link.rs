//! Network interfaces ("links"), such as the bridge, the VXLAN device and veths, with their FDB entries and neighbours.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::link::{
    InfoBridge, InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVeth, InfoVxlan, LinkAttribute,
    LinkExtMask, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::{LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan};

use super::socket::Rtnl;
use crate::error::Error;
use crate::linux::netns;
use crate::model::observed::{BridgePort, PortFlags};
use crate::model::state::{Mac, SmallSet, Vtep};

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
    pub(crate) has_carrier: bool,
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
            has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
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
        let skip_stats = LinkAttribute::ExtMask(LinkExtMask::SkipStats);
        let asked = LinkUnspec::new_with_name(name).append_attribute(skip_stats);
        match self.get(RouteNetlinkMessage::GetLink(asked.build()))? {
            Some(RouteNetlinkMessage::NewLink(link)) => Ok(Some(link.into())),
            _ => Ok(None),
        }
    }

    /// The link with this index.
    pub(crate) fn link_at(&mut self, index: u32) -> io::Result<Option<Link>> {
        match self.get(RouteNetlinkMessage::GetLink(LinkUnspec::new_with_ifindex(index).build()))? {
            Some(RouteNetlinkMessage::NewLink(link)) => Ok(Some(link.into())),
            _ => Ok(None),
        }
    }

    /// All links by name.
    pub(crate) fn links(&mut self) -> io::Result<BTreeMap<String, Link>> {
        let skip_stats = LinkAttribute::ExtMask(LinkExtMask::SkipStats);
        let asked = LinkMessageBuilder::<LinkUnspec>::new().append_attribute(skip_stats);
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
        let link = LinkUnspec::new_with_ifindex(index);
        let link = attributes.into_iter().fold(link, LinkMessageBuilder::append_attribute);
        self.set(if up { link.up() } else { link })
    }

    /// Sets a link down. The kernel then removes its routes and neighbours.
    pub(crate) fn set_link_down(&mut self, index: u32) -> io::Result<()> {
        self.set(LinkUnspec::new_with_ifindex(index).down())
    }

    /// Removes a link if it exists.
    pub(crate) fn delete_link(&mut self, name: &str) -> io::Result<()> {
        match self.link(name)? {
            None => Ok(()),
            Some(link) => {
                let gone = LinkUnspec::new_with_ifindex(link.index).build();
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

    /// Creates the link `name` in the namespace `target`. Its UDP socket stays in this socket's namespace.
    pub(crate) fn create_link_in<T>(
        &mut self,
        target: BorrowedFd<'_>,
        name: &str,
        link: LinkMessageBuilder<T>,
    ) -> io::Result<()> {
        let link = link.setns_by_fd(target.as_raw_fd());
        if self.link(name)?.is_none() {
            return self.create_link(link);
        }

        // Kernels such as 6.1 and 6.12 refuse a name that is taken here, unless the request has an index. Unlike a
        // temporary name, that leaves nothing half done after a crash.
        let last_there = netns::enter(target, || Rtnl::open()?.last_index())??;
        let free_index = self.last_index()?.max(last_there) + 1;
        self.create_link(link.ifindex(free_index))
    }

    fn last_index(&mut self) -> io::Result<u32> {
        Ok(self.links()?.values().map(|link| link.index).max().unwrap_or_default())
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
        let port = || LinkUnspec::new_with_ifindex(link.index);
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
        self.set(LinkUnspec::new_with_ifindex(index).mtu(mtu))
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
        self.create_link_in(target, VXLAN, vxlan.mtu(mtu))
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
        let pair = InfoData::Veth(vec![InfoVeth::Peer(there.build())]);
        self.create_link(LinkVeth::new(name, ETHERNET).mtu(mtu).set_info_data(pair))
    }
}

/// A change to an existing link. Omits the link's name, because some kernels (such as 6.1) reject that attribute while
/// the link is up.
fn of_kind<T: Default>(kind: InfoKind, index: u32) -> LinkMessageBuilder<T> {
    LinkMessageBuilder::new_with_info_kind(kind).ifindex(index)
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

const REPLACE: u16 = NLM_F_CREATE | NLM_F_REPLACE;

/// FDB entries in a network's namespace.
#[derive(Debug, Default)]
pub(crate) struct Fdb {
    /// Entries of `vxlan0` (self).
    pub(crate) remote: BTreeMap<Mac, SmallSet<Vtep>>,
    /// Static entries of the bridge (master), by index of the port.
    pub(crate) local: BTreeMap<Mac, u32>,
}

impl Rtnl {
    /// Sets entries of `vxlan0`, with one tunnel endpoint per MAC.
    pub(crate) fn set_fdb(&mut self, vxlan: u32, entries: &BTreeMap<Mac, Vtep>) -> io::Result<()> {
        let entry =
            |(mac, vtep)| (RouteNetlinkMessage::NewNeighbour(remote_entry(vxlan, mac, vtep)), REPLACE);
        self.batch(entries.iter().map(entry))
    }

    /// Removes tunnel endpoints from entries of `vxlan0`.
    pub(crate) fn delete_fdb(&mut self, vxlan: u32, entries: &BTreeSet<(Mac, Vtep)>) -> io::Result<()> {
        entries.iter().try_for_each(|(mac, vtep)| {
            absent(self.request(RouteNetlinkMessage::DelNeighbour(remote_entry(vxlan, mac, vtep)), 0))
        })
    }

    /// Sets a static entry of the bridge. Learning is disabled on all ports, so no frame can change it.
    pub(crate) fn set_local_fdb(&mut self, port: u32, mac: Mac) -> io::Result<()> {
        self.request(RouteNetlinkMessage::NewNeighbour(local_entry(port, mac)), REPLACE)
    }

    /// Removes a static entry of the bridge.
    pub(crate) fn delete_local_fdb(&mut self, port: u32, mac: Mac) -> io::Result<()> {
        absent(self.request(RouteNetlinkMessage::DelNeighbour(local_entry(port, mac)), 0))
    }

    /// Sets permanent neighbours.
    pub(crate) fn set_neighbours(&mut self, link: u32, entries: &BTreeMap<Ipv4Addr, Mac>) -> io::Result<()> {
        let entry = |(address, mac): (&Ipv4Addr, &Mac)| {
            let mac = NeighbourAttribute::LinkLayerAddress(mac.0.to_vec());
            (RouteNetlinkMessage::NewNeighbour(neighbour(link, *address, Some(mac))), REPLACE)
        };
        self.batch(entries.iter().map(entry))
    }

    /// Removes neighbours.
    pub(crate) fn delete_neighbours(&mut self, link: u32, entries: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
        entries.iter().try_for_each(|address| {
            absent(self.request(RouteNetlinkMessage::DelNeighbour(neighbour(link, *address, None)), 0))
        })
    }

    /// Entries of the bridge and of `vxlan0`. The kernel omits an endpoint's port if it is the device's own
    /// `port`.
    pub(crate) fn fdb(&mut self, vxlan: u32, port: u16) -> io::Result<Fdb> {
        let mut table = Fdb::default();
        for entry in self.neighbour_table(AddressFamily::Bridge)? {
            let Some(mac) = mac(&entry) else { continue };
            let (link, flags) = (entry.header.ifindex, entry.header.flags);
            let mut vtep = (None, port);
            for attribute in &entry.attributes {
                match attribute {
                    NeighbourAttribute::Destination(address) => vtep.0 = ip(address),
                    NeighbourAttribute::Port(port) => vtep.1 = *port,
                    _ => {}
                }
            }
            if let (true, true, (Some(address), port)) =
                (link == vxlan, flags.contains(NeighbourFlags::Own), vtep)
            {
                table.remote.entry(mac).or_default().insert(Vtep { address, port });
            } else if entry.header.state == NeighbourState::NoArp && !flags.contains(NeighbourFlags::Own) {
                table.local.insert(mac, link);
            }
        }
        Ok(table)
    }

    /// Permanent neighbours of a link.
    pub(crate) fn neighbours(&mut self, link: u32) -> io::Result<BTreeMap<Ipv4Addr, Mac>> {
        let entries = self.neighbour_table(AddressFamily::Inet)?.into_iter();
        let permanent = entries
            .filter(|entry| (entry.header.ifindex, entry.header.state) == (link, NeighbourState::Permanent));
        let pairs = permanent.filter_map(|entry| {
            let address = entry.attributes.iter().find_map(|attribute| match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => Some(*address),
                _ => None,
            });
            Some((address?, mac(&entry)?))
        });
        Ok(pairs.collect())
    }

    fn neighbour_table(&mut self, family: AddressFamily) -> io::Result<Vec<NeighbourMessage>> {
        let mut message = NeighbourMessage::default();
        message.header.family = family;
        let entries = self.dump(RouteNetlinkMessage::GetNeighbour(message))?;
        Ok(entries
            .into_iter()
            .filter_map(|entry| match entry {
                RouteNetlinkMessage::NewNeighbour(entry) => Some(entry),
                _ => None,
            })
            .collect())
    }
}

fn remote_entry(vxlan: u32, mac: &Mac, vtep: &Vtep) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = vxlan;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    message.attributes = vec![
        NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()),
        NeighbourAttribute::Destination(vtep.address.into()),
        NeighbourAttribute::Port(vtep.port),
    ];
    message
}

fn local_entry(port: u32, mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = port;
    // The state that `bridge fdb` calls static.
    message.header.state = NeighbourState::NoArp;
    message.header.flags = NeighbourFlags::Controller;
    message.attributes = vec![NeighbourAttribute::LinkLayerAddress(mac.0.to_vec())];
    message
}

fn neighbour(link: u32, address: Ipv4Addr, mac: Option<NeighbourAttribute>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;
    message.attributes = vec![NeighbourAttribute::Destination(address.into())];
    message.attributes.extend(mac);
    message
}

fn mac(entry: &NeighbourMessage) -> Option<Mac> {
    entry.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => bytes.as_slice().try_into().ok().map(Mac),
        _ => None,
    })
}

/// Parses a tunnel endpoint's address. FDB entries have the family AF_BRIDGE, so the IP version is inferred from the
/// length.
fn ip(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(address) => Some((*address).into()),
        NeighbourAddress::Inet6(address) => Some((*address).into()),
        NeighbourAddress::Other(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(bytes.as_slice()).ok().map(IpAddr::from),
            _ => <[u8; 16]>::try_from(bytes.as_slice()).ok().map(IpAddr::from),
        },
        _ => None,
    }
}
