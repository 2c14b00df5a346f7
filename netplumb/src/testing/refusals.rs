//! The operations that the real kernel would refuse.

use ipnet::IpNet;

use super::MemoryHost;
use crate::error::Error;
use crate::kernel::Container;
use crate::model::observed::ObservedNetwork;
use crate::model::op::{BindingChange, ContainerChange, FabricChange, Op};
use crate::model::state::InterfaceRef;

impl MemoryHost {
    /// Returns the error that the real kernel would return.
    pub(super) fn check(&self, op: &Op) -> Result<(), Error> {
        let missing = |what: &str| Err(Error::Missing { what: format!("{what} of {}", op.network()) });
        let network = self.state.networks.get(op.network());
        let fabric = network.and_then(|network| network.fabric.as_ref());
        let member = op.member().and_then(|id| network.and_then(|network| network.members.get(id)));
        let has_binding = member.is_some_and(|member| member.binding.is_some());
        match op {
            Op::Fabric { change: FabricChange::Namespace { .. } | FabricChange::RemoveNamespace, .. } => {
                Ok(())
            }
            Op::Fabric { change: FabricChange::Vxlan { vni, local, .. }, .. } if fabric.is_some() => {
                self.check_vni(op.network(), *vni, local.port)
            }
            Op::Fabric { .. } if fabric.is_none() => missing("network namespace"),
            Op::Binding {
                change: BindingChange::Namespace { .. } | BindingChange::RemoveNamespace, ..
            } => Ok(()),
            Op::Binding { change: BindingChange::Veth { .. }, .. } if fabric.is_none() => {
                missing("network namespace")
            }
            Op::Binding { .. } if !has_binding => missing("binding namespace"),
            Op::Fabric { .. } | Op::Binding { .. } => Ok(()),
            Op::Container { network, member, interface, change } => {
                self.check_container(network, member, interface, change, has_binding)
            }
        }
    }

    fn check_vni(&self, network: &str, vni: u32, port: u16) -> Result<(), Error> {
        let mut others = self.state.networks.iter().filter(|(name, _)| *name != network);
        let same = |(_, other): (&String, &ObservedNetwork)| {
            let vxlan = other.fabric.as_ref().and_then(|fabric| fabric.vxlan);
            vxlan.is_some_and(|vxlan| (vxlan.vni, vxlan.local.port) == (vni, port))
        };
        match self.occupied_vnis.contains(&(vni, port)) || others.any(same) {
            true => Err(Error::VniInUse { vni, port }),
            false => Ok(()),
        }
    }

    fn check_container(
        &self,
        network: &str,
        member: &str,
        interface: &InterfaceRef,
        change: &ContainerChange,
        has_binding: bool,
    ) -> Result<(), Error> {
        let container = self.find(&interface.netns)?;
        let device = self
            .container_state(network, member, interface)
            .and_then(|container_state| container_state.interface.as_ref());
        match change {
            ContainerChange::AwaitRules => Err(Error::RulesLost),
            ContainerChange::Guard(_) if !container.nf_tables => {
                Err(Error::from(crate::error::NftError::Unsupported(std::io::ErrorKind::Unsupported.into())))
            }
            ContainerChange::Interface { .. } if !has_binding => {
                Err(Error::Missing { what: format!("binding namespace of {member}") })
            }
            ContainerChange::Interface { .. }
                if device.is_none() && self.name_taken(container, network, member, interface) =>
            {
                Err(Error::NameTaken { ifname: interface.ifname.clone() })
            }
            ContainerChange::Address(IpNet::V6(_)) if !container.ipv6 => {
                Err(Error::NoIpv6 { ifname: interface.ifname.clone() })
            }
            ContainerChange::Address(_)
            | ContainerChange::InterfaceKey(_)
            | ContainerChange::InterfaceMtu(_)
            | ContainerChange::InterfaceUp
            | ContainerChange::Route { .. }
            | ContainerChange::Peers(_)
            | ContainerChange::ReplacePeers(_)
                if device.is_none() =>
            {
                Err(Error::Missing { what: interface.ifname.clone() })
            }
            _ => Ok(()),
        }
    }

    fn name_taken(
        &self,
        container: &Container,
        network: &str,
        member: &str,
        interface: &InterfaceRef,
    ) -> bool {
        let others = self
            .interfaces
            .iter()
            .filter(|((n, m), other)| (n.as_str(), m.as_str()) != (network, member) && *other == interface);
        let has_device = |key: &(String, String)| {
            let member = self.state.networks.get(&key.0).and_then(|network| network.members.get(&key.1));
            member
                .and_then(|m| m.container.as_ref())
                .is_some_and(|container_state| container_state.interface.is_some())
        };
        container.links.contains(&interface.ifname) || others.into_iter().any(|(key, _)| has_device(key))
    }
}
