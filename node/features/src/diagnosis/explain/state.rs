//! The state of the path from a host's member to another member, as seen by that host. Pure: combines the agent's state
//! with the observed kernel state.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use netplumb::Traffic;
use netplumb::observed::{Observed, ObservedPeer, TAP, port_name};
use netplumb::op::{BindingChange, ContainerChange, FabricChange, Op};
use netplumb::plan::{Prune, diff};
use netplumb::state::{Desired, Mac, Network, OwnedObjects, Peer, PublicKey, Vtep};
use node_state::host::projection;

use super::{Comparison, Deviation, KernelPath, LocalMember, PathQuery, PathState, RemoteMember, StepKind};

/// The facts about the path that come from the agent's state rather than from the kernel.
#[derive(Debug, Clone)]
pub struct PathInputs {
    /// The host's member.
    pub own: Option<LocalMember>,
    /// The other member's record.
    pub other: Option<RemoteMember>,
    /// The other member's public key.
    pub key: Option<PublicKey>,
    /// The addresses that the queried name resolves to.
    pub resolved: Option<Vec<std::net::IpAddr>>,
    /// The members behind the queried stable address.
    pub destinations: Option<Vec<std::net::Ipv4Addr>>,
    /// The desired state of the network.
    pub network: Option<Arc<Network>>,
    /// The kernel objects of the host's member.
    pub owned: OwnedObjects,
    pub query: PathQuery,
}

impl PathInputs {
    /// Adds the kernel's state.
    pub fn observed(
        self,
        observed: Result<(Observed, Vec<Traffic>), String>,
        echoes_received: u64,
    ) -> PathState {
        let kernel = observed.map(|(observed, traffic)| self.kernel(&observed, &traffic));
        let PathInputs { own, other, resolved, destinations, .. } = self;
        PathState { own, other, resolved, destinations, kernel, echoes_received }
    }

    fn kernel(&self, observed: &Observed, traffic: &[Traffic]) -> KernelPath {
        let name = self.query.network.to_string();
        let Some(network) = &self.network else { return KernelPath::default() };
        let desired = Desired::of_network(&name, network.clone());
        let plan = diff(observed, &desired, &self.owned, Prune::All);
        let Some(key) = self.key else { return KernelPath::default() };
        let mac = projection::mac(&self.query.other_host, &self.query.other);
        let towards = Towards { key, mac, peer: network.peers.get(&key) };
        let mut deviations: Vec<Deviation> = plan.ops.iter().filter_map(|op| towards.deviation(op)).collect();
        deviations.dedup();
        let is = observed.networks.get(&name);
        let fabric = is.and_then(|is| is.fabric.as_ref());
        let member = is.and_then(|is| is.members.get(self.query.member.as_str()));
        let other_port = port_name(self.query.other.as_str());
        let local = network.members.contains_key(self.query.other.as_str()).then_some(other_port);
        let linked = network.fabric.linked.contains_key(&towards.mac).then(|| TAP.to_owned());
        let fdb = Comparison {
            expected: local.or(linked).or_else(|| network.fabric.fdb.get(&towards.mac).map(address)),
            actual: fabric.and_then(|fabric| {
                let ends = fabric.fdb.get(&towards.mac).map(|ends| list(ends.iter().map(address)));
                fabric.local_fdb.get(&towards.mac).cloned().or(ends)
            }),
        };
        let binding = member.and_then(|member| member.binding.as_ref());
        let neighbour = Comparison {
            expected: towards.peer.map(|peer| peer.mac.to_string()),
            actual: towards.peer.and_then(|peer| {
                binding.and_then(|binding| binding.neighbours.get(peer.endpoint.ip())).map(Mac::to_string)
            }),
        };
        let device = member.and_then(|m| m.container.as_ref()).and_then(|inside| inside.interface.as_ref());
        let peer = Comparison {
            expected: towards.peer.map(|peer| peer_text(&peer.into())),
            actual: device.and_then(|device| device.peers.get(&key)).map(peer_text),
        };
        let session = traffic.iter().find(|t| t.peer == key && &*t.member == self.query.member.as_str());
        let handshake_s = session.and_then(|t| t.last_handshake).map(|age| age.as_secs());
        KernelPath { deviations, fdb, neighbour, peer, handshake_s }
    }
}

