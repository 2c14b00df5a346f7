//! Compares observed and desired state: the network's own objects, then those of each member. Pure.

mod fabric;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

use crate::model::observed::{
    BridgePort, Observed, ObservedBinding, ObservedContainer, ObservedFabric, ObservedInterface,
    ObservedMember, ObservedNetwork, PeerTable, PortFlags, port_name,
};
use crate::model::op::{BindingChange, ContainerChange, FabricChange, Op};
use crate::model::state::{
    Desired, InterfaceConfig, InterfaceRef, Mac, Member, Network, OwnedMember, OwnedObjects, Peer,
};
use crate::model::tables::{STABLE_RANGE, Tables};
use crate::plan::container::DesiredContainer;
use crate::plan::peers::{self, Baseline, PeerChanges, PeerDelta, PeerNews};
use crate::plan::{Plan, Prune, tables};

/// Maximum number of entries or peers in one op. Keeps each op short.
const CHUNK: usize = 256;

/// Plans the ops that turn `observed` into `desired`. Only looks at objects in `owned`: networks and members
/// that are not in the journal yet are left out.
pub fn diff(observed: &Observed, desired: &Desired, owned: &OwnedObjects, prune: Prune) -> Plan {
    let empty = ObservedNetwork::default();
    let networks = owned.networks.iter().map(|(name, owned)| NetworkInput {
        name,
        observed: observed.networks.get(name).unwrap_or(&empty),
        desired: desired.networks.get(name).map(|network| &**network),
        owned,
        baseline: None,
    });
    diff_networks(networks, prune)
}

/// What the ops of one network are planned from.
pub(crate) struct NetworkInput<'a> {
    pub(crate) name: &'a str,
    pub(crate) observed: &'a ObservedNetwork,
    /// None if the network is to be removed.
    pub(crate) desired: Option<&'a Network>,
    pub(crate) owned: &'a BTreeMap<String, OwnedMember>,
    /// Gives the same plan, but faster.
    pub(crate) baseline: Option<&'a Baseline>,
}

/// As [`diff`], for these networks.
pub(crate) fn diff_networks<'a>(networks: impl IntoIterator<Item = NetworkInput<'a>>, prune: Prune) -> Plan {
    let mut plan = PlanStages::default();
    for input in networks {
        let mut diff = NetworkDiff { network: input.name, prune, stages: &mut plan };
        match input.desired {
            Some(network) => diff.network(input.observed, network, input.owned, input.baseline),
            None => diff.remove_network(input.observed, input.owned),
        }
    }

    let PlanStages { removals, former_peers, additions, neighbours, peers } = plan;
    Plan { ops: [removals, former_peers, additions, neighbours, peers].into_iter().flatten().collect() }
}

/// The ops of all networks by stage.
#[derive(Default)]
struct PlanStages {
    removals: Vec<Op>,
    /// These removals are applied in batches.
    former_peers: Vec<Op>,
    additions: Vec<Op>,
    /// Neighbours and peers come last, when all interfaces exist, and are applied in batches.
    neighbours: Vec<Op>,
    peers: Vec<Op>,
}

/// Plans one network.
struct NetworkDiff<'a> {
    network: &'a str,
    prune: Prune,
    stages: &'a mut PlanStages,
}

