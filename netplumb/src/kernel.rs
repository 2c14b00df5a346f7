//! The interface to a host's kernel. [`crate::NetlinkKernel`] is the real one, [`crate::MemoryKernel`] the
//! one for tests and simulations. One contract suite runs on both.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};

use crate::error::Error;
use crate::model::observed::{Observed, ObservedContainer, ObservedMember};
use crate::model::op::Op;
use crate::model::sockets::{Listener, ServedConnection, UsedPorts};
use crate::model::state::{NetnsRef, OwnedMember, OwnedObjects, PrivateKey, PublicKey};
use crate::model::tables::DeniedPackets;

/// The other ends of one container's connections, or why they cannot be listed.
pub type ConnectedPeers = Result<BTreeSet<IpAddr>, Error>;

/// A host's kernel.
pub trait Kernel: Send + Sync + 'static {
    /// Checks that the host supports everything a member needs. Changes nothing.
    fn preflight(&self) -> impl Future<Output = Vec<Problem>> + Send;

    /// MTU of the underlay in bytes: the lowest MTU set on the interface with `address` or on any route through that
    /// interface. Ignores cached path MTUs, because a single forged ICMP message could lower the MTU of the whole
    /// region.
    ///
    /// Errors: [`Error::NoSuchAddress`].
    fn underlay_mtu(&self, address: IpAddr) -> impl Future<Output = Result<u32, Error>> + Send;

    /// The IPv4 destinations that the host has routes to, apart from default routes.
    fn host_routes(&self) -> impl Future<Output = Result<Vec<ipnet::Ipv4Net>, Error>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Waits until a link, address or route of the host may have changed. Cancel safe.
    fn underlay_changed(&self) -> impl Future<Output = ()> + Send;

    /// Reads what a caller needs to know about a container before attaching it.
    ///
    /// Errors: [`Error::NetnsGone`], [`Error::NotNetns`], [`Error::ProcessGone`].
    fn inspect_container(
        &self,
        source: &NetnsSource,
    ) -> impl Future<Output = Result<Container, Error>> + Send;

    /// Whether the namespace at `netns.path` still has this inode. Costs one `stat`. The inode is not reused
    /// as long as our sockets keep the namespace alive.
    fn netns_exists(&self, netns: &NetnsRef, inode: u64) -> impl Future<Output = bool> + Send;

    /// Removes namespaces and engine interfaces that are not in `owned`: a previous run of this agent left them behind.
    fn remove_orphans(&self, owned: &OwnedObjects) -> impl Future<Output = Result<(), Error>> + Send;

    /// Removes our routes and firewall rules from a container that no journal entry names. See
    /// [`Container::has_leftovers`].
    ///
    /// Errors: [`Error::NetnsGone`], [`Error::NetnsRecycled`].
    fn clean_container(&self, netns: &NetnsRef) -> impl Future<Output = Result<(), Error>> + Send;

    /// Searches all containers for the interfaces that are marked with these member ids. An agent that lost its
    /// journal recovers its members this way: interfaces and keys outlive the agent.
    fn find_interfaces(&self, members: &BTreeSet<String>)
    -> impl Future<Output = Vec<FoundInterface>> + Send;

    /// Reads the state of all owned objects.
    fn observe(&self, owned: &OwnedObjects) -> impl Future<Output = Result<Observed, Error>> + Send;

    /// Reads the state of these members, but not that of their networks' namespaces. Reads each container once.
    fn observe_members(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> impl Future<Output = Result<BTreeMap<String, ObservedMember>, Error>> + Send;

    /// As [`Kernel::observe_members`], but reads only [their containers](ObservedMember::container).
    fn observe_containers(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> impl Future<Output = Result<BTreeMap<String, Option<ObservedContainer>>, Error>> + Send;

    /// Those of these members whose nftables another program may have changed. The caller has to observe them again.
    fn touched_tables(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> impl Future<Output = BTreeSet<String>> + Send;

    /// Applies one op. Ops are idempotent.
    fn apply(&self, op: &Op) -> impl Future<Output = Result<(), Error>> + Send;

    /// Applies ops in order, and none that depends on an essential one that has failed. Returns one result for each op
    /// up to the last that was tried.
    fn apply_all(&self, ops: &[Op]) -> impl Future<Output = Vec<Result<(), Error>>> + Send {
        async move {
            let mut results = Vec::with_capacity(ops.len());
            for op in ops {
                let result = self.apply(op).await;
                let stop = result.is_err() && op.is_essential();
                results.push(result);
                if stop {
                    break;
                }
            }
            results
        }
    }

    /// Watches the namespaces that are at these `locations` now, or stops if they are not `owned`. [`Kernel::changed`] reports
    /// on watched namespaces, and in those of networks, handshakes are kept from crossing.
    fn watch(&self, owned: &OwnedObjects, locations: BTreeSet<Location>) -> impl Future<Output = ()> + Send;

    /// Waits until something changes in a watched namespace, and returns the locations of the changes. Detects changes
    /// to links, addresses, routes and FDB entries, but not to WireGuard peers, neighbours or firewall rules. Cancel
    /// safe: if a call is cancelled, the next call returns the pending changes.
    fn changed(&self) -> impl Future<Output = BTreeSet<Location>> + Send;

    /// Traffic of each owned member with each of its peers. Leaves out what cannot be read.
    fn traffic(&self, owned: &OwnedObjects) -> impl Future<Output = Vec<Traffic>> + Send;

    /// The packets that a member's filter has denied since the last call.
    fn take_denied(
        &self,
        _member: &str,
        _netns: &NetnsRef,
    ) -> impl Future<Output = Vec<DeniedPackets>> + Send {
        std::future::ready(Vec::new())
    }

    /// The ports on which a container listens.
    fn listeners(&self, netns: &NetnsRef) -> impl Future<Output = Result<BTreeSet<Listener>, Error>> + Send;

    /// The TCP connections that a container's servers have queued or accepted, and not finished.
    fn served_connections(
        &self,
        netns: &NetnsRef,
    ) -> impl Future<Output = Result<Vec<ServedConnection>, Error>> + Send;

    /// The ports of a member that clients use. None if that is not known.
    fn used_ports(&self, _member: &str, _netns: &NetnsRef) -> impl Future<Output = Option<UsedPorts>> + Send {
        std::future::ready(None)
    }

    /// The other ends of each container's TCP connections, in the same order. A stable address counts as the member behind it.
    fn connected_peers(
        &self,
        containers: Vec<NetnsRef>,
    ) -> impl Future<Output = Result<Vec<ConnectedPeers>, Error>> + Send;

    /// Aborts a container's TCP connections with these [peers](Kernel::connected_peers).
    fn abort_connections(
        &self,
        netns: &NetnsRef,
        peers: &BTreeSet<IpAddr>,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// Sends one ICMP echo request with "don't fragment" set, and waits for the reply.
    ///
    /// Errors: [`Error::NetnsGone`], [`Error::NetnsRecycled`], [`Error::NotPermitted`]. A timeout is a
    /// result, not an error.
    fn echo(&self, request: &EchoRequest) -> impl Future<Output = Result<EchoResult, Error>> + Send;

    /// Runs these probes at the same time, on one thread. Returns a result for each, in their order.
    fn probe_tunnels(&self, probes: Vec<TunnelProbe>) -> impl Future<Output = Vec<TunnelReply>> + Send;

    /// Sends a burst of pings between two binding namespaces. None if it cannot be sent.
    fn ping_burst(&self, burst: PingBurst) -> impl Future<Output = Option<BurstReplies>> + Send;

    /// Number of echo requests that a member's binding namespace has received.
    ///
    /// Errors: [`Error::Missing`] if there is no such namespace.
    fn echo_requests_received(&self, member: &str) -> impl Future<Output = Result<u64, Error>> + Send;
}

impl<K: Kernel> Kernel for Arc<K> {
    fn take_denied(&self, member: &str, netns: &NetnsRef) -> impl Future<Output = Vec<DeniedPackets>> + Send {
        (**self).take_denied(member, netns)
    }

    fn listeners(&self, netns: &NetnsRef) -> impl Future<Output = Result<BTreeSet<Listener>, Error>> + Send {
        (**self).listeners(netns)
    }

    fn served_connections(
        &self,
        netns: &NetnsRef,
    ) -> impl Future<Output = Result<Vec<ServedConnection>, Error>> + Send {
        (**self).served_connections(netns)
    }

    fn used_ports(&self, member: &str, netns: &NetnsRef) -> impl Future<Output = Option<UsedPorts>> + Send {
        (**self).used_ports(member, netns)
    }

    fn connected_peers(
        &self,
        containers: Vec<NetnsRef>,
    ) -> impl Future<Output = Result<Vec<ConnectedPeers>, Error>> + Send {
        (**self).connected_peers(containers)
    }

    fn abort_connections(
        &self,
        netns: &NetnsRef,
        peers: &BTreeSet<IpAddr>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        (**self).abort_connections(netns, peers)
    }

    fn preflight(&self) -> impl Future<Output = Vec<Problem>> + Send {
        (**self).preflight()
    }

    fn underlay_mtu(&self, address: IpAddr) -> impl Future<Output = Result<u32, Error>> + Send {
        (**self).underlay_mtu(address)
    }

    fn host_routes(&self) -> impl Future<Output = Result<Vec<ipnet::Ipv4Net>, Error>> + Send {
        (**self).host_routes()
    }

    fn underlay_changed(&self) -> impl Future<Output = ()> + Send {
        (**self).underlay_changed()
    }

    fn inspect_container(
        &self,
        source: &NetnsSource,
    ) -> impl Future<Output = Result<Container, Error>> + Send {
        (**self).inspect_container(source)
    }

    fn netns_exists(&self, netns: &NetnsRef, inode: u64) -> impl Future<Output = bool> + Send {
        (**self).netns_exists(netns, inode)
    }

    fn remove_orphans(&self, owned: &OwnedObjects) -> impl Future<Output = Result<(), Error>> + Send {
        (**self).remove_orphans(owned)
    }

    fn clean_container(&self, netns: &NetnsRef) -> impl Future<Output = Result<(), Error>> + Send {
        (**self).clean_container(netns)
    }

    fn find_interfaces(
        &self,
        members: &BTreeSet<String>,
    ) -> impl Future<Output = Vec<FoundInterface>> + Send {
        (**self).find_interfaces(members)
    }

    fn observe(&self, owned: &OwnedObjects) -> impl Future<Output = Result<Observed, Error>> + Send {
        (**self).observe(owned)
    }

    fn observe_members(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> impl Future<Output = Result<BTreeMap<String, ObservedMember>, Error>> + Send {
        (**self).observe_members(members)
    }

    fn observe_containers(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> impl Future<Output = Result<BTreeMap<String, Option<ObservedContainer>>, Error>> + Send {
        (**self).observe_containers(members)
    }

    fn touched_tables(
        &self,
        members: &BTreeMap<String, OwnedMember>,
    ) -> impl Future<Output = BTreeSet<String>> + Send {
        (**self).touched_tables(members)
    }

    fn apply(&self, op: &Op) -> impl Future<Output = Result<(), Error>> + Send {
        (**self).apply(op)
    }

    fn apply_all(&self, ops: &[Op]) -> impl Future<Output = Vec<Result<(), Error>>> + Send {
        (**self).apply_all(ops)
    }

    fn watch(&self, owned: &OwnedObjects, locations: BTreeSet<Location>) -> impl Future<Output = ()> + Send {
        (**self).watch(owned, locations)
    }

    fn changed(&self) -> impl Future<Output = BTreeSet<Location>> + Send {
        (**self).changed()
    }

    fn traffic(&self, owned: &OwnedObjects) -> impl Future<Output = Vec<Traffic>> + Send {
        (**self).traffic(owned)
    }

    fn echo(&self, request: &EchoRequest) -> impl Future<Output = Result<EchoResult, Error>> + Send {
        (**self).echo(request)
    }

    fn probe_tunnels(&self, probes: Vec<TunnelProbe>) -> impl Future<Output = Vec<TunnelReply>> + Send {
        (**self).probe_tunnels(probes)
    }

    fn ping_burst(&self, burst: PingBurst) -> impl Future<Output = Option<BurstReplies>> + Send {
        (**self).ping_burst(burst)
    }

    fn echo_requests_received(&self, member: &str) -> impl Future<Output = Result<u64, Error>> + Send {
        (**self).echo_requests_received(member)
    }
}

/// A namespace with owned objects, by what it is for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// The own namespace of this network.
    Network(String),
    /// A member's binding namespace.
    Binding(MemberName),
    /// A member's container, which may have other members too.
    Container(MemberName),
}

/// Names a member in [`OwnedObjects`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberName {
    /// Its network.
    pub network: String,
    /// Its id, which is unique on the host.
    pub id: String,
}

impl MemberName {
    /// The member's two namespaces.
    pub fn locations(&self) -> [Location; 2] {
        [Location::Binding(self.clone()), Location::Container(self.clone())]
    }
}

/// An ICMP echo request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EchoRequest {
    /// The namespace to send it from.
    pub source: EchoSource,
    /// The address to ping.
    pub destination: Ipv4Addr,
    /// Packet length in bytes, including the IP header; at least 28.
    pub packet_bytes: u32,
    /// How long to wait for the reply.
    pub timeout: Duration,
}

/// The namespace that an echo request is sent from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EchoSource {
    /// A member's binding namespace: tests bridge and VXLAN. The remote binding namespace replies.
    Binding(String),
    /// A container: tests WireGuard too. The remote container replies.
    Container(NetnsRef),
}

/// The result of an echo request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EchoResult {
    /// Round-trip time of the reply.
    Reply(Duration),
    /// No reply in time.
    Timeout,
    /// This host or a router rejected the packet. Contains the reason.
    Failed(String),
}

