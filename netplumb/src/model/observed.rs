//! The observed state of the kernel, and how each operation changes it. Pure.
//!
//! [`Observed::apply`] models the kernel. [`crate::MemoryKernel`] runs on this model, and a
//! [`crate::Reconciler`] uses it to track its own changes.

mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use blake2::{Blake2s256, Digest};
use ipnet::{IpNet, Ipv4Net};

pub use peers::PeerTable;

use super::op::{BindingChange, ContainerChange, FabricChange, Op};
use super::state::{AllowedIps, GuardRules, Mac, Peer, PublicKey, SmallSet, Vtep};
use super::tables::{Balancer, Filter, Installed, STABLE_RANGE};

/// The observed state of owned objects.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observed {
    /// The state of each network, by name.
    pub networks: BTreeMap<String, ObservedNetwork>,
}

/// The observed state of one network.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedNetwork {
    /// The network's namespace `net-<pn>`. None if it does not exist.
    pub fabric: Option<ObservedFabric>,
    /// The state of each member, by member id.
    pub members: BTreeMap<String, ObservedMember>,
}

/// The objects in a network's namespace.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedFabric {
    /// Alias of `lo`.
    pub alias: String,
    /// IPv6, forwarding, bridge netfilter and ICMP redirects are disabled.
    pub sysctls_ok: bool,
    /// The bridge `br0`.
    pub bridge: Option<Bridge>,
    /// The VXLAN device `vxlan0`.
    pub vxlan: Option<Vxlan>,
    /// Members' ports and the TAP device, by interface name.
    pub ports: BTreeMap<String, BridgePort>,
    /// FDB entries of `vxlan0`. Frames to a MAC with two endpoints are duplicated.
    pub fdb: BTreeMap<Mac, SmallSet<Vtep>>,
    /// Static FDB entries of `br0`: the port of each local member, and [`TAP`] for those that links reach.
    pub local_fdb: BTreeMap<Mac, String>,
}

/// The bridge `br0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bridge {
    /// MTU in bytes.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// Multicast snooping, which sends IGMP and MLD queries.
    pub snooping: bool,
}

/// The VXLAN device `vxlan0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vxlan {
    /// VXLAN network identifier.
    pub vni: u32,
    /// This host's tunnel endpoint.
    pub local: Vtep,
    /// The device learns FDB entries. Independent of the bridge port's flag.
    pub learning: bool,
    /// Its bridge port.
    pub port: BridgePort,
}

/// A port of `br0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BridgePort {
    /// MTU in bytes.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// Whether the link is attached to the bridge.
    pub in_bridge: bool,
    /// Forwarding flags.
    pub flags: PortFlags,
}

/// Forwarding flags of a bridge port (IFLA_BRPORT_*).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortFlags {
    /// Learn FDB entries from source MACs. A forged frame could then move a member's entry.
    pub learning: bool,
    /// Forward unicast frames to unknown MACs.
    pub flood: bool,
    /// Forward multicast frames.
    pub mcast_flood: bool,
    /// Forward broadcast frames.
    pub bcast_flood: bool,
}

impl PortFlags {
    /// Flags of a new port.
    pub const DEFAULT: PortFlags =
        PortFlags { learning: true, flood: true, mcast_flood: true, bcast_flood: true };
    /// Flags of a member's port: forwards only frames that have an FDB entry.
    pub const MEMBER: PortFlags =
        PortFlags { learning: false, flood: false, mcast_flood: false, bcast_flood: false };
    /// Flags of `vxlan0`. The bridge floods frames for unknown MACs to it, and it drops them unless its own FDB has an
    /// entry.
    pub const VXLAN: PortFlags = PortFlags { flood: true, ..PortFlags::MEMBER };
}

/// The observed state of one member.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedMember {
    /// The binding namespace `bind-<member>`. None if it does not exist.
    pub binding: Option<ObservedBinding>,
    /// The member's objects in its container. None if the container's namespace no longer exists.
    pub container: Option<ObservedContainer>,
}

/// The objects in a binding namespace.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedBinding {
    /// Alias of `lo`.
    pub alias: String,
    /// As [`ObservedFabric::sysctls_ok`].
    pub sysctls_ok: bool,
    /// `eth0`, the peer of the member's bridge port.
    pub ethernet: Option<Ethernet>,
    /// Permanent neighbour entries of `eth0`.
    pub neighbours: BTreeMap<Ipv4Addr, Mac>,
}

