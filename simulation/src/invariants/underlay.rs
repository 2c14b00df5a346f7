//! Traces packets between kernels by following routes, neighbours, FDB entries and keys. Tracing does not use any
//! agent's view, so it finds a wrong entry even if all agents agree on it. Links also need both agents, their
//! forwarding tables, and a relay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use gossip::stand_in::LinkId;
use netplumb::MemoryKernel;
use netplumb::observed::{Observed, ObservedFabric, ObservedMember, TAP, port_name};
use netplumb::state::{Desired, Mac, PublicKey};

use crate::cluster::{Cluster, Host, HostState};

/// The kernels of all machines.
pub struct Underlay<'c> {
    cluster: &'c Cluster,
    machines: Vec<Option<Machine>>,
    by_address: BTreeMap<IpAddr, usize>,
}

/// How a trace treats a frame for a link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// It arrives only if the agents and a relay carry it now.
    Real,
    /// It arrives at every machine, so only the kernels decide.
    Ideal,
}

/// One machine's kernel.
pub struct Machine {
    number: usize,
    link: LinkId,
    /// The state from which its agent forwards frames. `None` if no agent is running.
    forwarding: Option<Arc<Desired>>,
    kernel: MemoryKernel,
    state: Arc<Observed>,
    /// Networks by VNI and UDP port.
    tunnels: BTreeMap<(u32, u16), String>,
    /// For each network, the member behind each bridge port.
    ports: BTreeMap<String, BTreeMap<String, String>>,
}

/// A container that sends packets.
pub struct Sender<'u> {
    /// The container's member.
    pub member: &'u str,
    underlay: &'u Underlay<'u>,
    machine: &'u Machine,
    network: &'u str,
    own_addresses: BTreeSet<IpAddr>,
    /// The WireGuard peer for each address.
    routes: BTreeMap<IpAddr, (&'u PublicKey, Option<SocketAddrV4>)>,
    neighbours: Option<&'u BTreeMap<Ipv4Addr, Mac>>,
    fabric: Option<&'u ObservedFabric>,
}

/// An encrypted packet in an Ethernet frame.
struct Frame<'k> {
    /// The frame's destination.
    mac: Mac,
    /// The key that can decrypt the packet.
    key: &'k PublicKey,
    /// The destination of the encrypted packet.
    endpoint: Ipv4Addr,
    /// The destination of the packet inside.
    address: Ipv4Addr,
}

impl Underlay<'_> {
    pub fn of(cluster: &Cluster) -> Underlay<'_> {
        let hosts = cluster.hosts.iter();
        let exists = |state: HostState| !matches!(state, HostState::Destroyed(_));
        let machine = |(number, host): (usize, &Host)| exists(host.state).then(|| Machine::of(number, host));
        Underlay {
            cluster,
            machines: hosts.clone().enumerate().map(machine).collect(),
            by_address: hosts.enumerate().map(|(number, host)| (host.vtep(), number)).collect(),
        }
    }

    /// The machine with this number, if it exists.
    pub fn machine(&self, number: usize) -> Option<&Machine> {
        self.machines.get(number)?.as_ref()
    }

    /// A member's container as a sender. `None` if it cannot send.
    pub fn sender<'u>(&'u self, machine: usize, network: &'u str, member: &str) -> Option<Sender<'u>> {
        let machine = self.machine(machine)?;
        let (id, from) = machine.members(network).find(|(id, _)| *id == member)?;
        let interface = from.container.as_ref()?.interface.as_ref().filter(|interface| interface.up)?;
        let peers = interface.peers.iter().rev();
        let routes =
            peers.flat_map(|(key, peer)| peer.allowed_ips.iter().map(move |ip| (*ip, (key, peer.endpoint))));
        let binding = from.binding.as_ref();
        let up = binding.filter(|binding| binding.ethernet.as_ref().is_some_and(|ethernet| ethernet.up));
        Some(Sender {
            member: id,
            underlay: self,
            machine,
            network,
            own_addresses: interface.addresses.iter().map(|own| own.addr()).collect(),
            routes: routes.collect(),
            neighbours: up.map(|binding| &binding.neighbours),
            fabric: machine.fabric(network),
        })
    }
}

