//! The kernel of this host, over netlink.
//!
//! A netlink socket belongs to the namespace it was opened in. Sockets of the agent's own namespaces are kept
//! open. Sockets in containers are closed after each operation, because they would keep the namespace alive.

mod apply;
mod bypass;
mod container;
mod echo;
pub mod guest;
mod link;
mod neighbour_table;
mod observe;
pub mod offload_probe;
mod ping_burst;
pub mod port_probe;
pub(crate) mod probe;
mod route;
mod search;
mod socket;
mod tiebreaks;
mod tunnel_probe;
mod underlay;
mod watch;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::runtime::Handle;

pub use container::set_loopback_up;
pub use neighbour_table::NeighbourTable;
pub use underlay::{
    default_address, delivery_error, has_carrier, host_addresses, host_routes, interface_with, is_reachable,
    source_address, underlay_mtu,
};
pub use wireguard::{interface_group, remove_returned_interface};

use self::bypass::BypassWatch;
use self::socket::Rtnl;
use self::tiebreaks::Tiebreaks;
use self::watch::NamespaceWatch;
use self::wireguard::Wireguard;
use super::netns::{self, Namespaces};
use super::nft;
use super::nft::tables::MemberTables;
use super::tap::TapDevice;
use super::{peers, traffic};
use crate::engine::EngineClient;
use crate::error::Error;
use crate::kernel::{
    BurstReplies, ConnectedPeers, Container, EchoRequest, EchoResult, EchoSource, FoundInterface, Kernel,
    Location, MemberName, NetnsSource, PingBurst, Problem, Traffic, TunnelProbe, TunnelReply,
};
use crate::limits;
use crate::model::observed::{Observed, ObservedContainer, ObservedMember, TAP};
use crate::model::op::Op;
use crate::model::sockets::{Listener, ServedConnection, UsedPorts};
use crate::model::state::{NetnsRef, OwnedMember, OwnedObjects};
use crate::model::tables::DeniedPackets;

/// Which WireGuard implementation to use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    /// The kernel's if available, otherwise the engine.
    Auto,
    /// The kernel's WireGuard.
    Kernel,
    /// The engine ([`crate::engine`]).
    Userspace,
}

/// The kernel of this host. Clones share their state.
#[derive(Clone)]
pub struct NetlinkKernel(Arc<Host>);

struct Host {
    namespaces: Namespaces,
    /// A socket in the host's namespace.
    underlay: Mutex<Rtnl>,
    /// Sockets in the agent's own namespaces, by name, with the namespace's inode. The open socket keeps the
    /// inode from being reused.
    sockets: Mutex<BTreeMap<String, (u64, Rtnl)>>,
    /// Reports changes in the namespaces of owned objects.
    watch: NamespaceWatch,
    /// Unset for as long as it cannot be started.
    bypass_watch: OnceLock<BypassWatch>,
    /// Why one of those two watches does not run.
    watch_error: Mutex<Option<String>>,
    wireguard: Wireguard,
    tiebreaks: Mutex<Tiebreaks>,
    tables: MemberTables,
    cookie: u64,
    /// Whether firewall rules can be installed. Cached, because checking requires an nf_tables transaction.
    nf_tables: bool,
}

impl NetlinkKernel {
    /// The kernel modules that keep handshakes from crossing.
    pub const TIEBREAK_MODULES: &str = "nft_queue and nfnetlink_queue";