/// `eth0` of a binding namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ethernet {
    /// Its MAC.
    pub mac: Mac,
    /// MTU in bytes.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// IPv4 addresses.
    pub addresses: BTreeSet<Ipv4Net>,
}

/// A member's objects in its container.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedContainer {
    /// IPv6 is available. Individual interfaces may still have it disabled.
    pub ipv6: bool,
    /// A program such as gVisor handles the container's packets in place of the kernel, so nftables sees none of them.
    pub bypasses_kernel: bool,
    /// `lo` is up.
    pub loopback: bool,
    /// Our `unreachable` routes.
    pub unreachable: BTreeSet<IpNet>,
    /// The member's firewall rules.
    pub guard: Option<GuardRules>,
    /// The table of its flow counters exists.
    pub counts_flows: bool,
    /// The table of stable addresses.
    pub balancer: Option<Installed<Balancer>>,
    /// The table of rules between apps.
    pub filter: Option<Installed<Filter>>,
    /// The WireGuard interface.
    pub interface: Option<ObservedInterface>,
    /// Our routes through the interface, with their source addresses.
    pub routes: BTreeMap<IpNet, IpAddr>,
}

/// A WireGuard interface.
#[derive(Debug, Clone, PartialEq)]
pub struct ObservedInterface {
    /// MTU in bytes.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// Its public key. None without a private key.
    pub public_key: Option<PublicKey>,
    /// UDP port in the binding namespace.
    pub port: u16,
    /// The kernel starts a thread for each peer.
    pub has_peer_threads: bool,
    /// Addresses, without link-local ones.
    pub addresses: BTreeSet<IpNet>,
    /// Peers by public key.
    pub peers: PeerTable,
}

/// A peer of a WireGuard interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedPeer {
    /// Address and port. None if another program added the peer without them.
    pub endpoint: Option<SocketAddrV4>,
    /// Allowed IPs. A prefix is represented by its network address.
    pub allowed_ips: AllowedIps,
}

impl From<&Peer> for ObservedPeer {
    fn from(peer: &Peer) -> Self {
        ObservedPeer { endpoint: Some(peer.endpoint), allowed_ips: peer.allowed_ips.clone() }
    }
}

/// Name of a network's TAP device.
pub const TAP: &str = "link0";

/// Name of a member's bridge port: 15 bytes, derived from the member id.
pub fn port_name(member: &str) -> String {
    let hash = Blake2s256::digest(member);
    hash[..7].iter().fold("v".to_owned(), |name, byte| name + &format!("{byte:02x}"))
}

impl Observed {
    /// Updates the state as `op` does when it succeeds. Ignores ops on objects whose parent does not exist.
    pub fn apply(&mut self, op: &Op) {
        self.networks.entry(op.network().to_owned()).or_default().apply(op);
    }
}

impl ObservedNetwork {
    /// As [`Observed::apply`], for an op of this network.
    pub(crate) fn apply(&mut self, op: &Op) {
        match op {
            Op::Fabric { change, .. } => self.apply_fabric(change),
            Op::Binding { member, change, .. } => self.apply_member(member, change),
            Op::Container { member, change, .. } => {
                if let Some(container) = &mut self.members.entry(member.clone()).or_default().container {
                    container.apply(change);
                }
            }
        }
    }

    fn apply_fabric(&mut self, change: &FabricChange) {
        match (change, &mut self.fabric) {
            (FabricChange::Namespace { alias }, fabric) => {
                let fabric = fabric.get_or_insert_default();
                (fabric.alias, fabric.sysctls_ok) = (alias.clone(), true);
            }
            (FabricChange::RemoveNamespace, fabric) => {
                *fabric = None;
                self.members
                    .values_mut()
                    .filter_map(|m| m.binding.as_mut())
                    .for_each(ObservedBinding::remove_ethernet);
            }
            (_, Some(fabric)) => fabric.apply(change),
            (_, None) => {}
        }
    }

