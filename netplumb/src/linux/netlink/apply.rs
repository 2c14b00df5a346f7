//! Applies operations.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;

use ipnet::{IpNet, Ipv4Net};
use netlink_packet_route::link::LinkAttribute;

use super::link::{ETHERNET, LOOPBACK, VXLAN, check_ifname};
use super::socket::Rtnl;
use super::wireguard::{PeerRemoval, PeerUpdate};
use super::{Host, binding_name, container, fabric_name};
use crate::error::Error;
use crate::linux::{netns, tap};
use crate::model::observed::{PortFlags, TAP, port_name};
use crate::model::op::{BindingChange, ContainerChange, FabricChange, Op};
use crate::model::state::{InterfaceRef, Mac, OwnedObjects, Vtep};

/// Fewer changes of balancers are not worth more threads.
const PARALLEL_MIN: usize = 4;

impl Host {
    /// Applies ops in order until an essential one fails. Successive changes in one container enter its namespace only
    /// once, and successive updates or removals of peers are sent to the engine together. Successive balancers belong to different members,
    /// and change in parallel: nf_tables has a lock for each namespace.
    pub(super) fn apply_all(&self, ops: &[Op]) -> Vec<Result<(), Error>> {
        let mut results = Vec::with_capacity(ops.len());
        while let Some(op) = ops.get(results.len()) {
            let done = results.len();
            let rest = &ops[done..];
            let balancers = rest.iter().take_while(|op| is_balancer(op)).count();
            if balancers >= PARALLEL_MIN {
                results.extend(netns::in_parallel(&rest[..balancers], |op| self.apply(op)));
            } else if let Some((member, interface, _)) = container_change(op) {
                let here = rest
                    .iter()
                    .map_while(container_change)
                    .take_while(|(of, other, _)| (*of, *other) == (member, interface));
                let changes: Vec<&ContainerChange> = here.map(|(.., change)| change).collect();
                results.append(&mut container::apply_all(
                    (&self.wireguard, &self.tables),
                    member,
                    interface,
                    &changes,
                ));
            } else if peer_update(op).is_some() {
                let updates: Vec<PeerUpdate> = rest.iter().map_while(peer_update).collect();
                results.append(&mut self.wireguard.set_peers(&updates));
            } else if peer_removal(op).is_some() {
                let removals: Vec<PeerRemoval> = rest.iter().map_while(peer_removal).collect();
                results.append(&mut self.wireguard.remove_peers_of_all(&removals));
            } else {
                results.push(self.apply(op));
            }
            if rest.iter().zip(&results[done..]).any(|(op, result)| result.is_err() && op.is_essential()) {
                break;
            }
        }
        results
    }

    fn apply(&self, op: &Op) -> Result<(), Error> {
        match op {
            Op::Fabric { network, change } => self.apply_fabric(&fabric_name(network), change),
            Op::Binding { network, member, change } => {
                self.apply_binding(&fabric_name(network), &binding_name(member), member, change)
            }
            Op::Container {
                member, interface, change: ContainerChange::Interface { port, config }, ..
            } => {
                check_ifname(&interface.ifname)?;
                let binding = self.open_namespace(&binding_name(member))?;
                self.wireguard.create(member, interface, binding.as_fd(), *port, config)
            }
            Op::Container { member, interface, change, .. } => {
                if matches!(change, ContainerChange::InterfaceKey(_) | ContainerChange::ReplacePeers(_)) {
                    self.tiebreaks.lock().pause_for_new_key();
                }
                container::apply((&self.wireguard, &self.tables), member, interface, change)
            }
        }
    }

