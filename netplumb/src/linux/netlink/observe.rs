//! Reads the state and traffic of owned objects.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use ipnet::IpNet;

use super::container::{self, ContainerMembers};
use super::link::{BRIDGE, ETHERNET, LOOPBACK, VXLAN};
use super::socket::Rtnl;
use super::{Host, binding_name, fabric_name};
use crate::error::Error;
use crate::kernel::Traffic;
use crate::linux::netns;
use crate::model::observed::{
    Bridge, Ethernet, Observed, ObservedBinding, ObservedContainer, ObservedFabric, ObservedMember,
    ObservedNetwork, Vxlan,
};
use crate::model::state::{Mac, NetnsRef, OwnedMember, OwnedObjects, Vtep};

impl Host {
    pub(super) fn observe(&self, owned: &OwnedObjects) -> Result<Observed, Error> {
        let mut observed = Observed::default();
        for (name, owned_members) in &owned.networks {
            let mut network = ObservedNetwork { fabric: self.observe_fabric(name)?, ..Default::default() };
            network.members = self.observe_members(owned_members)?;
            observed.networks.insert(name.clone(), network);
        }
        Ok(observed)
    }

    pub(super) fn observe_members(
        &self,
        owned_members: &BTreeMap<String, OwnedMember>,
    ) -> Result<BTreeMap<String, ObservedMember>, Error> {
        // In this order, a cut by the bypass watch is never seen without its cause, and so is not undone.
        let mut members = BTreeMap::new();
        for id in owned_members.keys() {
            members
                .insert(id.clone(), ObservedMember { binding: self.observe_binding(id)?, container: None });
        }
        for (id, container) in self.observe_containers(owned_members)? {
            members.entry(id).or_default().container = container;
        }
        Ok(members)
    }

    pub(super) fn observe_containers(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> Result<BTreeMap<String, Option<ObservedContainer>>, Error> {
        let mut containers = BTreeMap::<&NetnsRef, ContainerMembers<'_>>::new();
        for (id, member) in members {
            containers.entry(&member.interface.netns).or_default().insert(id, member);
        }

        let mut observed = BTreeMap::new();
        for (netns, members) in containers {
            let mut found = self.observe_container(netns, &members)?;
            for id in members.into_keys() {
                observed.insert(id.to_owned(), found.remove(id));
            }
        }
        Ok(observed)
    }

    /// Also starts to watch the container's addresses, before any op can give a member a peer.
    fn observe_container<'a>(
        &self,
        netns: &NetnsRef,
        members: &ContainerMembers<'a>,
    ) -> Result<BTreeMap<&'a str, ObservedContainer>, Error> {
        let is_in_container = netns.cookie != self.cookie;
        let watch = self.bypass_watch.get().filter(|_| is_in_container);
        if let Some(watch) = watch {
            for (id, member) in members {
                watch.add(id, &member.interface, &self.underlay);
            }
        }

        let mut observed = container::observe((&self.wireguard, &self.tables), netns, members)?;
        for (id, container) in &mut observed {
            // The host's own programs do not concern an interface that waits there for its runtime.
            container.bypasses_kernel &= is_in_container;

            if let Some(watch) = watch
                && let Some(interface) = &container.interface
                && !interface.addresses.iter().any(|address| address.addr().is_ipv4())
            {
                watch.suspect(id);
            }
        }
        Ok(observed)
    }

    fn observe_fabric(&self, network: &str) -> Result<Option<ObservedFabric>, Error> {
        let name = fabric_name(network);
        let Some(sysctls_ok) = self.sysctls_ok(&name)? else { return Ok(None) };
        let read = |rtnl: &mut Rtnl| -> io::Result<ObservedFabric> {
            let mut links = rtnl.links()?;
            let bridge = links.remove(BRIDGE);
            let index = bridge.as_ref().map(|bridge| bridge.index);
            let vxlan = links.remove(VXLAN);
            let (device, port) =
                vxlan.as_ref().map_or((0, 0), |link| (link.index, link.vxlan.map_or(0, |vxlan| vxlan.port)));
            let table = rtnl.fdb(device, port)?;
            let alias = links.remove(LOOPBACK).map(|lo| lo.alias).unwrap_or_default();
            let names: BTreeMap<u32, &String> = links.values().map(|link| (link.index, &link.name)).collect();
            let named = |(mac, port): (Mac, u32)| Some((mac, (*names.get(&port)?).clone()));
            Ok(ObservedFabric {
                alias,
                sysctls_ok,
                bridge: bridge.map(|link| Bridge { mtu: link.mtu, up: link.up, snooping: link.snooping }),
                vxlan: vxlan.and_then(|link| {
                    let is = link.vxlan?;
                    let local = Vtep { address: is.local?, port: is.port };
                    Some(Vxlan { vni: is.vni, local, learning: is.learning, port: link.port(index) })
                }),
                fdb: table.remote,
                local_fdb: table.local.into_iter().filter_map(named).collect(),
                ports: links.values().map(|link| (link.name.clone(), link.port(index))).collect(),
            })
        };
        self.with_socket(&name, "observe", read).map(Some)
    }

    fn observe_binding(&self, member: &str) -> Result<Option<ObservedBinding>, Error> {
        let name = binding_name(member);
        let Some(sysctls_ok) = self.sysctls_ok(&name)? else { return Ok(None) };
        let read = |rtnl: &mut Rtnl| -> io::Result<ObservedBinding> {
            let mut links = rtnl.links()?;
            let alias = links.remove(LOOPBACK).map(|lo| lo.alias).unwrap_or_default();
            let mut binding = ObservedBinding { alias, sysctls_ok, ..ObservedBinding::default() };
            let Some(link) = links.remove(ETHERNET) else { return Ok(binding) };
            let addresses = rtnl.addresses()?.into_iter().filter_map(|(index, address)| match address {
                IpNet::V4(address) if index == link.index => Some(address),
                _ => None,
            });
            binding.ethernet = Some(Ethernet {
                mac: link.mac.unwrap_or(Mac([0; 6])),
                mtu: link.mtu,
                up: link.up,
                addresses: addresses.collect(),
            });
            binding.neighbours = rtnl.neighbours(link.index)?;
            Ok(binding)
        };
        self.with_socket(&name, "observe", read).map(Some)
    }

    /// Whether all sysctls are set. None if the namespace does not exist.
    fn sysctls_ok(&self, name: &str) -> Result<Option<bool>, Error> {
        let Some(netns) = self.namespaces.open(name)? else { return Ok(None) };
        let sysctls_ok = netns::enter(netns.as_fd(), netns::has_sysctls);
        sysctls_ok.map(Some).map_err(|error| Error::kernel(format!("enter {name}"), error))
    }

    pub(super) fn traffic(&self, owned: &OwnedObjects) -> Vec<Traffic> {
        let mut traffic = Vec::new();
        for (network, owned_members) in &owned.networks {
            for (member, owned_member) in owned_members.iter() {
                let exchanged = self.wireguard.traffic(member, &owned_member.interface).into_iter();
                let (network, member) = (Arc::<str>::from(&**network), Arc::<str>::from(&**member));
                traffic.extend(exchanged.map(|is| Traffic {
                    network: network.clone(),
                    member: member.clone(),
                    peer: is.peer,
                    last_handshake: is.handshake,
                    received: is.received,
                    sent: is.sent,
                }));
            }
        }
        traffic
    }
}