    fn apply_member(&mut self, id: &str, change: &BindingChange) {
        let member = self.members.entry(id.to_owned()).or_default();
        match (change, &mut member.binding, &mut self.fabric) {
            (BindingChange::Namespace { alias }, binding, _) => {
                let binding = binding.get_or_insert_default();
                (binding.alias, binding.sysctls_ok) = (alias.clone(), true);
            }
            (BindingChange::RemoveNamespace, binding, fabric) => {
                *binding = None;
                if let Some(fabric) = fabric {
                    fabric.remove_port(&port_name(id));
                }
            }
            (BindingChange::Veth { mac, mtu }, Some(binding), Some(fabric)) => {
                binding.apply_veth(*mac, *mtu);
                fabric.apply_veth(&port_name(id), *mtu);
            }
            (
                BindingChange::Port
                | BindingChange::LocalFdbEntry { .. }
                | BindingChange::RemoveLocalFdbEntry { .. },
                _,
                Some(fabric),
            ) => {
                fabric.apply_port(&port_name(id), change);
            }
            (_, Some(binding), _) => binding.apply(change),
            _ => {}
        }
    }
}

impl ObservedFabric {
    fn apply(&mut self, change: &FabricChange) {
        match change {
            FabricChange::Bridge { mtu } => {
                self.bridge = Some(Bridge { mtu: *mtu, up: true, snooping: false })
            }
            FabricChange::Vxlan { vni, local, mtu } => {
                let port = BridgePort {
                    mtu: *mtu,
                    ..self.vxlan.map_or(BridgePort::new_port(*mtu), |vxlan| vxlan.port)
                };
                self.vxlan = Some(Vxlan { vni: *vni, local: *local, learning: false, port });
            }
            FabricChange::RemoveVxlan => {
                self.vxlan = None;
                self.fdb.clear();
            }
            FabricChange::VxlanPort => {
                if let (Some(vxlan), Some(_)) = (&mut self.vxlan, &self.bridge) {
                    vxlan.port =
                        BridgePort { up: true, in_bridge: true, flags: PortFlags::VXLAN, ..vxlan.port };
                }
            }
            FabricChange::FdbEntries(entries) if self.vxlan.is_some() => {
                self.fdb.extend(entries.iter().map(|(mac, vtep)| (*mac, SmallSet::from([*vtep]))));
            }
            FabricChange::RemoveFdbEntries(entries) => {
                self.fdb.retain(|mac, endpoints| {
                    endpoints.retain(|vtep| !entries.contains(&(*mac, *vtep)));
                    !endpoints.is_empty()
                });
            }
            FabricChange::Tap { mtu } => {
                self.apply_veth(TAP, *mtu);
                self.apply_port(TAP, &BindingChange::Port);
            }
            FabricChange::TapEntries(macs) => {
                macs.iter().for_each(|mac| self.apply_port(TAP, &BindingChange::LocalFdbEntry { mac: *mac }));
            }
            FabricChange::RemoveTapEntries(macs) => {
                self.local_fdb.retain(|mac, port| port != TAP || !macs.contains(mac))
            }
            FabricChange::FdbEntries(_) | FabricChange::Namespace { .. } | FabricChange::RemoveNamespace => {}
        }
    }

    fn apply_veth(&mut self, name: &str, mtu: u32) {
        self.ports.entry(name.to_owned()).or_insert(BridgePort::new_port(mtu)).mtu = mtu;
    }

    fn apply_port(&mut self, name: &str, change: &BindingChange) {
        let Some(port) = self.ports.get_mut(name) else { return };
        match change {
            BindingChange::Port if self.bridge.is_some() => {
                *port = BridgePort { up: true, in_bridge: true, flags: PortFlags::MEMBER, ..*port };
            }
            BindingChange::LocalFdbEntry { mac } if port.in_bridge => {
                self.local_fdb.insert(*mac, name.to_owned());
            }
            BindingChange::RemoveLocalFdbEntry { mac }
                if self.local_fdb.get(mac).is_some_and(|p| p == name) =>
            {
                self.local_fdb.remove(mac);
            }
            _ => {}
        }
    }

    /// Removes a port together with its FDB entries.
    fn remove_port(&mut self, name: &str) {
        self.ports.remove(name);
        self.local_fdb.retain(|_, port| port != name);
    }
}

impl BridgePort {
    /// A new port that is not in the bridge yet.
    fn new_port(mtu: u32) -> BridgePort {
        BridgePort { mtu, up: false, in_bridge: false, flags: PortFlags::DEFAULT }
    }
}

