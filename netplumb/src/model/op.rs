//! Operations on kernel objects. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};

use super::state::{GuardRules, InterfaceConfig, InterfaceRef, Mac, Peer, PrivateKey, PublicKey, Vtep};
use super::tables::{Balancer, Filter};

/// An idempotent operation on one kernel object. Creates, changes or removes the object, whatever its current
/// state.
#[derive(Debug, Clone, PartialEq)]
pub enum Op {
    /// Changes the network's namespace.
    Fabric {
        /// The network.
        network: String,
        /// The change.
        change: FabricChange,
    },
    /// Changes a member's binding namespace, or its port in the network's namespace.
    Binding {
        /// The network.
        network: String,
        /// The member id.
        member: String,
        /// The change.
        change: BindingChange,
    },
    /// Changes the container's namespace.
    Container {
        /// The network.
        network: String,
        /// The member id.
        member: String,
        /// The member's interface.
        interface: InterfaceRef,
        /// The change.
        change: ContainerChange,
    },
}

/// A change in a network's namespace `net-<pn>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FabricChange {
    /// Creates the namespace with its sysctls, and brings up `lo`.
    Namespace {
        /// Alias of `lo`.
        alias: String,
    },
    /// Removes the namespace and everything in it.
    RemoveNamespace,
    /// Creates `br0` without multicast snooping, and brings it up.
    Bridge {
        /// MTU in bytes.
        mtu: u32,
    },
    /// Creates `vxlan0`. Its UDP socket stays in the host's namespace. Changes local address and MTU in
    /// place.
    Vxlan {
        /// VXLAN network identifier.
        vni: u32,
        /// This host's tunnel endpoint.
        local: Vtep,
        /// MTU in bytes.
        mtu: u32,
    },
    /// Removes `vxlan0` with its FDB entries. Needed to change its VNI or port.
    RemoveVxlan,
    /// Adds `vxlan0` to the bridge, sets the port flags, and brings it up.
    VxlanPort,
    /// Sets FDB entries of `vxlan0`.
    FdbEntries(BTreeMap<Mac, Vtep>),
    /// Removes tunnel endpoints from FDB entries of `vxlan0`.
    RemoveFdbEntries(BTreeSet<(Mac, Vtep)>),
    /// Creates the TAP device `link0`, adds it to the bridge, and brings it up.
    Tap {
        /// MTU in bytes.
        mtu: u32,
    },
    /// Sets static FDB entries of the bridge that lead to `link0`.
    TapEntries(BTreeSet<Mac>),
    /// Removes such entries.
    RemoveTapEntries(BTreeSet<Mac>),
}

/// A change in a member's binding namespace `bind-<member>`, or of its port in `br0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BindingChange {
    /// Creates the namespace with its sysctls, and brings up `lo`.
    Namespace {
        /// Alias of `lo`.
        alias: String,
    },
    /// Removes the namespace, and with it `eth0` and the port.
    RemoveNamespace,
    /// Creates the veth between `eth0` and the port.
    Veth {
        /// MAC of `eth0`.
        mac: Mac,
        /// MTU of both ends, in bytes.
        mtu: u32,
    },
    /// Adds the port to the bridge, sets its flags, and brings it up.
    Port,
    /// Sets the static FDB entry of the member.
    LocalFdbEntry {
        /// MAC of `eth0`.
        mac: Mac,
    },
    /// Removes the static FDB entry of a former MAC.
    RemoveLocalFdbEntry {
        /// The former MAC.
        mac: Mac,
    },
    /// Sets the address of `eth0`, removes any other addresses, and brings the interface up.
    Ethernet {
        /// The member's address with the subnet's prefix length.
        address: Ipv4Net,
    },
    /// Sets `eth0` down, so that no packet reaches the member.
    EthernetDown,
    /// Sets permanent neighbour entries.
    Neighbours(BTreeMap<Ipv4Addr, Mac>),
    /// Removes neighbour entries.
    RemoveNeighbours(BTreeSet<Ipv4Addr>),
}

