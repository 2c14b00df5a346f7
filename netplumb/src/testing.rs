//! An in-memory kernel for simulations and tests. It enforces the same rules as the real kernel.

mod refusals;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};

use crate::error::Error;
use crate::kernel::{
    BurstReplies, ConnectedPeers, Container, EchoRequest, EchoResult, EchoSource, FoundInterface, Kernel,
    Location, NetnsSource, PingBurst, Problem, Traffic, TunnelProbe, TunnelReply,
};
use crate::model::observed::{Observed, ObservedContainer, ObservedMember, ObservedNetwork};
use crate::model::op::{ContainerChange, Op};
use crate::model::sockets::{Listener, ServedConnection};
use crate::model::state::{InterfaceRef, NetnsRef, OwnedMember, OwnedObjects, PrivateKey, PublicKey};
use crate::tables::Installed;

/// One host's kernel. Clones share their state, just as successive agents on a host share the real kernel.
#[derive(Debug, Clone, Default)]
pub struct MemoryKernel(Arc<Mutex<MemoryHost>>);

/// The rest of a simulated machine, and the network around it.
pub trait Surroundings: Send + Sync {
    /// Sends probes to other kernels.
    fn probe(&self, probes: Vec<TunnelProbe>) -> Pin<Box<dyn Future<Output = Vec<TunnelReply>> + Send>>;

    /// Sends a burst of pings to another kernel.
    fn ping(&self, _: PingBurst) -> Pin<Box<dyn Future<Output = Option<BurstReplies>> + Send>> {
        Box::pin(std::future::ready(None))
    }

    /// How long an op takes.
    fn op_time(&self) -> Duration;

    /// Reports an op and the state after it. The kernel is locked meanwhile.
    fn applied(&self, op: &Op, state: &Observed);
}

/// Returns an error for ops that should fail.
type Fault = Box<dyn Fn(&Op) -> Option<Error> + Send>;

#[derive(Default)]
struct MemoryHost {
    underlay: BTreeMap<IpAddr, u32>,
    /// Running containers by the path of their namespace.
    containers: BTreeMap<PathBuf, RunningContainer>,
    cookies: u64,
    /// Shared with callers of [`MemoryKernel::state`].
    state: Arc<Observed>,
    /// The interface that each member's latest container op applied to, by network and member.
    interfaces: BTreeMap<(String, String), InterfaceRef>,
    /// The private key of each interface, by network and member.
    keys: BTreeMap<(String, String), PrivateKey>,
    /// The key of each interface before its last change. It stays valid, as in the engine.
    former_keys: BTreeMap<(String, String), PublicKey>,
    /// Members whose nftables were changed by [`MemoryKernel::edit`].
    touched: BTreeSet<String>,
    /// Members whose filter or balancer an earlier agent has installed.
    inherited_filters: BTreeSet<String>,
    inherited_balancers: BTreeSet<String>,
    occupied_vnis: BTreeSet<(u32, u16)>,
    fault: Option<Fault>,
    surroundings: Option<Arc<dyn Surroundings>>,
    applied: usize,
    visits: Visits,
    lacks_socket_support: bool,
}

impl std::fmt::Debug for MemoryHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryHost").field("state", &self.state).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct RunningContainer {
    pid: Option<u32>,
    container: Container,
    sockets: ContainerSockets,
}

/// How many namespaces a real kernel would have read, or looked up for its watch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Visits {
    /// Readings of networks' own namespaces.
    pub networks: usize,
    /// Readings of binding namespaces.
    pub bindings: usize,
    /// Readings of containers.
    pub containers: usize,
    /// Locations given to [`Kernel::watch`].
    pub watched: usize,
}

/// The sockets of a container. A new container has none.
#[derive(Debug, Clone, Default)]
pub struct ContainerSockets {
    /// See [`Kernel::listeners`].
    pub listeners: BTreeSet<Listener>,
    /// See [`Kernel::served_connections`].
    pub served_connections: Vec<ServedConnection>,
    /// See [`Kernel::connected_peers`].
    pub peers: BTreeSet<IpAddr>,
}

impl MemoryKernel {
    /// A host with one interface that has this address and MTU in bytes.
    pub fn new(address: IpAddr, mtu: u32) -> MemoryKernel {
        let kernel = MemoryKernel::default();
        kernel.set_underlay(address, mtu);
        kernel
    }

