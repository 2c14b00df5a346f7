//! Traces packets between kernels by following routes, neighbours, FDB entries and keys. Tracing does not use any
//! agent's view, so it finds a wrong entry even if all agents agree on it. Links also need both agents, their
//! forwarding tables, and a relay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use gossip::id::HostId;
use gossip::stand_in::LinkId;
use netplumb::MemoryKernel;
use netplumb::observed::{
    Observed, ObservedContainer, ObservedFabric, ObservedInterface, ObservedMember, TAP, Vxlan, port_name,
};
use netplumb::state::{Desired, Mac};
use node::agent::AgentState;
use tokio::sync::watch;

/// The round trip between two machines without a distance of their own.
const NEARBY: Duration = Duration::from_millis(2);

/// The machines and the network between them, from one fault to the next. The kernels are read for each packet.
#[derive(Default)]
pub struct Underlay {
    pub(super) machines: BTreeMap<usize, Machine>,
    pub(super) by_address: BTreeMap<IpAddr, usize>,
    /// The directed pairs of machines that drop all packets.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    pub(super) round_trips: BTreeMap<(usize, usize), Duration>,
    /// The share of packets that are lost between any two machines.
    pub(super) loss: f64,
    pub(super) impairments: Impairments,
}

/// The directed pairs of machines whose packets are lost or late.
pub type Impairments = BTreeMap<(usize, usize), Impairment>;

/// What the packets from one machine to another suffer.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct Impairment {
    /// The share that is lost.
    pub loss: f64,
    /// How much longer each one takes.
    pub delay: Duration,
}

impl Impairment {
    /// The larger loss and the longer delay.
    pub fn worst(self, other: Impairment) -> Impairment {
        Impairment { loss: self.loss.max(other.loss), delay: self.delay.max(other.delay) }
    }
}

/// What packets see of a machine.
pub(super) struct Machine {
    pub(super) id: HostId,
    pub(super) kernel: MemoryKernel,
    /// None unless its agent is running.
    pub(super) agent: Option<watch::Receiver<AgentState>>,
    pub(super) is_relay: bool,
}

/// What a trace takes into account.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// The kernels, the cuts, and the agents and relays that carry links.
    Real,
    /// Only the kernels.
    Ideal,
}

/// Why a packet does not arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketDrop {
    /// The sender has no route or no WireGuard peer for the address.
    NoPeer,
    /// The network between the machines is cut.
    Cut,
    /// A link lacks one of its agents, or a relay.
    LinkDown,
    /// The kernels lead to no container that can decrypt it.
    NoReceiver,
}

/// A member in a kernel, as it was when this was read.
#[derive(Clone)]
pub struct Endpoint {
    /// Its machine.
    pub host: usize,
    /// Its id.
    pub member: String,
    network: String,
    kernel: Arc<Observed>,
}

impl Endpoint {
    /// Its objects in the container. None if that has exited.
    pub fn container(&self) -> Option<&ObservedContainer> {
        self.objects()?.container.as_ref()
    }

    /// Its WireGuard interface, if that is up.
    pub fn interface(&self) -> Option<&ObservedInterface> {
        self.container()?.interface.as_ref().filter(|interface| interface.up)
    }

    /// Its address.
    pub fn address(&self) -> Option<Ipv4Addr> {
        let ethernet = self.objects()?.binding.as_ref()?.ethernet.as_ref()?;
        Some(ethernet.addresses.first()?.addr())
    }

    fn objects(&self) -> Option<&ObservedMember> {
        self.kernel.networks.get(&self.network)?.members.get(&self.member)
    }

    fn neighbour(&self, address: Ipv4Addr) -> Option<Mac> {
        let binding = self.objects()?.binding.as_ref()?;
        binding.ethernet.as_ref().filter(|ethernet| ethernet.up)?;
        binding.neighbours.get(&address).copied()
    }
}

/// An Ethernet frame between two binding namespaces.
#[derive(Clone, Copy)]
struct Frame {
    mac: Mac,
    address: Ipv4Addr,
}

impl Underlay {
    /// A member on a machine. None if its kernel does not have it.
    pub fn endpoint(&self, host: usize, member: &str) -> Option<Endpoint> {
        let kernel = self.machines.get(&host)?.kernel.state();
        let (network, _) =
            kernel.networks.iter().find(|(_, network)| network.members.contains_key(member))?;
        Some(Endpoint { host, member: member.to_owned(), network: network.clone(), kernel })
    }