/// A change in a container's namespace.
#[derive(Debug, Clone, PartialEq)]
pub enum ContainerChange {
    /// Brings up `lo`.
    Loopback,
    /// Adds `unreachable` routes with the lowest priority. They keep packets from leaving unencrypted while the
    /// WireGuard interface is missing.
    UnreachableRoutes(BTreeSet<IpNet>),
    /// Removes `unreachable` routes.
    RemoveUnreachableRoutes(BTreeSet<IpNet>),
    /// Sets the member's firewall rules.
    Guard(GuardRules),
    /// Starts counting the member's connections. The counters are removed with the guard.
    FlowCounters,
    /// Removes the member's firewall rules, with all its tables.
    RemoveGuard,
    /// Sets the destinations of stable addresses, and ends UDP flows to former ones.
    Balancer {
        /// The new content.
        balancer: Arc<Balancer>,
        /// Also routes the stable addresses through the interface, from this address.
        source: Option<Ipv4Addr>,
        /// The container has no balancer yet, so nothing can lead to a wrong member if this fails.
        is_first: bool,
    },
    /// Removes the balancer. The route stays, so that packets to a cached address do not leave the container.
    RemoveBalancer,
    /// Sets the filter.
    Filter(Arc<Filter>),
    /// Removes the filter.
    RemoveFilter,
    /// Stands for the new peers that a member does not get while the agent lacks its rules. Always fails.
    AwaitRules,
    /// Creates the WireGuard interface with its key and port. The new interface is down and has no addresses or peers.
    Interface {
        /// UDP port in the binding namespace.
        port: u16,
        /// Key, MTU and addresses.
        config: InterfaceConfig,
    },
    /// Removes the WireGuard interface.
    RemoveInterface,
    /// Sets the interface's private key. Connections continue.
    InterfaceKey(PrivateKey),
    /// Sets the interface's MTU, in bytes.
    InterfaceMtu(u32),
    /// Makes the kernel handle received packets without a thread for each peer.
    StopPeerThreads,
    /// Adds an address to the interface, as /32 or /128.
    Address(IpNet),
    /// Removes an address from the interface.
    RemoveAddress(IpNet),
    /// Brings up the interface.
    InterfaceUp,
    /// Sets a route through the interface.
    Route {
        /// The subnet or the ULA prefix.
        destination: IpNet,
        /// The member's address.
        source: IpAddr,
    },
    /// Removes a route through the interface.
    RemoveRoute(IpNet),
    /// Adds or changes peers. Other peers stay.
    Peers(BTreeMap<PublicKey, Peer>),
    /// Gives peers new keys. Maps each former key to the new key and the peer's settings. Connections continue.
    ReplacePeers(BTreeMap<PublicKey, (PublicKey, Peer)>),
    /// Removes peers.
    RemovePeers(BTreeSet<PublicKey>),
    /// Removes peers whose addresses pass to other members, before a table gives those addresses a new meaning.
    EvictPeers(BTreeSet<PublicKey>),
}

impl Op {
    /// The network that the op belongs to.
    pub fn network(&self) -> &str {
        match self {
            Op::Fabric { network, .. } | Op::Binding { network, .. } | Op::Container { network, .. } => {
                network
            }
        }
    }

    /// The member that the op belongs to. None if it concerns the whole network.
    pub fn member(&self) -> Option<&str> {
        match self {
            Op::Fabric { .. } => None,
            Op::Binding { member, .. } | Op::Container { member, .. } => Some(member),
        }
    }

    /// Whether the op concerns only the member's IPv6 address or route. The member works without IPv6.
    pub fn is_ipv6_only(&self) -> bool {
        let Op::Container { change, .. } = self else { return false };
        matches!(
            change,
            ContainerChange::Address(IpNet::V6(_)) | ContainerChange::Route { destination: IpNet::V6(_), .. }
        )
    }

    /// Whether it gives a container stable addresses. A failure changes nothing.
    pub fn is_first_balancer(&self) -> bool {
        matches!(self, Op::Container { change: ContainerChange::Balancer { is_first: true, .. }, .. })
    }

    /// Whether the member works even if this op fails.
    pub fn is_optional(&self) -> bool {
        self.is_ipv6_only()
            || self.is_first_balancer()
            || matches!(
                self,
                Op::Container {
                    change: ContainerChange::StopPeerThreads | ContainerChange::FlowCounters,
                    ..
                }
            )
    }

