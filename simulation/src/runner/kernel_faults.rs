//! Injects drift: changes kernel objects without going through the agent.

use anyhow::Context as _;
use netplumb::observed::{ObservedNetwork, PortFlags};
use netplumb::state::{SmallSet, Vtep};
use netplumb::tables::Installed;

use super::Runner;
use crate::cluster::KernelPart;
use crate::operation::KernelFault;

impl Runner {
    /// Applies `fault` to every network in a host's kernel.
    pub(super) fn change_kernel(&mut self, host: usize, fault: KernelFault) -> anyhow::Result<()> {
        let mut others = self.cluster.hosts.iter().enumerate().filter(|(number, _)| *number != host);
        let (_, other) = others.next().context("there is only one host")?;
        let other = Vtep { address: other.vtep(), port: 4789 };
        let host = &mut self.cluster.hosts[host];
        host.add_drift(harmed_parts(fault));
        host.kernel.edit(|kernel| {
            kernel.networks.values_mut().for_each(|network| change_network(network, fault, other));
        });
        Ok(())
    }
}

fn harmed_parts(fault: KernelFault) -> &'static [KernelPart] {
    match fault {
        KernelFault::RemoveInterfaces => &[KernelPart::Interfaces, KernelPart::Paths],
        KernelFault::RemoveFdbEntries
        | KernelFault::RedirectFdbEntries
        | KernelFault::RemoveVxlan
        | KernelFault::RemovePeers
        | KernelFault::RemoveNetworks => &[KernelPart::Paths],
        KernelFault::EnableFlooding => &[KernelPart::Ports],
        KernelFault::AlterFilters | KernelFault::RemoveFilters => &[KernelPart::Filters],
    }
}

fn change_network(network: &mut ObservedNetwork, fault: KernelFault, other: Vtep) {
    if fault == KernelFault::RemoveNetworks {
        network.fabric = None;
        for binding in network.members.values_mut().filter_map(|member| member.binding.as_mut()) {
            binding.ethernet = None;
            binding.neighbours.clear();
        }
    }
    if let Some(fabric) = &mut network.fabric {
        match fault {
            KernelFault::RemoveFdbEntries => fabric.fdb.clear(),
            KernelFault::RedirectFdbEntries => {
                fabric.fdb.values_mut().for_each(|vteps| *vteps = SmallSet::from([other]));
            }
            KernelFault::RemoveVxlan => {
                fabric.vxlan = None;
                fabric.fdb.clear();
            }
            KernelFault::EnableFlooding => {
                fabric.ports.values_mut().for_each(|port| port.flags = PortFlags::DEFAULT);
            }
            _ => {}
        }
    }
    for container in network.members.values_mut().filter_map(|member| member.container.as_mut()) {
        match fault {
            KernelFault::RemoveInterfaces => {
                container.interface = None;
                container.routes.clear();
            }
            KernelFault::RemovePeers => {
                container.interface.iter_mut().for_each(|interface| interface.peers.clear());
            }
            KernelFault::AlterFilters => {
                container.filter.iter_mut().for_each(|filter| *filter = Installed::Unknown(0))
            }
            KernelFault::RemoveFilters => container.filter = None,
            _ => {}
        }
    }
}