impl NetworkDiff<'_> {
    fn remove_network(&mut self, current: &ObservedNetwork, owned_members: &BTreeMap<String, OwnedMember>) {
        for (id, owned_member) in owned_members {
            self.remove_absent_member(current, id, owned_member);
        }
        if current.fabric.is_some() {
            self.remove_fabric(FabricChange::RemoveNamespace);
        }
    }

    fn network(
        &mut self,
        current: &ObservedNetwork,
        network: &Network,
        owned_members: &BTreeMap<String, OwnedMember>,
        baseline: Option<&Baseline>,
    ) {
        let leaving = owned_members.iter().filter(|(id, _)| !network.members.contains_key(*id));
        for (id, owned_member) in leaving {
            self.remove_absent_member(current, id, owned_member);
        }
        self.fabric(current.fabric.as_ref(), &network.fabric);
        let (absent, delta) = (ObservedMember::default(), baseline.map(|baseline| baseline.delta(network)));
        let mut port_macs = BTreeMap::<&str, Vec<Mac>>::new();
        for (mac, port) in current.fabric.iter().flat_map(|fabric| &fabric.local_fdb) {
            port_macs.entry(port).or_default().push(*mac);
        }
        for (id, member) in network.members.iter().filter(|(id, _)| owned_members.contains_key(*id)) {
            let interface = InterfaceRef { netns: member.netns.clone(), ifname: member.ifname.clone() };
            let delta =
                delta.as_ref().filter(|_| baseline.is_some_and(|baseline| baseline.covers(id, member)));
            let mut diff = MemberDiff { id, interface: &interface, delta, port_macs: &port_macs, diff: self };
            diff.member(current.members.get(id).unwrap_or(&absent), current.fabric.as_ref(), member, network);
        }
    }

    fn remove_absent_member(&mut self, current: &ObservedNetwork, id: &str, owned_member: &OwnedMember) {
        let Some(member) = current.members.get(id) else { return };
        let mut diff = MemberDiff {
            id,
            interface: &owned_member.interface,
            delta: None,
            port_macs: &BTreeMap::new(),
            diff: self,
        };
        if let Some(container) = &member.container {
            diff.remove_container_objects(container);
        }
        if member.binding.is_some() {
            diff.remove_from_binding(BindingChange::RemoveNamespace);
        }
    }

    fn remove_fabric(&mut self, change: FabricChange) {
        self.stages.removals.push(Op::Fabric { network: self.network.to_owned(), change });
    }

    fn add_fabric(&mut self, change: FabricChange) {
        self.stages.additions.push(Op::Fabric { network: self.network.to_owned(), change });
    }
}

/// Plans one member.
struct MemberDiff<'a, 'b> {
    id: &'a str,
    interface: &'a InterfaceRef,
    delta: Option<&'a PeerDelta>,
    /// The bridge's FDB entries, by port.
    port_macs: &'a BTreeMap<&'a str, Vec<Mac>>,
    diff: &'a mut NetworkDiff<'b>,
}

impl MemberDiff<'_, '_> {
    fn member(
        &mut self,
        current: &ObservedMember,
        fabric: Option<&ObservedFabric>,
        member: &Member,
        network: &Network,
    ) {
        let binding = current.binding.as_ref();
        if current.container.as_ref().is_some_and(|container| container.bypasses_kernel) {
            // No filter would apply in this container, so nothing may reach it.
            if binding.and_then(|binding| binding.ethernet.as_ref()).is_some_and(|ethernet| ethernet.up) {
                self.remove_from_binding(BindingChange::EthernetDown);
            }
            return;
        }

        let alias = &network.fabric.alias;
        if binding.is_none_or(|current| current.alias != *alias || !current.sysctls_ok) {
            self.add_to_binding(BindingChange::Namespace { alias: alias.clone() });
        }
        self.veth(binding, fabric, member, network);
        match &current.container {
            Some(container) if member.awaiting_runtime => {
                self.staged_interface(container, binding, member, network)
            }
            Some(container) => self.container(container, binding, member, network),
            // The namespace is gone. This op reports that error, and the member's remaining ops are skipped.
            None => self.add_to_container(ContainerChange::Loopback),
        }
    }