    /// The container that receives and decrypts a packet to `address`.
    pub fn send(&self, from: &Endpoint, address: Ipv4Addr, links: Links) -> Result<Endpoint, PacketDrop> {
        let own = from.interface().ok_or(PacketDrop::NoPeer)?;
        if has_address(own, address) {
            return Ok(from.clone());
        }

        let destination = IpAddr::V4(address);
        if !from
            .container()
            .is_some_and(|container| container.routes.keys().any(|route| route.contains(&destination)))
        {
            return Err(PacketDrop::NoPeer);
        }

        let peer = own.peers.iter().find(|(_, peer)| peer.allowed_ips.contains(&destination));
        let (key, peer) = peer.ok_or(PacketDrop::NoPeer)?;
        let to = self.send_frame(from, *peer.endpoint.ok_or(PacketDrop::NoPeer)?.ip(), links)?;

        let interface = to.interface().ok_or(PacketDrop::NoReceiver)?;
        let is_decrypted = interface.public_key == Some(*key)
            || self.machines[&to.host].kernel.former_key(&to.network, &to.member) == Some(*key);
        if is_decrypted && has_address(interface, address) { Ok(to) } else { Err(PacketDrop::NoReceiver) }
    }

    /// The container that receives a packet to `address`, if its answer arrives too.
    pub fn exchange(&self, from: &Endpoint, address: Ipv4Addr) -> Result<Endpoint, PacketDrop> {
        let to = self.send(from, address, Links::Real)?;
        match self.send(&to, from.address().ok_or(PacketDrop::NoPeer)?, Links::Real) {
            Ok(back) if back.member == from.member => Ok(to),
            Ok(_) | Err(PacketDrop::NoPeer) => Err(PacketDrop::NoReceiver),
            Err(drop) => Err(drop),
        }
    }

    /// Like [`exchange`](Self::exchange), but between the binding namespaces, and so without WireGuard.
    pub fn exchange_frames(&self, from: &Endpoint, address: Ipv4Addr) -> Option<Endpoint> {
        let to = self.send_frame(from, address, Links::Real).ok()?;
        let back = self.send_frame(&to, from.address()?, Links::Real).ok()?;
        (back.member == from.member).then_some(to)
    }

    /// Draws whether a packet between two machines, or its answer, is lost by chance.
    pub fn loses_exchange(&self, a: usize, b: usize) -> bool {
        let arriving = (1.0 - self.impairment(a, b).loss) * (1.0 - self.impairment(b, a).loss);
        arriving < 1.0 && !rand::random_bool(arriving)
    }

    /// Draws whether one packet is lost by chance.
    pub fn loses_packet(&self, from: usize, to: usize) -> bool {
        let loss = self.impairment(from, to).loss;
        loss > 0.0 && rand::random_bool(loss)
    }

    /// What the packets from one machine to another suffer.
    pub fn impairment(&self, from: usize, to: usize) -> Impairment {
        if from == to {
            return Impairment::default();
        }
        let own = self.impairments.get(&(from, to)).copied().unwrap_or_default();
        Impairment { loss: own.loss.max(self.loss), ..own }
    }

    /// How long an exchange between two machines takes.
    pub fn round_trip(&self, a: usize, b: usize) -> Duration {
        let distance = self.round_trips.get(&(a, b)).copied().unwrap_or(NEARBY);
        distance + self.impairment(a, b).delay + self.impairment(b, a).delay
    }

    /// Whether both machines reach one running relay, which may be one of them.
    pub fn is_relayed(&self, a: usize, b: usize) -> bool {
        let mut relays =
            self.machines.iter().filter(|(_, machine)| machine.is_relay && machine.agent.is_some());
        relays.any(|(relay, _)| self.is_connected(a, *relay) && self.is_connected(b, *relay))
    }

    fn is_connected(&self, a: usize, b: usize) -> bool {
        !self.cuts.contains(&(a, b)) && !self.cuts.contains(&(b, a))
    }

    fn send_frame(&self, from: &Endpoint, address: Ipv4Addr, links: Links) -> Result<Endpoint, PacketDrop> {
        let frame = Frame { mac: from.neighbour(address).ok_or(PacketDrop::NoReceiver)?, address };
        let fabric = fabric_of(&from.kernel, &from.network).ok_or(PacketDrop::NoReceiver)?;

        match fabric.local_fdb.get(&frame.mac) {
            Some(port) if port == TAP => {
                let to = self.through_tap(from, fabric, frame).ok_or(PacketDrop::NoReceiver)?;
                let is_down = links == Links::Real && !self.is_carried(from, frame.mac, to.host);
                let drop = if self.is_connected(from.host, to.host) {
                    PacketDrop::LinkDown
                } else {
                    PacketDrop::Cut
                };
                if is_down { Err(drop) } else { Ok(to) }
            }
            Some(_) => receive(from.host, &from.kernel, &from.network, frame).ok_or(PacketDrop::NoReceiver),
            None => {
                let to = self.through_vxlan(fabric, frame).ok_or(PacketDrop::NoReceiver)?;
                let is_cut = links == Links::Real && self.cuts.contains(&(from.host, to.host));
                if is_cut { Err(PacketDrop::Cut) } else { Ok(to) }
            }
        }
    }