impl<'u> Sender<'u> {
    /// The member that receives a packet to `address`. `None` if the packet is dropped.
    pub fn send(&self, address: Ipv4Addr, links: Links) -> Option<&'u str> {
        let destination = IpAddr::V4(address);
        if self.own_addresses.contains(&destination) {
            return Some(self.member);
        }
        let (key, endpoint) = *self.routes.get(&destination)?;
        let endpoint = *endpoint?.ip();
        let mac = self.neighbours?.get(&endpoint)?;
        let frame = Frame { mac: *mac, key, endpoint, address };
        let fabric = self.fabric?;
        if fabric.local_fdb.get(mac).is_some_and(|port| port == TAP) {
            // The agents carry the frame to the TAP device with the same VNI, on the host that has the MAC address.
            let vni = tap_vni(fabric)?;
            let has_tap = |machine: &&Machine| machine.fabric(self.network).and_then(tap_vni) == Some(vni);
            return self
                .underlay
                .machines
                .iter()
                .flatten()
                .filter(has_tap)
                .filter(|machine| links == Links::Ideal || self.is_carried(mac, machine))
                .find_map(|machine| machine.receive(self.network, &frame));
        }
        if fabric.local_fdb.contains_key(mac) {
            return self.machine.receive(self.network, &frame);
        }
        let vxlan = fabric.vxlan.as_ref().filter(|vxlan| vxlan.port.up && vxlan.port.in_bridge)?;
        fabric.fdb.get(mac)?.iter().find_map(|vtep| {
            let remote = self.underlay.machine(*self.underlay.by_address.get(&vtep.address)?)?;
            let network = remote.tunnels.get(&(vxlan.vni, vtep.port))?;
            remote.receive(network, &frame)
        })
    }

    /// Whether a link carries the frames for `mac` to this machine.
    fn is_carried(&self, mac: &Mac, to: &Machine) -> bool {
        let [Some(here), Some(there)] =
            [self.machine, to].map(|machine| machine.forwarding.as_ref()?.networks.get(self.network))
        else {
            return false;
        };
        // An agent opens the TAP device only of a network that uses links.
        let is_received = !there.fabric.linked.is_empty() && there.fabric.vni == here.fabric.vni;
        here.fabric.linked.get(mac) == Some(&to.link.0)
            && is_received
            && self.underlay.cluster.is_relayed(self.machine.number, to.number)
    }
}

/// The VNI of a network whose TAP device works.
fn tap_vni(fabric: &ObservedFabric) -> Option<u32> {
    fabric.ports.get(TAP).filter(|port| port.up && port.in_bridge)?;
    Some(fabric.vxlan?.vni)
}

impl Machine {
    fn of(number: usize, host: &Host) -> Machine {
        let (kernel, state) = (host.kernel.clone(), host.kernel.state());
        let (mut tunnels, mut ports) = (BTreeMap::new(), BTreeMap::new());
        for (name, network) in &state.networks {
            let vxlan = network.fabric.as_ref().and_then(|fabric| fabric.vxlan);
            if let Some(vxlan) = vxlan.filter(|vxlan| vxlan.port.up && vxlan.port.in_bridge) {
                tunnels.insert((vxlan.vni, vxlan.local.port), name.clone());
            }
            let by_port = network.members.keys().map(|member| (port_name(member), member.clone())).collect();
            ports.insert(name.clone(), by_port);
        }
        let forwarding = host.agent_state().map(|state| state.desired);
        Machine { number, link: LinkId::of(&host.id), forwarding, kernel, state, tunnels, ports }
    }

    /// Names of the networks in the kernel.
    pub fn networks(&self) -> impl Iterator<Item = &String> {
        self.state.networks.keys()
    }

    /// The members of a network in the kernel.
    pub fn members(&self, network: &str) -> impl Iterator<Item = (&str, &ObservedMember)> {
        let members = self.state.networks.get(network).map(|network| &network.members);
        members.into_iter().flatten().map(|(id, member)| (id.as_str(), member))
    }

    fn fabric(&self, network: &str) -> Option<&ObservedFabric> {
        self.state.networks.get(network)?.fabric.as_ref()
    }

    /// The member that receives and decrypts a frame that arrives at the network's bridge.
    fn receive(&self, network: &str, frame: &Frame<'_>) -> Option<&str> {
        let port = self.fabric(network)?.local_fdb.get(&frame.mac)?;
        let id = self.ports.get(network)?.get(port)?;
        let member = self.state.networks.get(network)?.members.get(id)?;
        let ethernet = member.binding.as_ref()?.ethernet.as_ref()?;
        let is_accepted = ethernet.up
            && ethernet.mac == frame.mac
            && ethernet.addresses.iter().any(|own| own.addr() == frame.endpoint);
        let interface = member.container.as_ref()?.interface.as_ref().filter(|_| is_accepted)?;
        let is_decrypted = interface.up
            && (interface.public_key.as_ref() == Some(frame.key)
                || self.kernel.former_key(network, id).as_ref() == Some(frame.key));
        let is_own = interface.addresses.iter().any(|own| own.addr() == IpAddr::V4(frame.address));
        (is_decrypted && is_own).then_some(id.as_str())
    }
}