    /// Uses the calling thread's namespace as the host's, and keeps the agent's own namespaces as mounts in
    /// `<run_dir>/netns/`. `engine` runs WireGuard if the kernel does not. If the kernel does, the engine's interfaces
    /// are removed.
    ///
    /// Errors: [`Error::NoWireguard`] for [`Backend::Kernel`] on a kernel without WireGuard, and failures to
    /// open a socket.
    pub fn new(
        run_dir: impl Into<PathBuf>,
        backend: Backend,
        engine: Arc<EngineClient>,
    ) -> Result<NetlinkKernel, Error> {
        let failed = |error| Error::kernel("inspect the host's network namespace", error);
        let wireguard = match (backend, backend != Backend::Userspace && wireguard::kernel_has_wireguard()) {
            (Backend::Kernel, false) => return Err(Error::NoWireguard),
            (Backend::Kernel | Backend::Auto, true) => {
                // Remove any interfaces left over from the userspace backend, to free their UDP ports.
                engine.retain(&BTreeSet::new());
                Wireguard::Kernel
            }
            (Backend::Userspace, _) | (Backend::Auto, false) => Wireguard::Userspace(engine),
        };
        let host = Host {
            namespaces: Namespaces::new(&run_dir.into()),
            underlay: Mutex::new(Rtnl::open().map_err(failed)?),
            sockets: Mutex::default(),
            watch: NamespaceWatch::default(),
            bypass_watch: OnceLock::new(),
            watch_error: Mutex::default(),
            wireguard,
            tiebreaks: Mutex::default(),
            tables: MemberTables::new().map_err(failed)?,
            cookie: netns::cookie().map_err(failed)?,
            nf_tables: nft::is_supported(),
        };
        host.start_watches();
        Ok(NetlinkKernel(Arc::new(host)))
    }

    /// Why only audits find what other programs change in containers. None if the kernel reports such changes.
    pub fn watch_error(&self) -> Option<String> {
        self.0.watch_error.lock().clone()
    }

    /// Whether WireGuard runs in the kernel rather than in the engine.
    pub fn uses_kernel_wireguard(&self) -> bool {
        matches!(self.0.wireguard, Wireguard::Kernel)
    }

    /// Why handshakes can cross in one of the networks. None if each has its tiebreak, or needs none. Blocks.
    pub fn tiebreak_error(&self) -> Option<String> {
        self.0.tiebreaks.lock().error()
    }

    /// Opens a network's TAP device.
    ///
    /// Errors: the reconciler has not created the device, or it is open already.
    pub async fn open_tap(&self, network: &str) -> Result<TapDevice, Error> {
        let name = fabric_name(network);
        self.blocking(move |host| {
            // Opening a missing device would create one.
            host.with_socket(&name, "find the TAP device", |rtnl| rtnl.index(TAP))?;
            let opened = netns::enter(host.open_namespace(&name)?.as_fd(), TapDevice::open).flatten();
            opened.map_err(|error| Error::kernel("open the TAP device", error))
        })
        .await
    }

    /// Whether the TAP device in a network's current namespace is open.
    pub async fn is_tap_open(&self, network: &str) -> bool {
        let opened = self.open_tap(network).await;
        matches!(opened, Err(Error::Netlink { source, .. }) if source.raw_os_error() == Some(libc::EBUSY))
    }

    async fn in_container<T: Send + 'static>(
        &self,
        netns: &NetnsRef,
        what: &'static str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let netns = netns.clone();
        self.blocking(move |_| netns.enter(work)?.map_err(|error| Error::kernel(what, error))).await
    }

    /// Runs `work` on a blocking thread, because netlink calls may wait for the machine-wide RTNL lock.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Host) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let host = self.0.clone();
        match tokio::task::spawn_blocking(move || netns::batch(|| work(&host))).await {
            Ok(result) => result.map_err(|error| Error::kernel("start a thread", error))?,
            Err(error) => match error.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                Err(error) => Err(Error::kernel(
                    "finish an operation while the agent is shutting down",
                    io::Error::other(error),
                )),
            },
        }
    }
}

fn connected_peers(netns: &NetnsRef) -> ConnectedPeers {
    netns.enter(peers::connected)?.map_err(|error| Error::kernel("list a container's sockets", error))
}

impl Kernel for NetlinkKernel {
    async fn preflight(&self) -> Vec<Problem> {
        let found = self
            .blocking(|host| Ok(probe::problems(&host.namespaces, &host.wireguard, host.nf_tables)))
            .await;
        found.unwrap_or_else(|error| vec![Problem { message: error.to_string(), fatal: true }])
    }

    async fn underlay_mtu(&self, address: IpAddr) -> Result<u32, Error> {
        self.blocking(move |host| host.underlay_mtu(address)).await
    }