fn address(vtep: &Vtep) -> String {
    SocketAddr::new(vtep.address, vtep.port).to_string()
}

fn peer_text(peer: &ObservedPeer) -> String {
    let endpoint = peer.endpoint.map_or("no endpoint".to_owned(), |endpoint| endpoint.to_string());
    format!("{endpoint} for {}", list(peer.allowed_ips.iter().map(ToString::to_string)))
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(" and ")
}

/// Identifies the other member in this host's kernel.
struct Towards<'a> {
    key: PublicKey,
    mac: Mac,
    peer: Option<&'a Peer>,
}

impl Towards<'_> {
    /// The deviation that an operation repairs; none if it does not affect the path.
    fn deviation(&self, op: &Op) -> Option<Deviation> {
        let (step, what) = match op {
            Op::Fabric { change, .. } => self.fabric(change)?,
            Op::Binding { change, .. } => self.binding(change)?,
            Op::Container { change, .. } => self.inside(change)?,
        };
        Some(Deviation { step, what: what.to_owned() })
    }

    fn fabric(&self, change: &FabricChange) -> Option<(StepKind, &'static str)> {
        let found = match change {
            FabricChange::Namespace { .. } => {
                (StepKind::Fabric, "the network's namespace is missing or was changed")
            }
            FabricChange::Bridge { .. } => (
                StepKind::Fabric,
                "br0 is missing or down, or has the wrong MTU or multicast snooping setting",
            ),
            FabricChange::Vxlan { .. } => {
                (StepKind::Fabric, "vxlan0 is missing, or has the wrong address or MTU")
            }
            FabricChange::RemoveVxlan => {
                (StepKind::Fabric, "vxlan0 has the wrong VNI or port, or learns addresses")
            }
            FabricChange::VxlanPort => {
                (StepKind::Fabric, "vxlan0 is down, not in br0, or has the wrong flooding or learning flags")
            }
            FabricChange::RemoveNamespace => (StepKind::Fabric, "this host no longer needs the network"),
            FabricChange::FdbEntries(rows) if rows.contains_key(&self.mac) => {
                (StepKind::Fdb, "vxlan0 has no FDB entry for the other member, or a wrong one")
            }
            FabricChange::RemoveFdbEntries(rows) if rows.iter().any(|(mac, _)| *mac == self.mac) => {
                (StepKind::Fdb, "vxlan0 has two FDB entries for the other member, which duplicates frames")
            }
            FabricChange::Tap { .. } => {
                (StepKind::Fabric, "link0 is missing or down, not in br0, or has the wrong MTU")
            }
            FabricChange::TapEntries(macs) | FabricChange::RemoveTapEntries(macs)
                if macs.contains(&self.mac) =>
            {
                (StepKind::Fdb, "br0 has no FDB entry for the other member, or a wrong one")
            }
            FabricChange::FdbEntries(_)
            | FabricChange::RemoveFdbEntries(_)
            | FabricChange::TapEntries(_)
            | FabricChange::RemoveTapEntries(_) => return None,
        };
        Some(found)
    }

    fn binding(&self, change: &BindingChange) -> Option<(StepKind, &'static str)> {
        let address = self.peer.map(|peer| *peer.endpoint.ip());
        let has = |rows: &BTreeSet<_>| address.is_some_and(|address| rows.contains(&address));
        let found = match change {
            BindingChange::Namespace { .. } => {
                (StepKind::Fabric, "the binding namespace is missing or was changed")
            }
            BindingChange::RemoveNamespace => (StepKind::Fabric, "the member is being removed"),
            BindingChange::Veth { .. } => {
                (StepKind::Fabric, "the veth pair is missing, or has the wrong MAC address or MTU")
            }
            BindingChange::Port => (
                StepKind::Fabric,
                "the member's port is down, not in br0, or has the wrong flooding or learning flags",
            ),
            BindingChange::Ethernet { .. } => {
                (StepKind::Fabric, "eth0 in the binding namespace is down, or has the wrong address")
            }
            BindingChange::EthernetDown => {
                (StepKind::Interface, "the container bypasses the kernel's network stack")
            }
            BindingChange::LocalFdbEntry { .. } => {
                (StepKind::Fdb, "br0 has no FDB entry for the host's member")
            }
            BindingChange::Neighbours(rows) if address.is_some_and(|a| rows.contains_key(&a)) => {
                (StepKind::Neighbour, "the neighbour entry for the other member is missing or wrong")
            }
            BindingChange::RemoveNeighbours(rows) if has(rows) => {
                (StepKind::Neighbour, "there is a neighbour entry that should not exist")
            }
            BindingChange::RemoveLocalFdbEntry { .. }
            | BindingChange::Neighbours(_)
            | BindingChange::RemoveNeighbours(_) => return None,
        };
        Some(found)
    }

    fn inside(&self, change: &ContainerChange) -> Option<(StepKind, &'static str)> {
        let found = match change {
            ContainerChange::Loopback => {
                (StepKind::Interface, "lo is down, or the container's namespace is gone")
            }
            ContainerChange::UnreachableRoutes(_) => (StepKind::Interface, "unreachable routes are missing"),
            ContainerChange::Guard(_) | ContainerChange::RemoveGuard => {
                (StepKind::Interface, "the nftables rules were changed")
            }
            ContainerChange::Interface { .. } => {
                (StepKind::Interface, "the interface is missing, or has the wrong port")
            }
            ContainerChange::FlowCounters => return None,
            // Containers reach each other without it.
            ContainerChange::Balancer { is_first: true, .. } => return None,
            ContainerChange::Balancer { .. } | ContainerChange::RemoveBalancer => {
                (StepKind::Interface, "the table of stable addresses is missing or outdated")
            }
            ContainerChange::Filter(_) | ContainerChange::RemoveFilter => {
                (StepKind::Interface, "the table of rules is missing or outdated")
            }
            ContainerChange::AwaitRules => {
                (StepKind::Interface, "the agent has lost the network's latest rules")
            }
            ContainerChange::InterfaceKey(_) => (StepKind::Interface, "the interface has the wrong key"),
            ContainerChange::InterfaceMtu(_) => (StepKind::Interface, "the interface has the wrong MTU"),
            ContainerChange::Address(_) | ContainerChange::RemoveAddress(_) => {
                (StepKind::Interface, "the interface has the wrong address")
            }
            ContainerChange::InterfaceUp => (StepKind::Interface, "the interface is down"),
            ContainerChange::Route { .. } | ContainerChange::RemoveRoute(_) => {
                (StepKind::Interface, "the route to the network is missing or wrong")
            }
            ContainerChange::Peers(peers) if peers.contains_key(&self.key) => {
                (StepKind::Peer, "WireGuard's peer for the other member is missing or wrong")
            }
            ContainerChange::ReplacePeers(peers) if peers.values().any(|(key, _)| *key == self.key) => {
                (StepKind::Peer, "WireGuard still has the other member's former key")
            }
            ContainerChange::RemovePeers(peers) if peers.contains(&self.key) => {
                (StepKind::Peer, "WireGuard has a peer for the other member that should not exist")
            }
            ContainerChange::Peers(_)
            | ContainerChange::StopPeerThreads
            | ContainerChange::ReplacePeers(_)
            | ContainerChange::RemovePeers(_)
            | ContainerChange::EvictPeers(_)
            | ContainerChange::RemoveUnreachableRoutes(_)
            | ContainerChange::RemoveInterface => return None,
        };
        Some(found)
    }
}