    /// Adds an interface with this address, or changes its MTU in bytes.
    pub fn set_underlay(&self, address: IpAddr, mtu: u32) {
        self.host().underlay.insert(address, mtu);
    }

    /// Starts a container with `lo` and IPv6. Replaces a container at the same path.
    pub fn start_container(&self, path: impl Into<PathBuf>, pid: Option<u32>) -> NetnsRef {
        let (mut host, path) = (self.host(), path.into());
        host.stop(&path);
        host.cookies += 1;
        let netns = NetnsRef { path: path.clone(), cookie: host.cookies };
        let container = Container {
            netns: netns.clone(),
            inode: host.cookies,
            is_host: false,
            links: BTreeSet::from(["lo".to_owned()]),
            taken_links: BTreeMap::new(),
            addresses: Vec::new(),
            routes: Vec::new(),
            ipv6: true,
            nf_tables: true,
            has_leftovers: false,
        };
        host.containers
            .insert(path, RunningContainer { pid, container, sockets: ContainerSockets::default() });
        netns
    }

    /// Changes a running container, for example its interfaces or whether it supports IPv6.
    pub fn edit_container(&self, path: impl AsRef<Path>, edit: impl FnOnce(&mut Container)) {
        if let Some(running) = self.host().containers.get_mut(path.as_ref()) {
            edit(&mut running.container);
        }
    }

    /// Reads or changes the sockets of a running container.
    ///
    /// # Errors
    /// The container has ended.
    pub fn with_sockets<T>(
        &self,
        netns: &NetnsRef,
        work: impl FnOnce(&mut ContainerSockets) -> T,
    ) -> Result<T, Error> {
        let mut host = self.host();
        host.find(netns)?;
        let running = host.containers.get_mut(&netns.path);
        running.map(|running| work(&mut running.sockets)).ok_or_else(|| Error::NetnsGone(netns.path.clone()))
    }

    /// Stops a container and removes its namespace.
    pub fn stop_container(&self, path: impl AsRef<Path>) {
        self.host().stop(path.as_ref());
    }

    /// The state of all objects, owned or not.
    pub fn state(&self) -> Arc<Observed> {
        self.host().state.clone()
    }

    /// Changes objects as another program would.
    pub fn edit(&self, edit: impl FnOnce(&mut Observed)) {
        let mut host = self.host();
        let before = host.state.clone();
        edit(host.state_mut());
        let tables = |state: &Observed, network: &str, id: &str| {
            let container = state.networks.get(network)?.members.get(id)?.container.clone()?;
            Some((container.guard, container.counts_flows, container.balancer, container.filter))
        };
        for (name, network) in &before.networks {
            for id in network.members.keys() {
                if tables(&before, name, id) != tables(&host.state, name, id) {
                    host.touched.insert(id.clone());
                }
            }
        }
    }

    /// Reserves a VNI on a UDP port, as another program on the host would.
    pub fn occupy_vni(&self, vni: u32, port: u16) {
        self.host().occupied_vnis.insert((vni, port));
    }

    /// Injects failures: an op fails if `fault` returns an error for it.
    pub fn set_fault(&self, fault: impl Fn(&Op) -> Option<Error> + Send + 'static) {
        self.host().fault = Some(Box::new(fault));
    }

    /// Sets whether [`Kernel::listeners`] and [`Kernel::abort_connections`] work. Both need optional parts of the kernel.
    pub fn set_socket_support(&self, is_supported: bool) {
        self.host().lacks_socket_support = !is_supported;
    }

    /// Imitates a restart of the agent: of the tables that exist now, it can observe only the versions.
    pub fn forget_tables(&self) {
        let mut host = self.host();
        host.inherited_filters = host.interfaces.keys().map(|(_, member)| member.clone()).collect();
        host.inherited_balancers = host.inherited_filters.clone();
    }

    /// Connects this kernel to a simulation.
    pub fn set_surroundings(&self, surroundings: Arc<dyn Surroundings>) {
        self.host().surroundings = Some(surroundings);
    }

    /// Undoes [`MemoryKernel::set_fault`].
    pub fn clear_fault(&self) {
        self.host().fault = None;
    }

    /// The key that a member's interface had before its last change. It is still valid.
    pub fn former_key(&self, network: &str, member: &str) -> Option<PublicKey> {
        self.host().former_keys.get(&(network.to_owned(), member.to_owned())).copied()
    }

    /// Number of ops that succeeded.
    pub fn applied(&self) -> usize {
        self.host().applied
    }