    fn veth(
        &mut self,
        binding: Option<&ObservedBinding>,
        fabric: Option<&ObservedFabric>,
        member: &Member,
        network: &Network,
    ) {
        let (mac, mtu) = (member.mac, network.fabric.mtu);
        let name = port_name(self.id);
        let port = fabric.and_then(|fabric| fabric.ports.get(&name));
        let ethernet = binding.and_then(|current| current.ethernet.as_ref()).filter(|_| port.is_some());
        if ethernet.is_none_or(|current| (current.mac, current.mtu) != (mac, mtu))
            || port.is_some_and(|port| port.mtu != mtu)
        {
            self.add_to_binding(BindingChange::Veth { mac, mtu });
        }
        let port = port.filter(|_| ethernet.is_some());
        let expected = BridgePort { up: true, in_bridge: true, flags: PortFlags::MEMBER, mtu };
        let bridged = fabric.is_some_and(|fabric| fabric.bridge.is_some());
        let kept = port.is_some_and(|port| BridgePort { mtu, ..*port } == expected) && bridged;
        if !kept {
            self.add_to_binding(BindingChange::Port);
        }
        let entries = fabric.map(|fabric| &fabric.local_fdb);
        if !kept || entries.and_then(|entries| entries.get(&mac)) != Some(&name) {
            self.add_to_binding(BindingChange::LocalFdbEntry { mac });
        }
        for mac in self.port_macs.get(&*name).into_iter().flatten().filter(|other| **other != mac) {
            self.remove_from_binding(BindingChange::RemoveLocalFdbEntry { mac: *mac });
        }
        let address = Ipv4Net::new_assert(member.address, member.subnet.prefix_len());
        if ethernet.is_none_or(|current| !current.up || current.addresses != BTreeSet::from([address])) {
            self.add_to_binding(BindingChange::Ethernet { address });
        }
        // Changing the MAC address flushes the neighbour table, so treat the table as empty in that case.
        let empty = BTreeMap::new();
        let kept = ethernet.is_some_and(|current| current.mac == mac);
        self.neighbours(
            binding.filter(|_| kept).map_or(&empty, |current| &current.neighbours),
            member,
            network,
        );
    }

    fn neighbours(&mut self, existing: &BTreeMap<Ipv4Addr, Mac>, member: &Member, network: &Network) {
        let delta = self.delta.filter(|_| !existing.is_empty());
        let wanted =
            || peers::compared(member, network, delta).map(|(_, peer)| (*peer.endpoint.ip(), peer.mac));
        let missing = wanted().filter(|(address, mac)| existing.get(address) != Some(mac));
        for chunk in chunks::<_, BTreeMap<_, _>>(missing) {
            self.add_to_binding(BindingChange::Neighbours(chunk));
        }
        if self.diff.prune == Prune::All && !existing.is_empty() {
            let wanted: BTreeSet<Ipv4Addr> = wanted().map(|(address, _)| address).collect();
            let mut stale: BTreeSet<Ipv4Addr> = match delta {
                Some(delta) => delta.before.values().map(|peer| *peer.endpoint.ip()).collect(),
                None => existing.keys().copied().collect(),
            };
            stale.retain(|address| !wanted.contains(address) && existing.contains_key(address));
            for chunk in chunks(stale) {
                self.remove_from_binding(BindingChange::RemoveNeighbours(chunk));
            }
        }
    }

    /// Plans an interface that is staged in the host's namespace for the container runtime. The interface is created
    /// together with the binding namespace. If it is missing later, the runtime has moved it into the container.
    fn staged_interface(
        &mut self,
        current: &ObservedContainer,
        binding: Option<&ObservedBinding>,
        member: &Member,
        network: &Network,
    ) {
        if current.interface.is_none() && binding.is_some() {
            return;
        }
        let target = DesiredContainer::of(member, false);
        let kept = self.interface(current.interface.as_ref(), binding.is_some(), member, &target);
        // The runtime starts the container before the agent can install a filter in it.
        if !network.tables.filters.get(self.id).is_some_and(|filter| filter.enforces) {
            self.peers(kept, binding, (member, network), false);
        } else if let Some(ObservedInterface { peers, .. }) = kept.filter(|kept| !kept.peers.is_empty()) {
            self.remove_from_container(ContainerChange::EvictPeers(peers.keys().copied().collect()));
        }
    }