    fn through_vxlan(&self, fabric: &ObservedFabric, frame: Frame) -> Option<Endpoint> {
        let vni = working_vxlan(fabric)?.vni;
        fabric.fdb.get(&frame.mac)?.iter().find_map(|vtep| {
            let host = *self.by_address.get(&vtep.address)?;
            let kernel = self.machines[&host].kernel.state();
            let (network, _) = kernel.networks.iter().find(|(_, network)| {
                let vxlan = network.fabric.as_ref().and_then(working_vxlan);
                vxlan.is_some_and(|vxlan| vxlan.vni == vni && vxlan.local == *vtep)
            })?;
            receive(host, &kernel, network, frame)
        })
    }

    /// The agents carry the frame to the TAP device with the same VNI, on the host that has the MAC address.
    fn through_tap(&self, from: &Endpoint, fabric: &ObservedFabric, frame: Frame) -> Option<Endpoint> {
        let vni = tap_vni(fabric)?;
        self.machines.iter().find_map(|(host, machine)| {
            let kernel = machine.kernel.state();
            tap_vni(fabric_of(&kernel, &from.network)?).filter(|other| *other == vni)?;
            receive(*host, &kernel, &from.network, frame)
        })
    }

    /// Whether a link carries the frames for `mac` to this machine.
    fn is_carried(&self, from: &Endpoint, mac: Mac, to: usize) -> bool {
        let sending = self.forwarding(from.host);
        let receiving = self.forwarding(to);
        let Some(here) = sending.networks.get(&from.network) else { return false };
        let Some(there) = receiving.networks.get(&from.network) else { return false };

        // An agent opens the TAP device only of a network that uses links.
        let is_received = !there.fabric.linked.is_empty() && there.fabric.vni == here.fabric.vni;
        let link = LinkId::of(&self.machines[&to].id);
        here.fabric.linked.get(&mac) == Some(&link.0) && is_received && self.is_relayed(from.host, to)
    }

    /// The state from which a machine's agent forwards frames. Empty if no agent is running.
    fn forwarding(&self, host: usize) -> Arc<Desired> {
        self.machines[&host].agent.as_ref().map(|agent| agent.borrow().desired.clone()).unwrap_or_default()
    }
}

fn has_address(interface: &ObservedInterface, address: Ipv4Addr) -> bool {
    interface.addresses.iter().any(|own| own.addr() == address)
}

fn fabric_of<'k>(kernel: &'k Observed, network: &str) -> Option<&'k ObservedFabric> {
    kernel.networks.get(network)?.fabric.as_ref()
}

fn working_vxlan(fabric: &ObservedFabric) -> Option<Vxlan> {
    fabric.vxlan.filter(|vxlan| vxlan.port.up && vxlan.port.in_bridge)
}

/// The VNI of a network whose TAP device works.
fn tap_vni(fabric: &ObservedFabric) -> Option<u32> {
    fabric.ports.get(TAP).filter(|port| port.up && port.in_bridge)?;
    Some(fabric.vxlan?.vni)
}

/// The member that accepts a frame that arrives at the network's bridge.
fn receive(host: usize, kernel: &Arc<Observed>, network: &str, frame: Frame) -> Option<Endpoint> {
    let port = fabric_of(kernel, network)?.local_fdb.get(&frame.mac)?;
    let mut members = kernel.networks[network].members.iter();
    let (member, _) = members.find(|(id, member)| accepts(member, frame) && port_name(id) == *port)?;
    Some(Endpoint { host, member: member.clone(), network: network.to_owned(), kernel: kernel.clone() })
}

fn accepts(member: &ObservedMember, frame: Frame) -> bool {
    let Some(ethernet) = member.binding.as_ref().and_then(|binding| binding.ethernet.as_ref()) else {
        return false;
    };
    ethernet.up
        && ethernet.mac == frame.mac
        && ethernet.addresses.iter().any(|own| own.addr() == frame.address)
}