    /// The visits since the last call.
    pub fn take_visits(&self) -> Visits {
        std::mem::take(&mut self.host().visits)
    }

    fn check_socket_support(&self, what: &str) -> Result<(), Error> {
        if self.host().lacks_socket_support {
            return Err(Error::NotPermitted { what: what.to_owned() });
        }
        Ok(())
    }

    fn host(&self) -> MutexGuard<'_, MemoryHost> {
        self.0.lock()
    }
}

impl Kernel for MemoryKernel {
    async fn preflight(&self) -> Vec<Problem> {
        Vec::new()
    }

    async fn underlay_mtu(&self, address: IpAddr) -> Result<u32, Error> {
        self.host().underlay.get(&address).copied().ok_or(Error::NoSuchAddress(address))
    }

    /// Never returns: [`MemoryKernel::set_underlay`] sends no notification.
    async fn underlay_changed(&self) {
        std::future::pending().await
    }

    async fn inspect_container(&self, source: &NetnsSource) -> Result<Container, Error> {
        let host = self.host();
        match source {
            NetnsSource::Path(path) => {
                let running = host.containers.get(path).ok_or_else(|| Error::NetnsGone(path.clone()))?;
                Ok(running.container.clone())
            }
            NetnsSource::Pid { pid, inode } => {
                let of_pid = host.containers.values().find(|running| running.pid == Some(*pid));
                let running = of_pid.ok_or(Error::ProcessGone(*pid))?;
                match inode {
                    Some(inode) if *inode != running.container.inode => {
                        Err(Error::NetnsRecycled(running.container.netns.path.clone()))
                    }
                    _ => Ok(running.container.clone()),
                }
            }
        }
    }

    async fn netns_exists(&self, netns: &NetnsRef, inode: u64) -> bool {
        self.host().containers.get(&netns.path).is_some_and(|running| running.container.inode == inode)
    }

    async fn remove_orphans(&self, owned: &OwnedObjects) -> Result<(), Error> {
        let mut host = self.host();
        let state = host.state_mut();
        state.networks.retain(|name, _| owned.networks.contains_key(name));
        for (name, network) in &mut state.networks {
            network.members.retain(|id, _| owned.networks[name].contains_key(id));
        }
        Ok(())
    }

    async fn clean_container(&self, netns: &NetnsRef) -> Result<(), Error> {
        let mut host = self.host();
        host.find(netns)?;
        let path = netns.path.clone();
        if let Some(running) = host.containers.get_mut(&path) {
            running.container.has_leftovers = false;
        }
        Ok(())
    }

    async fn find_interfaces(&self, members: &BTreeSet<String>) -> Vec<FoundInterface> {
        let host = self.host();
        let marked = host.interfaces.iter().filter(|((_, member), _)| members.contains(member));
        let found = marked.filter_map(|((network, member), interface)| {
            let inode = host.find(&interface.netns).ok()?.inode;
            let container_state = host.member(network, member, interface).container?;
            container_state.interface.as_ref()?;
            let private_key = host.keys.get(&(network.clone(), member.clone()))?.clone();
            let (member, netns, ifname) = (member.clone(), interface.netns.clone(), interface.ifname.clone());
            let subnet = container_state.routes.keys().find_map(|destination| match destination {
                IpNet::V4(subnet) => Some(*subnet),
                IpNet::V6(_) => None,
            });
            Some(FoundInterface { member, netns, inode, ifname, private_key, subnet, is_in_engine: true })
        });
        found.collect()
    }

    async fn observe(&self, owned: &OwnedObjects) -> Result<Observed, Error> {
        let mut host = self.host();
        let mut observed = Observed::default();
        for (name, owned_members) in &owned.networks {
            host.visits.networks += 1;
            host.visits.bindings += owned_members.len();
            host.visit_containers(owned_members);

            let network = host.state.networks.get(name);
            let mut observed_network = ObservedNetwork {
                fabric: network.and_then(|network| network.fabric.clone()),
                members: BTreeMap::new(),
            };
            for (id, owned_member) in owned_members.iter() {
                observed_network.members.insert(id.clone(), host.member(name, id, &owned_member.interface));
            }
            observed.networks.insert(name.clone(), observed_network);
        }
        Ok(observed)
    }

    async fn observe_members(
        &self,
        owned_members: &BTreeMap<String, OwnedMember>,
    ) -> Result<BTreeMap<String, ObservedMember>, Error> {
        let mut host = self.host();
        host.visits.bindings += owned_members.len();
        host.visit_containers(owned_members);
        Ok(host.members(owned_members))
    }

