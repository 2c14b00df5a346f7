//! Addresses and routes.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
    RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::RouteMessageBuilder;

use super::link::absent;
use super::socket::Rtnl;
use crate::model::tables::STABLE_RANGE;

/// The protocol number that identifies routes created by warren.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(87);
/// Metric of our `unreachable` routes: the lowest priority apart from one reserved value.
const UNREACHABLE_METRIC: u32 = u32::MAX - 1;
/// The kernel's default metric for IPv6 routes.
const METRIC6: u32 = 1024;

/// A route of the main table as reported by the kernel.
#[derive(Debug, Clone)]
pub(crate) struct RouteEntry {
    pub(crate) destination: IpNet,
    /// Index of the interface.
    pub(crate) index: Option<u32>,
    pub(crate) source: Option<IpAddr>,
    pub(crate) is_owned: bool,
    pub(crate) unreachable: bool,
    /// The MTU in bytes, if the route sets one.
    pub(crate) mtu: Option<u32>,
}

/// Selects which routes to read, because a container may have hundreds of thousands of routes that are not ours.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RouteFilter {
    All,
    /// Our routes.
    Owned,
    /// Routes through the interface with this index.
    Through(u32),
}

impl Rtnl {
    /// Adds an address to a link, without duplicate address detection.
    pub(crate) fn add_address(&mut self, index: u32, address: IpNet) -> io::Result<()> {
        let message = address_message(index, address);
        self.request(RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes an address from a link.
    pub(crate) fn delete_address(&mut self, index: u32, address: IpNet) -> io::Result<()> {
        absent(self.request(RouteNetlinkMessage::DelAddress(address_message(index, address)), 0))
    }

    /// All addresses with the index of their link, except IPv6 link-local ones.
    pub(crate) fn addresses(&mut self) -> io::Result<Vec<(u32, IpNet)>> {
        let entries = self.dump(RouteNetlinkMessage::GetAddress(AddressMessage::default()))?;
        let entries = entries.into_iter().filter_map(|entry| match entry {
            RouteNetlinkMessage::NewAddress(entry) if entry.header.scope != AddressScope::Link => Some(entry),
            _ => None,
        });
        let read = entries.filter_map(|entry| {
            // On point-to-point links IFA_ADDRESS is the peer's address, and IFA_LOCAL our own.
            let of = |local: bool| {
                entry.attributes.iter().find_map(|attribute| match attribute {
                    AddressAttribute::Local(address) if local => Some(*address),
                    AddressAttribute::Address(address) if !local => Some(*address),
                    _ => None,
                })
            };
            let address = of(true).or_else(|| of(false))?;
            Some((entry.header.index, IpNet::new(address, entry.header.prefix_len).ok()?))
        });
        Ok(read.collect())
    }

    /// Sets a route through a link with this source address.
    pub(crate) fn set_route(&mut self, index: u32, destination: IpNet, source: IpAddr) -> io::Result<()> {
        let route = through(index, destination).pref_source(source);
        self.request(RouteNetlinkMessage::NewRoute(route.build()), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes a route through a link.
    pub(crate) fn delete_route(&mut self, index: u32, destination: IpNet) -> io::Result<()> {
        absent(self.request(RouteNetlinkMessage::DelRoute(through(index, destination).build()), 0))
    }

    /// Sets an `unreachable` route with the lowest priority.
    pub(crate) fn set_unreachable(&mut self, destination: IpNet) -> io::Result<()> {
        let route = unreachable(destination).build();
        self.request(RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes an `unreachable` route.
    pub(crate) fn delete_unreachable(&mut self, destination: IpNet) -> io::Result<()> {
        absent(self.request(RouteNetlinkMessage::DelRoute(unreachable(destination).build()), 0))
    }

    /// Routes of the main table, for IPv4 and IPv6.
    pub(crate) fn routes(&mut self, filter: RouteFilter) -> io::Result<Vec<RouteEntry>> {
        let mut routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut message = RouteMessage::default();
            message.header.address_family = family;
            match filter {
                RouteFilter::All => {}
                RouteFilter::Owned => message.header.protocol = PROTOCOL,
                RouteFilter::Through(index) => message.attributes.push(RouteAttribute::Oif(index)),
            }
            // A kernel without IPv6 ignores the family and returns the routes of all other families.
            let entries = self.dump_some(RouteNetlinkMessage::GetRoute(message))?.into_iter();
            routes.extend(entries.filter_map(|entry| match entry {
                RouteNetlinkMessage::NewRoute(entry) if entry.header.address_family == family => seen(entry),
                _ => None,
            }));
        }
        Ok(routes)
    }
}

fn address_message(index: u32, address: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address);
    message.header.prefix_len = address.prefix_len();
    message.header.index = index;
    message.header.flags = AddressHeaderFlags::NoDad;
    message.attributes =
        vec![AddressAttribute::Local(address.addr()), AddressAttribute::Address(address.addr())];
    if let IpNet::V6(_) = address {
        message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
    }
    message
}

/// Builds routes of either family.
type RouteBuilder = RouteMessageBuilder<IpAddr>;

fn through(index: u32, destination: IpNet) -> RouteBuilder {
    let route = route(destination, RouteType::Unicast).output_interface(index);
    match destination {
        // Each network of a container has this route.
        IpNet::V4(STABLE_RANGE) => route.scope(RouteScope::Link).priority(index),
        IpNet::V4(_) => route.scope(RouteScope::Link),
        IpNet::V6(_) => route.priority(METRIC6),
    }
}

fn unreachable(destination: IpNet) -> RouteBuilder {
    route(destination, RouteType::Unreachable).priority(UNREACHABLE_METRIC)
}

fn route(destination: IpNet, kind: RouteType) -> RouteBuilder {
    let route = RouteBuilder::new_static().protocol(PROTOCOL).kind(kind);
    route.destination_prefix(destination.network(), destination.prefix_len())
}

fn family(net: IpNet) -> AddressFamily {
    match net {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    }
}

fn seen(entry: RouteMessage) -> Option<RouteEntry> {
    let header = &entry.header;
    let any: IpAddr = match header.address_family {
        AddressFamily::Inet => std::net::Ipv4Addr::UNSPECIFIED.into(),
        _ => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let mut seen = RouteEntry {
        destination: IpNet::new(any, header.destination_prefix_length).ok()?,
        index: None,
        source: None,
        is_owned: header.protocol == PROTOCOL,
        unreachable: header.kind == RouteType::Unreachable,
        mtu: None,
    };
    let mut table = u32::from(header.table);
    for attribute in &entry.attributes {
        match attribute {
            RouteAttribute::Destination(address) => {
                seen.destination = IpNet::new(ip(address)?, header.destination_prefix_length).ok()?;
            }
            RouteAttribute::Oif(index) => seen.index = Some(*index),
            RouteAttribute::PrefSource(address) => seen.source = ip(address),
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Metrics(metrics) => {
                seen.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    (table == u32::from(RouteHeader::RT_TABLE_MAIN)).then_some(seen)
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some((*address).into()),
        RouteAddress::Inet6(address) => Some((*address).into()),
        _ => None,
    }
}
