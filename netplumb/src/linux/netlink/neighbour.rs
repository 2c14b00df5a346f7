//! FDB entries and neighbours. Both use `RTM_*NEIGH` messages.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::link::absent;
use super::socket::Rtnl;
use crate::model::state::{Mac, SmallSet, Vtep};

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
            } else if entry.header.state == NeighbourState::Noarp && !flags.contains(NeighbourFlags::Own) {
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
    message.header.state = NeighbourState::Noarp;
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