    fn apply_fabric(&self, name: &str, change: &FabricChange) -> Result<(), Error> {
        match change {
            FabricChange::Namespace { alias } => self.create_namespace(name, alias),
            FabricChange::RemoveNamespace => self.remove_namespace(name),
            FabricChange::Bridge { mtu } => {
                self.with_socket(name, "create the bridge", |rtnl| rtnl.bridge(*mtu))
            }
            FabricChange::Vxlan { vni, local, mtu } => self.vxlan(name, *vni, *local, *mtu),
            FabricChange::RemoveVxlan => {
                self.with_socket(name, "remove the VXLAN device", |rtnl| rtnl.delete_link(VXLAN))
            }
            FabricChange::VxlanPort => self.vxlan_port(name),
            FabricChange::FdbEntries(entries) => self.with_socket(name, "set FDB entries", |rtnl| {
                let vxlan = rtnl.index(VXLAN)?;
                rtnl.set_fdb(vxlan, entries)
            }),
            FabricChange::RemoveFdbEntries(entries) => self.with_socket(name, "remove FDB entries", |rtnl| {
                let vxlan = rtnl.index(VXLAN)?;
                rtnl.delete_fdb(vxlan, entries)
            }),
            FabricChange::Tap { mtu } => self.tap(name, *mtu),
            FabricChange::TapEntries(macs) => {
                self.with_socket(name, "set FDB entries of the TAP device", |rtnl| {
                    let tap = rtnl.index(TAP)?;
                    macs.iter().try_for_each(|mac| rtnl.set_local_fdb(tap, *mac))
                })
            }
            FabricChange::RemoveTapEntries(macs) => {
                self.with_socket(name, "remove FDB entries of the TAP device", |rtnl| {
                    let tap = rtnl.index(TAP)?;
                    macs.iter().try_for_each(|mac| rtnl.delete_local_fdb(tap, *mac))
                })
            }
        }
    }

    fn apply_binding(
        &self,
        fabric: &str,
        binding: &str,
        member: &str,
        change: &BindingChange,
    ) -> Result<(), Error> {
        let port = port_name(member);
        match change {
            BindingChange::Namespace { alias } => self.create_namespace(binding, alias),
            BindingChange::RemoveNamespace => {
                self.tables.forget(member);
                self.wireguard.close(member);
                self.remove_namespace(binding)
            }
            BindingChange::Veth { mac, mtu } => self.veth(fabric, binding, &port, *mac, *mtu),
            BindingChange::Port => {
                self.with_socket(fabric, "set up a bridge port", |rtnl| rtnl.port(&port, PortFlags::MEMBER))
            }
            BindingChange::LocalFdbEntry { mac } => {
                self.with_socket(fabric, "set a member's FDB entry", |rtnl| {
                    let index = rtnl.index(&port)?;
                    rtnl.set_local_fdb(index, *mac)
                })
            }
            BindingChange::RemoveLocalFdbEntry { mac } => {
                self.with_socket(fabric, "remove a member's FDB entry", |rtnl| {
                    let index = rtnl.index(&port)?;
                    rtnl.delete_local_fdb(index, *mac)
                })
            }
            BindingChange::Ethernet { address } => {
                self.with_socket(binding, "set the address of eth0", |rtnl| {
                    set_binding_address(rtnl, *address)
                })
            }
            BindingChange::EthernetDown => self.with_socket(binding, "set eth0 down", |rtnl| {
                let index = rtnl.index(ETHERNET)?;
                rtnl.set_link_down(index)
            }),
            BindingChange::Neighbours(entries) => self.with_socket(binding, "set neighbours", |rtnl| {
                let index = rtnl.index(ETHERNET)?;
                rtnl.set_neighbours(index, entries)
            }),
            BindingChange::RemoveNeighbours(entries) => {
                self.with_socket(binding, "remove neighbours", |rtnl| {
                    let index = rtnl.index(ETHERNET)?;
                    rtnl.delete_neighbours(index, entries)
                })
            }
        }
    }

    /// Creates one of the agent's namespaces and sets its sysctls before any link exists.
    fn create_namespace(&self, name: &str, alias: &str) -> Result<(), Error> {
        let prepare = || netns::set_sysctls().and_then(|()| Rtnl::open());
        let (netns, route) = self.namespaces.create(name, prepare)?;
        self.keep_socket(name, netns.as_fd(), route)?;
        self.with_socket(name, "bring up lo", |rtnl| {
            let index = rtnl.index(LOOPBACK)?;
            rtnl.set_link(index, vec![LinkAttribute::IfAlias(alias.to_owned())], true)
        })
    }