    fn container(
        &mut self,
        current: &ObservedContainer,
        binding: Option<&ObservedBinding>,
        member: &Member,
        network: &Network,
    ) {
        let target = DesiredContainer::of(member, current.ipv6);
        if !current.loopback {
            self.add_to_container(ContainerChange::Loopback);
        }
        let missing: BTreeSet<IpNet> = target.prefixes.difference(&current.unreachable).copied().collect();
        if !missing.is_empty() {
            self.add_to_container(ContainerChange::UnreachableRoutes(missing));
        }
        match (&target.guard, &current.guard) {
            (wanted, existing) if wanted == existing => {}
            (Some(rules), _) => self.add_to_container(ContainerChange::Guard(rules.clone())),
            (None, _) => self.remove_from_container(ContainerChange::RemoveGuard),
        }
        let kept = self.interface(current.interface.as_ref(), binding.is_some(), member, &target);
        let no_routes = BTreeMap::new();
        let routes = if kept.is_some() { &current.routes } else { &no_routes };
        self.routes(kept, routes, &target);
        let has_newer_filter = member.rules.is_some() && tables::has_newer_filter(current, &network.tables);
        let peers = self.peers(kept, binding, (member, network), has_newer_filter);
        if member.rules.is_some() {
            let filter = tables::filter(current, self.id, &network.tables, (self.diff.prune, peers));
            let balancer = tables::balancer(current, routes, member, (&network.tables, self.diff.prune));
            filter.into_iter().chain(balancer).for_each(|change| self.add_to_container(change));
        }
        if member.rules.as_ref().is_some_and(|rules| rules.counts_flows) && !current.counts_flows {
            self.add_to_container(ContainerChange::FlowCounters);
        }
        let mut stale: BTreeSet<IpNet> = current.unreachable.difference(&target.prefixes).copied().collect();
        // Clients may still hold stable addresses after the balancer has gone.
        stale.remove(&STABLE_RANGE.into());
        if !stale.is_empty() {
            self.add_to_container(ContainerChange::RemoveUnreachableRoutes(stale));
        }
    }