impl ObservedBinding {
    fn apply(&mut self, change: &BindingChange) {
        let Some(ethernet) = &mut self.ethernet else { return };
        match change {
            BindingChange::Ethernet { address } => {
                (ethernet.up, ethernet.addresses) = (true, BTreeSet::from([*address]));
            }
            BindingChange::EthernetDown => {
                ethernet.up = false;
                self.neighbours.clear();
            }
            BindingChange::Neighbours(entries) if entries.len() < self.neighbours.len() / 16 => {
                self.neighbours.extend(entries)
            }
            // Use `append` rather than `extend`: it packs the B-tree's nodes fully, halving the map's memory use.
            BindingChange::Neighbours(entries) => self.neighbours.append(&mut entries.clone()),
            BindingChange::RemoveNeighbours(entries) => {
                entries.iter().for_each(|address| _ = self.neighbours.remove(address))
            }
            _ => {}
        }
    }

    fn apply_veth(&mut self, mac: Mac, mtu: u32) {
        let new = Ethernet { mac, mtu, up: false, addresses: BTreeSet::new() };
        let ethernet = self.ethernet.get_or_insert(new);
        if ethernet.mac != mac {
            self.neighbours.clear();
        }
        (ethernet.mac, ethernet.mtu) = (mac, mtu);
    }

    /// Removes `eth0`, because the other end of the veth was removed.
    fn remove_ethernet(&mut self) {
        self.ethernet = None;
        self.neighbours.clear();
    }
}

impl ObservedContainer {
    fn apply(&mut self, change: &ContainerChange) {
        match change {
            ContainerChange::Loopback => self.loopback = true,
            ContainerChange::UnreachableRoutes(prefixes) => self.unreachable.extend(prefixes),
            ContainerChange::RemoveUnreachableRoutes(prefixes) => {
                self.unreachable.retain(|p| !prefixes.contains(p))
            }
            ContainerChange::Guard(rules) => self.guard = Some(rules.clone()),
            ContainerChange::FlowCounters => self.counts_flows = true,
            ContainerChange::RemoveGuard => {
                (self.guard, self.counts_flows, self.balancer, self.filter) = (None, false, None, None);
            }
            ContainerChange::Balancer { balancer, source, .. } => {
                self.balancer = Some(Installed::Known(balancer.clone()));
                self.routes.extend(source.map(|source| (IpNet::V4(STABLE_RANGE), IpAddr::V4(source))));
                self.unreachable.extend(source.map(|_| IpNet::V4(STABLE_RANGE)));
            }
            ContainerChange::RemoveBalancer => self.balancer = None,
            ContainerChange::Filter(filter) => self.filter = Some(Installed::Known(filter.clone())),
            ContainerChange::RemoveFilter => self.filter = None,
            ContainerChange::Interface { port, config } => {
                self.interface = Some(ObservedInterface {
                    mtu: config.mtu,
                    up: false,
                    public_key: Some(config.private_key.public()),
                    port: *port,
                    has_peer_threads: false,
                    addresses: BTreeSet::new(),
                    peers: PeerTable::default(),
                });
            }
            ContainerChange::RemoveInterface => {
                self.interface = None;
                self.routes.clear();
            }
            _ => self.apply_to_interface(change),
        }
    }

    fn apply_to_interface(&mut self, change: &ContainerChange) {
        let Some(device) = &mut self.interface else { return };
        match change {
            ContainerChange::InterfaceKey(key) => device.public_key = Some(key.public()),
            ContainerChange::InterfaceMtu(mtu) => device.mtu = *mtu,
            ContainerChange::StopPeerThreads => device.has_peer_threads = false,
            ContainerChange::InterfaceUp => device.up = true,
            ContainerChange::Address(address) => _ = device.addresses.insert(*address),
            ContainerChange::RemoveAddress(address) => {
                device.addresses.remove(address);
                self.routes.retain(|_, source| *source != address.addr());
            }
            ContainerChange::Route { destination, source } => _ = self.routes.insert(*destination, *source),
            ContainerChange::RemoveRoute(destination) => _ = self.routes.remove(destination),
            ContainerChange::Peers(peers) => {
                device.peers.extend(peers.iter().map(|(key, peer)| (*key, peer.into())));
            }
            ContainerChange::ReplacePeers(peers) => {
                device.peers.remove_all(&peers.keys().copied().collect());
                device.peers.extend(peers.values().map(|(key, peer)| (*key, peer.into())));
            }
            ContainerChange::RemovePeers(peers) | ContainerChange::EvictPeers(peers) => {
                device.peers.remove_all(peers)
            }
            _ => {}
        }
    }
}