    async fn observe_containers(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> Result<BTreeMap<String, Option<ObservedContainer>>, Error> {
        let mut host = self.host();
        host.visit_containers(members);
        Ok(host.members(members).into_iter().map(|(id, member)| (id, member.container)).collect())
    }

    async fn touched_tables(&self, members: &BTreeMap<String, OwnedMember>) -> BTreeSet<String> {
        self.host().touched.extract_if(.., |id| members.contains_key(id)).collect()
    }

    async fn apply(&self, op: &Op) -> Result<(), Error> {
        let op_time = self.host().surroundings.as_ref().map_or(Duration::ZERO, |around| around.op_time());
        if !op_time.is_zero() {
            tokio::time::sleep(op_time).await;
        }

        let mut host = self.host();
        host.check(op)?;
        if let Some(error) = host.fault.as_ref().and_then(|fault| fault(op)) {
            return Err(error);
        }
        if let Op::Container { network, member, interface, change } = op {
            let untouched = host
                .container_state(network, member, interface)
                .is_none()
                .then(|| host.find(&interface.netns).map(untouched_container));
            host.interfaces.insert((network.clone(), member.clone()), interface.clone());
            match change {
                ContainerChange::Filter(_) => _ = host.inherited_filters.remove(member),
                ContainerChange::Balancer { .. } => _ = host.inherited_balancers.remove(member),
                _ => {}
            }
            host.set_key((network.clone(), member.clone()), change);
            let networks = &mut host.state_mut().networks;
            let members = &mut networks.entry(network.clone()).or_default().members;
            let observed_member = members.entry(member.clone()).or_default();
            if let Some(untouched) = untouched {
                observed_member.container = untouched.ok();
            }
        }
        host.state_mut().apply(op);
        host.applied += 1;
        if let Some(surroundings) = &host.surroundings {
            surroundings.applied(op, &host.state);
        }
        Ok(())
    }

    async fn watch(&self, _: &OwnedObjects, locations: BTreeSet<Location>) {
        self.host().visits.watched += locations.len();
    }

    /// Never returns: [`MemoryKernel::edit`] sends no notification, so that audits have something to find.
    async fn changed(&self) -> BTreeSet<Location> {
        std::future::pending().await
    }

    async fn traffic(&self, owned: &OwnedObjects) -> Vec<Traffic> {
        let host = self.host();
        let mut traffic = Vec::new();
        for (network, owned_members) in &owned.networks {
            let Some(observed_network) = host.state.networks.get(network) else { continue };
            for member in owned_members.keys() {
                let interface = observed_network
                    .members
                    .get(member)
                    .and_then(|m| m.container.as_ref())
                    .and_then(|i| i.interface.as_ref());
                traffic.extend(interface.into_iter().flat_map(|interface| interface.peers.keys()).map(
                    |peer| Traffic {
                        network: network.as_str().into(),
                        member: member.as_str().into(),
                        peer: *peer,
                        last_handshake: None,
                        received: 0,
                        sent: 0,
                    },
                ));
            }
        }
        traffic
    }

    async fn listeners(&self, netns: &NetnsRef) -> Result<BTreeSet<Listener>, Error> {
        self.check_socket_support("list sockets")?;
        self.with_sockets(netns, |sockets| sockets.listeners.clone())
    }

    async fn served_connections(&self, netns: &NetnsRef) -> Result<Vec<ServedConnection>, Error> {
        self.with_sockets(netns, |sockets| sockets.served_connections.clone())
    }

    async fn connected_peers(&self, containers: Vec<NetnsRef>) -> Result<Vec<ConnectedPeers>, Error> {
        Ok(containers.iter().map(|netns| self.with_sockets(netns, |sockets| sockets.peers.clone())).collect())
    }

    async fn abort_connections(&self, netns: &NetnsRef, peers: &BTreeSet<IpAddr>) -> Result<(), Error> {
        self.check_socket_support("abort connections")?;
        self.with_sockets(netns, |sockets| sockets.peers.retain(|peer| !peers.contains(peer)))
    }

    async fn probe_tunnels(&self, probes: Vec<TunnelProbe>) -> Vec<TunnelReply> {
        let surroundings = self.host().surroundings.clone();
        match surroundings {
            Some(surroundings) => surroundings.probe(probes).await,
            None => vec![TunnelReply::NotSent; probes.len()],
        }
    }

    async fn ping_burst(&self, burst: PingBurst) -> Option<BurstReplies> {
        let surroundings = self.host().surroundings.clone()?;
        surroundings.ping(burst).await
    }

    /// Single pings are not simulated, so there is never a reply.
    async fn echo(&self, request: &EchoRequest) -> Result<EchoResult, Error> {
        let host = self.host();
        if let EchoSource::Container(netns) = &request.source {
            host.find(netns)?;
        }
        Ok(EchoResult::Timeout)
    }

    async fn echo_requests_received(&self, _: &str) -> Result<u64, Error> {
        Ok(0)
    }
}

impl MemoryHost {
    fn state_mut(&mut self) -> &mut Observed {
        Arc::make_mut(&mut self.state)
    }