/// A test of the tunnel to one host, which that host's kernel answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelProbe {
    /// The members to try, in turn.
    pub pairs: Vec<ProbePair>,
    /// If set, the probe also finds out whether this port of the first pair is closed.
    pub wireguard_port: Option<u16>,
    /// Whether the first attempt has a ping too, which makes loss twice as likely to show.
    pub has_first_ping: bool,
    /// How long to keep trying.
    pub timeout: Duration,
}

/// Two members of a network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProbePair {
    /// The member on this host.
    pub from: String,
    /// The address of the other one.
    pub to: Ipv4Addr,
}

/// The result of a tunnel probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelReply {
    /// No socket could be opened, which says nothing about the other host.
    NotSent,
    /// All packets were lost.
    Lost,
    /// A packet was answered.
    Answered(TunnelAnswer),
    /// A datagram arrived, but the other member of this pair has no WireGuard any more.
    Closed(ProbePair),
}

/// The first attempt of a probe that was answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelAnswer {
    /// The members of that attempt.
    pub pair: ProbePair,
    /// How many attempts before it were lost.
    pub lost_attempts: u32,
    /// Whether its datagram arrived, as WireGuard's would. If not, only its ping did: the datagram was lost, a network card
    /// damages UDP, or the other kernel limits its ICMP errors.
    pub has_udp: bool,
    /// Whether no packet of the probe was lost.
    pub is_lossless: bool,
    /// The round trip. It includes the time that it took to send the other probes of the batch.
    pub round_trip: Duration,
}