    pub(super) fn remove_orphans(&self, owned: &OwnedObjects) -> Result<(), Error> {
        let ids = owned.networks.values().flat_map(|members| members.keys().map(String::as_str));
        self.wireguard.retain(&ids.collect());
        let members = owned.networks.values().flat_map(|members| members.keys().map(|id| binding_name(id)));
        let owned_names: BTreeSet<String> =
            owned.networks.keys().map(|name| fabric_name(name)).chain(members).collect();
        for name in self.namespaces.names()? {
            // Also remove the empty file that remains if an agent is killed before it mounts the namespace.
            let is_orphan =
                !owned_names.contains(&name) || self.namespaces.open(&name).is_ok_and(|n| n.is_none());
            if is_orphan {
                tracing::warn!(name, "removing a network namespace left by a previous run");
                self.remove_namespace(&name)?;
            }
        }
        Ok(())
    }

    fn remove_namespace(&self, name: &str) -> Result<(), Error> {
        // Delete the VXLAN device first. The kernel destroys namespaces asynchronously, and the VNI would stay in use
        // until it has finished.
        match self.with_socket(name, "remove the VXLAN device", |rtnl| rtnl.delete_link(VXLAN)) {
            Ok(()) | Err(Error::Missing { .. }) => {}
            Err(error) => {
                tracing::warn!(name, %error, "failed to remove the VXLAN device: its VNI is not free yet")
            }
        }
        // An open TAP device would outlive the namespace, and its reader would never turn to the next one.
        match self.with_socket(name, "remove the TAP device", |rtnl| rtnl.delete_link(TAP)) {
            Ok(()) | Err(Error::Missing { .. }) => {}
            Err(error) => tracing::warn!(name, %error, "failed to remove the TAP device"),
        }
        drop(self.sockets.lock().remove(name));
        self.namespaces.remove(name)
    }

    fn vxlan(&self, name: &str, vni: u32, local: Vtep, mtu: u32) -> Result<(), Error> {
        if let Some(link) = self.with_socket(name, "find the VXLAN device", |rtnl| rtnl.link(VXLAN))? {
            return self.with_socket(name, "change the VXLAN device", |rtnl| {
                rtnl.change_vxlan(link.index, local.address, mtu)
            });
        }
        let target = self.open_namespace(name)?;
        let created = self.underlay.lock().create_vxlan(target.as_fd(), vni, local, mtu);
        created.map_err(|error| match error.raw_os_error() {
            Some(libc::EEXIST) => Error::VniInUse { vni, port: local.port },
            Some(libc::EADDRINUSE) => Error::PortInUse { port: local.port },
            Some(libc::EOPNOTSUPP) => Error::NoVxlan,
            _ => Error::kernel(format!("create the VXLAN device of {name}"), error),
        })
    }

    /// Adds the VXLAN device to the bridge and brings it up, which binds its UDP port.
    fn vxlan_port(&self, name: &str) -> Result<(), Error> {
        let link = self.with_socket(name, "find the VXLAN device", |rtnl| rtnl.link(VXLAN))?;
        let port = link.and_then(|link| link.vxlan).map_or(0, |vxlan| vxlan.port);
        let up =
            self.with_socket(name, "bring up the VXLAN device", |rtnl| rtnl.port(VXLAN, PortFlags::VXLAN));
        up.map_err(|error| match error {
            Error::Netlink { source, .. } if source.raw_os_error() == Some(libc::EADDRINUSE) => {
                Error::PortInUse { port }
            }
            error => error,
        })
    }