    /// Stores the interface's private key. On a rotation, also keeps the former key.
    fn set_key(&mut self, interface: (String, String), change: &ContainerChange) {
        match change {
            ContainerChange::Interface { config, .. } => {
                self.former_keys.remove(&interface);
                self.keys.insert(interface, config.private_key.clone());
            }
            ContainerChange::InterfaceKey(key) => {
                let former = self.keys.insert(interface.clone(), key.clone());
                if let Some(former) = former.filter(|former| former != key) {
                    self.former_keys.insert(interface, former.public());
                }
            }
            _ => {}
        }
    }

    fn stop(&mut self, path: &Path) {
        self.containers.remove(path);
        let ended = self.interfaces.extract_if(.., |_, interface| interface.netns.path == path);
        for ((network, member), _) in ended.collect::<Vec<_>>() {
            let members = self.state_mut().networks.get_mut(&network).map(|network| &mut network.members);
            if let Some(member) = members.and_then(|members| members.get_mut(&member)) {
                member.container = None;
            }
        }
    }

    fn find(&self, netns: &NetnsRef) -> Result<&Container, Error> {
        let running = self.containers.get(&netns.path).ok_or_else(|| Error::NetnsGone(netns.path.clone()))?;
        match running.container.netns.cookie == netns.cookie {
            true => Ok(&running.container),
            false => Err(Error::NetnsRecycled(netns.path.clone())),
        }
    }

    fn visit_containers(&mut self, members: &BTreeMap<String, OwnedMember>) {
        let containers = BTreeSet::from_iter(members.values().map(|member| &member.interface.netns));
        self.visits.containers += containers.len();
    }

    /// The state of members of any network.
    fn members(&self, owned: &BTreeMap<String, OwnedMember>) -> BTreeMap<String, ObservedMember> {
        let mut members = BTreeMap::new();
        for (id, member) in owned {
            let of = self.state.networks.iter().find(|(_, network)| network.members.contains_key(id));
            members.insert(id.clone(), self.member(of.map_or("", |(name, _)| name), id, &member.interface));
        }
        members
    }

    /// The member's state. Its container objects exist only while the container is running.
    fn member(&self, network: &str, id: &str, interface: &InterfaceRef) -> ObservedMember {
        let known = self.state.networks.get(network).and_then(|network| network.members.get(id));
        let container = self.find(&interface.netns).ok();
        let mut container_state = container.map(|container| {
            self.container_state(network, id, interface)
                .cloned()
                .unwrap_or_else(|| untouched_container(container))
        });
        if let Some(state) = &mut container_state {
            if let Some(Installed::Known(filter)) = &state.filter
                && self.inherited_filters.contains(id)
            {
                state.filter = Some(Installed::Unknown(filter.version));
            }
            if state.balancer.is_some() && self.inherited_balancers.contains(id) {
                state.balancer = Some(Installed::Unknown(0));
            }
        }
        ObservedMember { binding: known.and_then(|known| known.binding.clone()), container: container_state }
    }

    /// The member's objects in this container.
    fn container_state(
        &self,
        network: &str,
        id: &str,
        interface: &InterfaceRef,
    ) -> Option<&ObservedContainer> {
        let made = self.interfaces.get(&(network.to_owned(), id.to_owned()));
        if made.is_some_and(|made| made.netns != interface.netns) {
            return None;
        }
        self.state.networks.get(network)?.members.get(id)?.container.as_ref()
    }
}

/// A container with none of our objects.
fn untouched_container(container: &Container) -> ObservedContainer {
    ObservedContainer { ipv6: container.ipv6, ..ObservedContainer::default() }
}