/// Pings at a steady pace, which measure the loss between two members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PingBurst {
    /// The members.
    pub pair: ProbePair,
    /// The number of pings.
    pub count: u16,
    /// The time between two pings.
    pub pause: Duration,
    /// How long to wait for replies after the last ping.
    pub timeout: Duration,
}

/// The round trip of each ping of a burst, or None if it was lost.
pub type BurstReplies = Vec<Option<Duration>>;

/// How a caller names a container's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetnsSource {
    /// The namespace of a process.
    Pid {
        /// Process id as seen by the agent.
        pid: u32,
        /// The expected inode of the namespace, if known. A mismatch causes [`Error::NetnsRecycled`].
        inode: Option<u64>,
    },
    /// A mounted namespace, or `/proc/<pid>/ns/net`.
    Path(PathBuf),
}

/// A container's network namespace before it is attached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    /// The namespace.
    pub netns: NetnsRef,
    /// Its inode, for [`Kernel::netns_exists`].
    pub inode: u64,
    /// Whether this is the host's or the agent's namespace, which must not be attached.
    pub is_host: bool,
    /// Names of its interfaces.
    pub links: BTreeSet<String>,
    /// Those that a program such as gVisor has taken from the kernel, by their [group](crate::netlink::interface_group).
    pub taken_links: BTreeMap<u32, String>,
    /// Its addresses with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// Its routes, excluding default routes, our own routes and the `local` table.
    pub routes: Vec<Route>,
    /// IPv6 is available. Individual interfaces may still have it disabled.
    pub ipv6: bool,
    /// Firewall rules can be installed.
    pub nf_tables: bool,
    /// Whether it contains our routes or firewall rules, from a current or former member.
    pub has_leftovers: bool,
}