    fn tap(&self, name: &str, mtu: u32) -> Result<(), Error> {
        if self.with_socket(name, "find the TAP device", |rtnl| rtnl.link(TAP))?.is_none() {
            let created = netns::enter(self.open_namespace(name)?.as_fd(), tap::create).flatten();
            created.map_err(|error| Error::kernel("create a TAP device with /dev/net/tun", error))?;
        }
        self.with_socket(name, "set up the TAP device", |rtnl| {
            let index = rtnl.index(TAP)?;
            rtnl.set_link(index, vec![LinkAttribute::Mtu(mtu)], false)?;
            rtnl.port(TAP, PortFlags::MEMBER)
        })
    }

    fn veth(&self, fabric: &str, binding: &str, port: &str, mac: Mac, mtu: u32) -> Result<(), Error> {
        let outer = self.with_socket(fabric, "find a bridge port", |rtnl| rtnl.link(port))?;
        let inner = self.with_socket(binding, "find eth0", |rtnl| rtnl.link(ETHERNET))?;
        if let (Some(outer), Some(inner)) = (&outer, &inner) {
            self.with_socket(fabric, "set the MTU of a bridge port", |rtnl| {
                rtnl.set_link(outer.index, vec![LinkAttribute::Mtu(mtu)], false)
            })?;
            return self.with_socket(binding, "set the MAC address and MTU of eth0", |rtnl| {
                let mut attributes = vec![LinkAttribute::Mtu(mtu)];
                // Set the MAC only if it differs, because even setting the same MAC flushes the neighbour entries.
                if inner.mac != Some(mac) {
                    attributes.push(LinkAttribute::Address(mac.0.to_vec()));
                }
                rtnl.set_link(inner.index, attributes, false)
            });
        }
        // If only one end of the veth is here, its peer is in a namespace that is being destroyed.
        if outer.is_some() {
            self.with_socket(fabric, "remove an unpaired port", |rtnl| rtnl.delete_link(port))?;
        }
        if inner.is_some() {
            self.with_socket(binding, "remove an unpaired eth0", |rtnl| rtnl.delete_link(ETHERNET))?;
        }
        let target = self.open_namespace(binding)?;
        self.with_socket(fabric, "create a veth", |rtnl| rtnl.create_veth(port, target.as_fd(), mac, mtu))
    }
}

fn is_balancer(op: &Op) -> bool {
    matches!(op, Op::Container { change: ContainerChange::Balancer { .. }, .. })
}

/// The op as a peer update, if it is one.
fn peer_update(op: &Op) -> Option<PeerUpdate<'_>> {
    match op {
        Op::Container { member, interface, change: ContainerChange::Peers(peers), .. } => {
            Some(PeerUpdate { member, interface, peers })
        }
        _ => None,
    }
}

/// The op as a removal of former peers, if it is one.
fn peer_removal(op: &Op) -> Option<PeerRemoval<'_>> {
    match op {
        Op::Container { member, interface, change: ContainerChange::RemovePeers(peers), .. } => {
            Some(PeerRemoval { member, interface, peers })
        }
        _ => None,
    }
}

/// The op as a change that runs entirely in the container's namespace, if it is one.
fn container_change(op: &Op) -> Option<(&str, &InterfaceRef, &ContainerChange)> {
    match op {
        Op::Container { member, interface, change, .. } if change.runs_in_container() => {
            Some((member, interface, change))
        }
        Op::Container { .. } | Op::Fabric { .. } | Op::Binding { .. } => None,
    }
}

/// Sets the address of `eth0`. Adds the new address before it removes others, to keep neighbours and sockets.
fn set_binding_address(rtnl: &mut Rtnl, address: Ipv4Net) -> io::Result<()> {
    let index = rtnl.index(ETHERNET)?;
    rtnl.add_address(index, address.into())?;
    let others = rtnl.addresses()?.into_iter().filter(|(of, other)| *of == index && *other != address.into());
    for (_, other) in others.filter(|(_, other)| matches!(other, IpNet::V4(_))) {
        rtnl.delete_address(index, other)?;
    }
    rtnl.set_link(index, vec![], true)
}