    /// Name of the operation in reports and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Op::Fabric { change, .. } => match change {
                FabricChange::Namespace { .. } => "network-namespace",
                FabricChange::RemoveNamespace => "remove-network-namespace",
                FabricChange::Bridge { .. } => "bridge",
                FabricChange::Vxlan { .. } => "vxlan",
                FabricChange::RemoveVxlan => "remove-vxlan",
                FabricChange::VxlanPort => "vxlan-port",
                FabricChange::FdbEntries(_) => "fdb",
                FabricChange::RemoveFdbEntries(_) => "remove-fdb",
                FabricChange::Tap { .. } => "tap",
                FabricChange::TapEntries(_) => "tap-fdb",
                FabricChange::RemoveTapEntries(_) => "remove-tap-fdb",
            },
            Op::Binding { change, .. } => match change {
                BindingChange::Namespace { .. } => "binding-namespace",
                BindingChange::RemoveNamespace => "remove-binding-namespace",
                BindingChange::Veth { .. } => "veth",
                BindingChange::Port => "port",
                BindingChange::LocalFdbEntry { .. } => "local-fdb",
                BindingChange::RemoveLocalFdbEntry { .. } => "remove-local-fdb",
                BindingChange::Ethernet { .. } => "binding-address",
                BindingChange::EthernetDown => "binding-down",
                BindingChange::Neighbours(_) => "neighbours",
                BindingChange::RemoveNeighbours(_) => "remove-neighbours",
            },
            Op::Container { change, .. } => change.kind(),
        }
    }

    /// Whether it sets a member's firewall rules.
    pub fn is_guard(&self) -> bool {
        matches!(self, Op::Container { change: ContainerChange::Guard(_), .. })
    }

    /// Whether the op writes one of the tables that a member has beside its guard.
    pub fn is_own_table(&self) -> bool {
        use ContainerChange::{Balancer, Filter, FlowCounters};
        matches!(self, Op::Container { change: Filter(_) | Balancer { source: None, .. } | FlowCounters, .. })
    }

    /// Whether the member's remaining ops must be skipped if this op fails, because they would also fail or leave the
    /// container unprotected. If this op concerns a whole network, the network's remaining ops are skipped.
    pub fn is_essential(&self) -> bool {
        match self {
            Op::Fabric { change, .. } => !matches!(
                change,
                FabricChange::FdbEntries(_)
                    | FabricChange::RemoveFdbEntries(_)
                    | FabricChange::Tap { .. }
                    | FabricChange::TapEntries(_)
                    | FabricChange::RemoveTapEntries(_)
                    | FabricChange::RemoveNamespace
            ),
            Op::Binding { change, .. } => !matches!(
                change,
                BindingChange::Neighbours(_)
                    | BindingChange::RemoveNeighbours(_)
                    | BindingChange::RemoveLocalFdbEntry { .. }
                    | BindingChange::RemoveNamespace
            ),
            Op::Container { change, .. } => change.is_essential(),
        }
    }
}

impl ContainerChange {
    /// As [`Op::is_essential`].
    pub(crate) fn is_essential(&self) -> bool {
        match self {
            ContainerChange::Address(address) => matches!(address, IpNet::V4(_)),
            ContainerChange::Balancer { is_first, .. } => !is_first,
            ContainerChange::Loopback
            | ContainerChange::UnreachableRoutes(_)
            | ContainerChange::Guard(_)
            | ContainerChange::RemoveBalancer
            | ContainerChange::Filter(_)
            | ContainerChange::AwaitRules
            | ContainerChange::EvictPeers(_)
            | ContainerChange::Interface { .. }
            | ContainerChange::RemoveInterface
            | ContainerChange::InterfaceUp => true,
            _ => false,
        }
    }

    /// Whether the change is a removal that counts as done if the namespace no longer exists.
    pub(crate) fn is_removal(&self) -> bool {
        matches!(self, ContainerChange::RemoveUnreachableRoutes(_) | ContainerChange::RemoveGuard)
    }

    /// Whether the change runs entirely in the container's namespace.
    pub(crate) fn runs_in_container(&self) -> bool {
        !matches!(
            self,
            ContainerChange::Interface { .. }
                | ContainerChange::RemoveInterface
                | ContainerChange::InterfaceKey(_)
                | ContainerChange::StopPeerThreads
                | ContainerChange::Peers(_)
                | ContainerChange::ReplacePeers(_)
                | ContainerChange::RemovePeers(_)
                | ContainerChange::EvictPeers(_)
        )
    }

    pub(crate) fn kind(&self) -> &'static str {
        match self {
            ContainerChange::Loopback => "loopback",
            ContainerChange::UnreachableRoutes(_) => "unreachable",
            ContainerChange::RemoveUnreachableRoutes(_) => "remove-unreachable",
            ContainerChange::Guard(_) => "guard",
            ContainerChange::FlowCounters => "flow-counters",
            ContainerChange::RemoveGuard => "remove-guard",
            ContainerChange::Balancer { .. } => "balancer",
            ContainerChange::RemoveBalancer => "remove-balancer",
            ContainerChange::Filter(_) => "filter",
            ContainerChange::RemoveFilter => "remove-filter",
            ContainerChange::AwaitRules => "await-rules",
            ContainerChange::EvictPeers(_) => "evict-peers",
            ContainerChange::Interface { .. } => "interface",
            ContainerChange::RemoveInterface => "remove-interface",
            ContainerChange::InterfaceKey(_) => "interface-key",
            ContainerChange::InterfaceMtu(_) => "interface-mtu",
            ContainerChange::StopPeerThreads => "stop-peer-threads",
            ContainerChange::Address(_) => "address",
            ContainerChange::RemoveAddress(_) => "remove-address",
            ContainerChange::InterfaceUp => "interface-up",
            ContainerChange::Route { .. } => "route",
            ContainerChange::RemoveRoute(_) => "remove-route",
            ContainerChange::Peers(_) => "peers",
            ContainerChange::ReplacePeers(_) => "replace-peers",
            ContainerChange::RemovePeers(_) => "remove-peers",
        }
    }
}