/// A member's interface that [`Kernel::find_interfaces`] found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundInterface {
    /// The member id.
    pub member: String,
    /// The container's namespace.
    pub netns: NetnsRef,
    /// Inode of the namespace.
    pub inode: u64,
    /// Name of the interface.
    pub ifname: String,
    /// Its private key.
    pub private_key: PrivateKey,
    /// The network's subnet, taken from the interface's route. None if the route is missing.
    pub subnet: Option<Ipv4Net>,
    /// Whether the engine runs it for this member. Otherwise it only has the member's mark, which a container can forge.
    pub is_in_engine: bool,
}

/// A route in a container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Destination prefix.
    pub destination: IpNet,
    /// The outgoing interface. None for routes such as `unreachable`.
    pub device: Option<String>,
}

/// A requirement that the host does not meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// What is missing and how to fix it, in one sentence.
    pub message: String,
    /// No container can be attached until this is fixed.
    pub fatal: bool,
}

/// Traffic between a local member and one of its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traffic {
    /// The network.
    pub network: Arc<str>,
    /// The local member.
    pub member: Arc<str>,
    /// The peer's public key.
    pub peer: PublicKey,
    /// Time since the last handshake.
    pub last_handshake: Option<Duration>,
    /// Bytes received from the peer, including WireGuard headers.
    pub received: u64,
    /// Bytes sent to the peer, including WireGuard headers.
    pub sent: u64,
}