    /// Plans the WireGuard interface. Returns the existing interface if it is kept. It must be recreated if its port
    /// changed, or if its binding namespace was removed.
    fn interface<'d>(
        &mut self,
        current: Option<&'d ObservedInterface>,
        has_binding: bool,
        member: &Member,
        target: &DesiredContainer,
    ) -> Option<&'d ObservedInterface> {
        let kept = current.filter(|current| has_binding && current.port == member.port);
        match kept {
            Some(current) => {
                if current.public_key != Some(member.public_key) {
                    self.add_to_container(ContainerChange::InterfaceKey(member.private_key.clone()));
                }
                if current.mtu != member.mtu {
                    self.add_to_container(ContainerChange::InterfaceMtu(member.mtu));
                }
                if current.has_peer_threads {
                    self.add_to_container(ContainerChange::StopPeerThreads);
                }
            }
            None => {
                if current.is_some() {
                    self.remove_from_container(ContainerChange::RemoveInterface);
                }
                self.add_to_container(ContainerChange::Interface {
                    port: member.port,
                    config: InterfaceConfig {
                        private_key: member.private_key.clone(),
                        mtu: member.mtu,
                        address: member.address,
                        address6: target.address6(),
                    },
                });
            }
        }
        kept
    }

    fn routes(
        &mut self,
        current: Option<&ObservedInterface>,
        existing: &BTreeMap<IpNet, IpAddr>,
        target: &DesiredContainer,
    ) {
        let empty = BTreeSet::new();
        let addresses = current.map_or(&empty, |current| &current.addresses);
        for address in target.addresses.difference(addresses) {
            self.add_to_container(ContainerChange::Address(*address));
        }
        if current.is_none_or(|current| !current.up) {
            self.add_to_container(ContainerChange::InterfaceUp);
        }
        for (destination, source) in target.routes.iter().filter(|(to, from)| existing.get(to) != Some(from))
        {
            self.add_to_container(ContainerChange::Route { destination: *destination, source: *source });
        }
        let is_stale = |to: &&IpNet| !target.routes.contains_key(to) && **to != STABLE_RANGE.into();
        for destination in existing.keys().filter(is_stale) {
            self.add_to_container(ContainerChange::RemoveRoute(*destination));
        }
        // Remove addresses last, because removing an address also removes the routes that use it as their source.
        for address in addresses.difference(&target.addresses) {
            self.add_to_container(ContainerChange::RemoveAddress(*address));
        }
    }

    fn peers(
        &mut self,
        current: Option<&ObservedInterface>,
        binding: Option<&ObservedBinding>,
        (member, network): (&Member, &Network),
        has_newer_filter: bool,
    ) -> PeerNews {
        let none = PeerTable::default();
        let existing = current.map_or(&none, |current| &current.peers);
        let PeerChanges { changed, replaced, stale } =
            peers::compare(existing, binding, member, network, self.delta.filter(|_| current.is_some()));
        let news = PeerNews { has_new: !changed.is_empty(), has_unknown: !stale.is_empty() };
        if news.has_new && (has_newer_filter || network.tables != Tables::default()) {
            let evicted = Some(tables::evicted(existing, &changed)).filter(|keys| !keys.is_empty());
            evicted
                .into_iter()
                .for_each(|keys| self.remove_from_container(ContainerChange::EvictPeers(keys)));
        }
        if self.diff.prune == Prune::All {
            for chunk in chunks(stale) {
                self.remove_from_container(ContainerChange::RemovePeers(chunk));
            }
        }
        for chunk in chunks::<_, BTreeMap<_, _>>(replaced) {
            self.add_to_container(ContainerChange::ReplacePeers(chunk));
        }
        if has_newer_filter || news.has_new && network.tables.awaits_rules {
            self.add_to_container(ContainerChange::AwaitRules);
            return news;
        }
        // A new interface does not initiate handshakes. Its peers have not added its key yet, and the kernel repeats a
        // lost initiation only after 5 s.
        let exists = current.is_some();
        let updates = changed
            .into_iter()
            .map(|(key, peer)| (key, Peer { initiate_handshake: peer.initiate_handshake && exists, ..peer }));
        for chunk in chunks::<_, BTreeMap<_, _>>(updates) {
            self.add_to_container(ContainerChange::Peers(chunk));
        }
        news
    }

    fn remove_container_objects(&mut self, current: &ObservedContainer) {
        if current.interface.is_some() {
            self.remove_from_container(ContainerChange::RemoveInterface);
        }
        if !current.unreachable.is_empty() {
            self.remove_from_container(ContainerChange::RemoveUnreachableRoutes(current.unreachable.clone()));
        }
        if current.guard.is_some() || current.balancer.is_some() || current.filter.is_some() {
            self.remove_from_container(ContainerChange::RemoveGuard);
        }
    }

    fn remove_from_binding(&mut self, change: BindingChange) {
        let (network, member) = (self.diff.network.to_owned(), self.id.to_owned());
        self.diff.stages.removals.push(Op::Binding { network, member, change });
    }

    fn add_to_binding(&mut self, change: BindingChange) {
        let (network, member) = (self.diff.network.to_owned(), self.id.to_owned());
        let stages = &mut self.diff.stages;
        let stage = match change {
            BindingChange::Neighbours(_) => &mut stages.neighbours,
            _ => &mut stages.additions,
        };
        stage.push(Op::Binding { network, member, change });
    }

    fn remove_from_container(&mut self, change: ContainerChange) {
        let (network, member) = (self.diff.network.to_owned(), self.id.to_owned());
        let stages = &mut self.diff.stages;
        let stage = match change {
            ContainerChange::RemovePeers(_) => &mut stages.former_peers,
            _ => &mut stages.removals,
        };
        stage.push(Op::Container { network, member, interface: self.interface.clone(), change });
    }

    fn add_to_container(&mut self, change: ContainerChange) {
        let (network, member) = (self.diff.network.to_owned(), self.id.to_owned());
        let stages = &mut self.diff.stages;
        let stage = match change {
            ContainerChange::Peers(_) | ContainerChange::ReplacePeers(_) | ContainerChange::AwaitRules => {
                &mut stages.peers
            }
            _ => &mut stages.additions,
        };
        stage.push(Op::Container { network, member, interface: self.interface.clone(), change });
    }
}

/// Splits `items` into collections of at most [`CHUNK`].
fn chunks<T, C: FromIterator<T>>(items: impl IntoIterator<Item = T>) -> Vec<C> {
    let mut items = items.into_iter().peekable();
    std::iter::from_fn(|| {
        items.peek()?;
        Some(items.by_ref().take(CHUNK).collect())
    })
    .collect()
}