    async fn host_routes(&self) -> Result<Vec<ipnet::Ipv4Net>, Error> {
        self.blocking(|host| underlay::routes_at(&mut host.underlay.lock())).await
    }

    async fn underlay_changed(&self) {
        self.0.watch.underlay_changed().await
    }

    async fn inspect_container(&self, source: &NetnsSource) -> Result<Container, Error> {
        let source = source.clone();
        self.blocking(move |host| probe::identify(&source, host.cookie, host.nf_tables)).await
    }

    async fn netns_exists(&self, netns: &NetnsRef, inode: u64) -> bool {
        fs::metadata(&netns.path).is_ok_and(|found| found.ino() == inode)
    }

    async fn remove_orphans(&self, owned: &OwnedObjects) -> Result<(), Error> {
        let owned = owned.clone();
        self.blocking(move |host| host.remove_orphans(&owned)).await
    }

    async fn clean_container(&self, netns: &NetnsRef) -> Result<(), Error> {
        let netns = netns.clone();
        self.blocking(move |_| netns.enter(container::remove_leftovers)?).await
    }

    async fn find_interfaces(&self, members: &BTreeSet<String>) -> Vec<FoundInterface> {
        let members = members.clone();
        let found = self.blocking(move |host| Ok(search::find(&host.wireguard, &members))).await;
        found.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to search containers for interfaces");
            Vec::new()
        })
    }

    async fn observe(&self, owned: &OwnedObjects) -> Result<Observed, Error> {
        let owned = owned.clone();
        self.blocking(move |host| host.observe(&owned)).await
    }

    async fn observe_members(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> Result<BTreeMap<String, ObservedMember>, Error> {
        let members = members.clone();
        self.blocking(move |host| host.observe_members(&members)).await
    }

    async fn observe_containers(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> Result<BTreeMap<String, Option<ObservedContainer>>, Error> {
        let members = members.clone();
        self.blocking(move |host| host.observe_containers(&members)).await
    }

    async fn touched_tables(&self, members: &BTreeMap<String, OwnedMember>) -> BTreeSet<String> {
        let mut members = members.clone();
        let check = move |host: &Host| {
            members.retain(|id, member| {
                !member.interface.netns.enter(|| host.tables.are_untouched(id)).unwrap_or(false)
            });
            Ok(members.into_keys().collect())
        };
        self.blocking(check).await.unwrap_or_default()
    }

    async fn apply(&self, op: &Op) -> Result<(), Error> {
        self.apply_all(std::slice::from_ref(op)).await.pop().unwrap_or(Ok(()))
    }

    async fn apply_all(&self, ops: &[Op]) -> Vec<Result<(), Error>> {
        let ops = ops.to_vec();
        let done = self.blocking(move |host| Ok(host.apply_all(&ops))).await;
        done.unwrap_or_else(|error| vec![Err(error)])
    }

    async fn watch(&self, owned: &OwnedObjects, locations: BTreeSet<Location>) {
        if locations.is_empty() && self.watch_error().is_none() {
            return;
        }

        let owned = owned.clone();
        let runtime = Handle::current();
        let watched = self.blocking(move |host| {
            host.start_watches();
            for location in locations {
                host.follow(location, &owned, &runtime);
            }
            Ok(())
        });
        // Only fails while the agent is shutting down.
        let _ = watched.await;
    }

    async fn changed(&self) -> BTreeSet<Location> {
        self.0.watch.changed().await
    }

    async fn traffic(&self, owned: &OwnedObjects) -> Vec<Traffic> {
        let owned = owned.clone();
        self.blocking(move |host| Ok(host.traffic(&owned))).await.unwrap_or_default()
    }

    async fn take_denied(&self, member: &str, netns: &NetnsRef) -> Vec<DeniedPackets> {
        let (member, netns) = (member.to_owned(), netns.clone());
        // The container may have ended, or may have no filter yet.
        let taken =
            self.blocking(move |host| netns.enter(|| host.tables.take_denied(&member).unwrap_or_default()));
        taken.await.unwrap_or_default()
    }

    async fn listeners(&self, netns: &NetnsRef) -> Result<BTreeSet<Listener>, Error> {
        self.in_container(netns, "list a container's sockets", traffic::listeners).await
    }

    async fn served_connections(&self, netns: &NetnsRef) -> Result<Vec<ServedConnection>, Error> {
        self.in_container(netns, "list a container's sockets", traffic::served_connections).await
    }

    async fn used_ports(&self, member: &str, netns: &NetnsRef) -> Option<UsedPorts> {
        let member = member.to_owned();
        let flows = self.in_container(netns, "read flow counters", move || nft::flows::read(&member)).await;
        let flows =
            flows.inspect_err(|error| tracing::debug!(%error, "the used ports are not known")).ok()??;
        if flows.is_full {
            return None;
        }

        let connections = self.served_connections(netns).await.ok()?;
        let mut tcp = BTreeSet::from_iter(flows.accepted.keys().map(SocketAddr::port));
        tcp.extend(connections.iter().map(|connection| connection.port));
        let udp = flows.datagrams.keys().map(SocketAddr::port).collect();
        Some(UsedPorts { tcp, udp })
    }

    async fn connected_peers(&self, containers: Vec<NetnsRef>) -> Result<Vec<ConnectedPeers>, Error> {
        // Starting a thread for each container would cost as much as listing its sockets.
        self.blocking(move |_| Ok(containers.iter().map(connected_peers).collect())).await
    }

    async fn abort_connections(&self, netns: &NetnsRef, peers: &BTreeSet<IpAddr>) -> Result<(), Error> {
        let aborted = peers.clone();
        self.in_container(netns, "abort a connection", move || peers::abort(&aborted)).await
    }

    async fn probe_tunnels(&self, probes: Vec<TunnelProbe>) -> Vec<TunnelReply> {
        let unsent = vec![TunnelReply::NotSent; probes.len()];
        self.blocking(move |host| Ok(tunnel_probe::run(host, &probes))).await.unwrap_or(unsent)
    }

    async fn ping_burst(&self, burst: PingBurst) -> Option<BurstReplies> {
        let replies = self.blocking(move |host| ping_burst::run(host, &burst)).await;
        replies.inspect_err(|error| tracing::debug!(%error, "cannot send a burst of pings")).ok()
    }

    async fn echo(&self, request: &EchoRequest) -> Result<EchoResult, Error> {
        let request = request.clone();
        self.blocking(move |host| host.echo(&request)).await
    }

    async fn echo_requests_received(&self, member: &str) -> Result<u64, Error> {
        let name = binding_name(member);
        let failed = |error| Error::kernel("count received echo requests", error);
        self.blocking(move |host| {
            let binding = host.open_namespace(&name)?;
            netns::enter(binding.as_fd(), echo::requests_received).and_then(|count| count).map_err(failed)
        })
        .await
    }
}

impl Host {
    /// Starts the watches that do not run yet.
    fn start_watches(&self) {
        let mut last_error = self.watch_error.lock();
        let mut started = self.watch.open();
        if started.is_ok() && self.bypass_watch.get().is_none() {
            started =
                BypassWatch::start(self.namespaces.clone()).map(|watch| _ = self.bypass_watch.set(watch));
        }

        let error = started.err().map(|error| limits::of_files(error).to_string());
        if let Some(error) = error.as_ref().filter(|_| last_error.is_none()) {
            tracing::warn!(error, "cannot watch namespaces: only audits will find changes by other programs");
        }
        *last_error = error;
    }

    /// Watches the namespace that is at a location now, or stops if the location is not owned.
    fn follow(&self, location: Location, owned: &OwnedObjects, runtime: &Handle) {
        let Some(path) = self.path_of(&location, owned) else { return self.unfollow(&location) };

        // The engine copes with handshakes that cross.
        if let Location::Network(network) = &location
            && matches!(self.wireguard, Wireguard::Kernel)
        {
            self.tiebreaks.lock().follow(network, &self.namespaces, runtime);
        }
        self.watch.add(location, &path, &self.underlay);
    }

    fn unfollow(&self, location: &Location) {
        self.watch.remove(location);
        if let Location::Network(network) = location {
            self.tiebreaks.lock().stop(network);
        }
        if let Location::Container(member) = location
            && let Some(watch) = self.bypass_watch.get()
        {
            watch.remove(&member.id);
        }
    }

    /// The path of a location's namespace. None if it is not owned.
    fn path_of(&self, location: &Location, owned: &OwnedObjects) -> Option<PathBuf> {
        let directory = &self.namespaces.directory;
        match location {
            Location::Network(name) => owned.networks.get(name).map(|_| directory.join(fabric_name(name))),
            Location::Binding(MemberName { network, id }) => {
                owned.member(network, id).map(|_| directory.join(binding_name(id)))
            }
            Location::Container(MemberName { network, id }) => {
                owned.member(network, id).map(|member| member.interface.netns.path.clone())
            }
        }
    }

    fn underlay_mtu(&self, address: IpAddr) -> Result<u32, Error> {
        underlay::mtu_at(&mut self.underlay.lock(), address)
    }

    fn echo(&self, request: &EchoRequest) -> Result<EchoResult, Error> {
        let ping = || echo::echo(request.destination, request.packet_bytes, request.timeout);
        let answered = match &request.source {
            EchoSource::Binding(member) => {
                let binding = self.open_namespace(&binding_name(member))?;
                netns::enter(binding.as_fd(), ping).and_then(|answered| answered)
            }
            EchoSource::Container(netns) => netns.enter(ping)?,
        };
        answered.map_err(|error| Error::kernel("send an echo request", error))
    }

    /// Runs `work` with the socket of the agent's namespace `name`.
    fn with_socket<T>(
        &self,
        name: &str,
        what: &str,
        work: impl FnOnce(&mut Rtnl) -> io::Result<T>,
    ) -> Result<T, Error> {
        let failed = |error| Error::kernel(format!("{what} in {name}"), error);
        // Take the socket out of the map while it is in use, so that other namespaces need not wait for the lock.
        let (inode, mut rtnl) = match self.take_socket(name) {
            Some(kept) => kept,
            None => {
                let netns = self.open_namespace(name)?;
                let inode = rustix::fs::fstat(&netns).map_err(|error| failed(error.into()))?.st_ino;
                (inode, netns::enter(netns.as_fd(), Rtnl::open).flatten().map_err(failed)?)
            }
        };
        let done = work(&mut rtnl).map_err(failed)?;
        self.sockets.lock().insert(name.to_owned(), (inode, rtnl));
        Ok(done)
    }

    /// Takes the cached socket of the agent's namespace `name`, unless that namespace was unmounted.
    fn take_socket(&self, name: &str) -> Option<(u64, Rtnl)> {
        let (inode, mut rtnl) = self.sockets.lock().remove(name)?;
        match fs::metadata(self.namespaces.directory.join(name)) {
            Ok(found) if found.ino() == inode => return Some((inode, rtnl)),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return None,
            _ => {}
        }
        // Another program may keep the old namespace alive. This socket is the last way to free its VNI, and to make
        // the reader of its TAP device open the new one.
        if let Err(error) = rtnl.delete_link(TAP).and_then(|()| rtnl.delete_link(link::VXLAN)) {
            tracing::warn!(name, %error, "failed to remove the devices of an unmounted namespace");
        }
        None
    }

    /// Caches a socket for the agent's namespace `name`.
    fn keep_socket(&self, name: &str, netns: BorrowedFd<'_>, rtnl: Rtnl) -> Result<(), Error> {
        let failed = |error: rustix::io::Errno| Error::kernel(format!("inspect {name}"), error.into());
        let inode = rustix::fs::fstat(netns).map_err(failed)?.st_ino;
        drop(self.take_socket(name));
        self.sockets.lock().insert(name.to_owned(), (inode, rtnl));
        Ok(())
    }

    fn open_namespace(&self, name: &str) -> Result<std::os::fd::OwnedFd, Error> {
        let netns = self.namespaces.open(name)?;
        netns.ok_or_else(|| Error::Missing { what: format!("network namespace {name}") })
    }
}

fn fabric_name(network: &str) -> String {
    format!("net-{network}")
}

fn binding_name(member: &str) -> String {
    format!("bind-{member}")
}
