//! Random networks, and an in-memory kernel with their containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::sync::Arc;

use ipnet::IpNet;
use proptest::prelude::*;

use super::{Plan, Prune, diff};
use crate::model::observed::{Observed, ObservedInterface, ObservedPeer, port_name};
use crate::model::op::Op;
use crate::model::state::{
    Desired, Fabric, GuardRules, InterfaceRef, Mac, Member, MemberRules, NetnsRef, Network, OwnedMember,
    OwnedObjects, Peer, PrivateKey, PublicKey, SmallSet, Vtep,
};
use crate::{Kernel, MemoryKernel};

pub(crate) const NETWORKS: [&str; 2] = ["pn-0", "pn-1"];
pub(crate) const MEMBERS: u8 = 3;

/// Random choices from which a network is built.
#[derive(Debug, Clone)]
pub(crate) struct Choice {
    /// `port`, `low` and `subnet` each choose between two values, for the VXLAN port, MTU and subnet respectively.
    pub(crate) port: bool,
    pub(crate) low: bool,
    pub(crate) subnet: bool,
    /// The local and remote members. Each tuple selects one of two keys, one of two addresses, and whether the member
    /// has IPv6. `None` means that the member is absent.
    pub(crate) members: [Option<(u8, u8, bool)>; 3],
    pub(crate) remotes: [Option<(u8, u8, bool)>; 3],
}

pub(crate) fn choice() -> impl Strategy<Value = Option<Choice>> {
    let member = || prop::option::weighted(0.7, (0..2_u8, 0..2_u8, any::<bool>()));
    let some = (any::<[bool; 3]>(), [member(), member(), member()], [member(), member(), member()]);
    prop::option::weighted(
        0.8,
        some.prop_map(|([port, low, subnet], members, remotes)| Choice {
            port,
            low,
            subnet,
            members,
            remotes,
        }),
    )
}

/// Up to two networks. Their VNIs come from a pool of three, so that the networks sometimes swap VNIs.
pub(crate) fn any_desired() -> impl Strategy<Value = Desired> {
    let vnis = Just([1_u32, 2, 3]).prop_shuffle();
    ([choice(), choice()], vnis).prop_map(|(choices, vnis)| {
        let networks = choices.into_iter().enumerate().filter_map(|(index, choice)| {
            Some((NETWORKS[index].to_owned(), Arc::new(network(index as u8, vnis[index], &choice?))))
        });
        Desired { networks: networks.collect() }
    })
}

pub(crate) fn network(index: u8, vni: u32, choice: &Choice) -> Network {
    let port = if choice.port { 4789 } else { 4790 };
    let vtep = |last: u8| Vtep { address: Ipv4Addr::new(192, 0, 2, last).into(), port };
    let mtu = if choice.low { 1330 } else { 1450 };
    let identities: Vec<(u8, (u8, u8, bool))> = (0..)
        .zip(choice.members.iter().chain(&choice.remotes))
        .filter_map(|(slot, c)| Some((slot, (*c)?)))
        .collect();
    let remotes = identities.iter().filter(|(slot, _)| *slot >= MEMBERS);
    let (linked, tunnelled): (Vec<_>, Vec<_>) =
        remotes.partition(|(_, chosen)| chosen.0 == 1 && chosen.1 == 1);
    let fdb = tunnelled.iter().map(|(slot, chosen)| (mac(index, *slot), vtep(10 + chosen.1))).collect();
    let linked = linked.iter().map(|(slot, _)| (mac(index, *slot), u64::from(*slot))).collect();
    let fabric = Fabric { alias: format!("warren {index}"), vni, local: vtep(1), mtu, fdb, linked };
    let members = identities.iter().filter(|(slot, _)| *slot < MEMBERS).map(|(slot, chosen)| {
        let (address, _) = addresses(*slot, *chosen);
        let mut member = Member {
            netns: netns(index, *slot),
            ifname: "wg0".to_owned(),
            mtu: mtu - 60,
            mac: mac(index, *slot),
            address,
            subnet: if choice.subnet { "10.240.0.0/22" } else { "10.240.0.0/21" }.parse().unwrap(),
            address6: chosen.2.then_some(addresses(*slot, *chosen).1),
            ula: "fd00::/64".parse().unwrap(),
            private_key: key(index, *slot, *chosen),
            public_key: key(index, *slot, *chosen).public(),
            port: 51820,
            address_conflict: false,
            awaiting_runtime: false,
            rules: None,
        };
        let guard = GuardRules::of(&member, "127.240.0.53:61053".parse().unwrap());
        member.rules = Some(MemberRules { guard, counts_flows: true });
        (member_id(index, *slot), member)
    });
    let peers = identities.iter();
    let peers =
        peers.map(|(slot, chosen)| (key(index, *slot, *chosen).public(), peer(index, *slot, *chosen)));
    Network { fabric, members: members.collect(), peers: peers.collect(), tables: Default::default() }
}

pub(crate) fn key(network: u8, slot: u8, chosen: (u8, u8, bool)) -> PrivateKey {
    PrivateKey([1 + 64 * network + 8 * slot + chosen.0; 32])
}

pub(crate) fn mac(network: u8, slot: u8) -> Mac {
    Mac::of_member(&format!("{network} {slot}"))
}

pub(crate) fn addresses(slot: u8, chosen: (u8, u8, bool)) -> (Ipv4Addr, Ipv6Addr) {
    let last = 10 + 10 * slot + chosen.1;
    (Ipv4Addr::new(10, 240, 0, last), Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, last.into()))
}

pub(crate) fn peer(network: u8, slot: u8, chosen: (u8, u8, bool)) -> Peer {
    let (address, address6) = addresses(slot, chosen);
    let v6 = chosen.2.then_some(IpAddr::V6(address6));
    Peer {
        endpoint: SocketAddrV4::new(address, 51820),
        mac: mac(network, slot),
        allowed_ips: v6.into_iter().chain([IpAddr::V4(address)]).collect(),
        initiate_handshake: false,
        is_unconfirmed: false,
    }
}

/// Unique on the host, as a real id is: it names the binding namespace.
pub(crate) fn member_id(network: u8, slot: u8) -> String {
    format!("m{}", network * MEMBERS + slot)
}

pub(crate) fn netns(network: u8, slot: u8) -> NetnsRef {
    NetnsRef { path: format!("/c/{network}/{slot}").into(), cookie: u64::from(1 + network * MEMBERS + slot) }
}

/// Every member that [`any_desired`] may contain.
pub(crate) fn all_owned() -> OwnedObjects {
    let member = |network, slot| OwnedMember {
        interface: InterfaceRef { netns: netns(network, slot), ifname: "wg0".to_owned() },
        other_prefixes: BTreeSet::new(),
    };
    let members = |network| {
        BTreeMap::from_iter((0..MEMBERS).map(|slot| (member_id(network, slot), member(network, slot))))
    };
    OwnedObjects {
        networks: (0..).zip(NETWORKS).map(|(index, name)| (name.to_owned(), members(index))).collect(),
    }
}

/// A kernel with a container for each member of [`all_owned`].
pub(crate) fn kernel() -> MemoryKernel {
    let kernel = MemoryKernel::default();
    for (network, slot) in (0..2).flat_map(|network| (0..MEMBERS).map(move |slot| (network, slot))) {
        assert_eq!(kernel.start_container(netns(network, slot).path, None), netns(network, slot));
    }
    kernel
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

pub(crate) async fn apply(kernel: &MemoryKernel, plan: &[Op]) {
    for op in plan {
        kernel.apply(op).await.unwrap_or_else(|error| panic!("{op:?}: {error}"));
    }
}

pub(crate) async fn plan(kernel: &MemoryKernel, desired: &Desired, prune: Prune) -> Plan {
    let owned = all_owned();
    diff(&kernel.observe(&owned).await.unwrap(), desired, &owned, prune)
}

/// Applies one plan, and checks that nothing is left to do.
pub(crate) async fn converge(kernel: &MemoryKernel, desired: &Desired) {
    apply(kernel, &plan(kernel, desired, Prune::All).await.ops).await;
    assert_eq!(plan(kernel, desired, Prune::All).await.ops, []);
}

/// Changes owned objects as another program could.
pub(crate) fn damage(state: &mut Observed, network: usize, slot: u8, kind: u8) {
    let id = member_id(network as u8, slot);
    let Some(network) = state.networks.get_mut(NETWORKS[network]) else { return };
    let name = port_name(&id);
    let stranger = Mac([2, 9, 9, 9, 9, 9]);
    let vtep = Vtep { address: Ipv4Addr::new(192, 0, 2, 99).into(), port: 4789 };
    let member = network.members.get_mut(&id);
    match (kind, &mut network.fabric, member) {
        (0, fabric, _) => {
            *fabric = None;
            for binding in network.members.values_mut().filter_map(|member| member.binding.as_mut()) {
                binding.ethernet = None;
                binding.neighbours.clear();
            }
        }
        (1, Some(fabric), _) => {
            fabric.vxlan = None;
            fabric.fdb.clear();
        }
        (2, Some(fabric), _) => {
            fabric.bridge = None;
            fabric.local_fdb.clear();
            fabric.ports.values_mut().for_each(|port| port.in_bridge = false);
            fabric.vxlan.iter_mut().for_each(|vxlan| vxlan.port.in_bridge = false);
        }
        (3, Some(fabric), _) if fabric.vxlan.is_some() => {
            fabric.fdb.values_mut().for_each(|ends| ends.insert(vtep));
            fabric.fdb.insert(stranger, SmallSet::from([vtep]));
        }
        (4, Some(fabric), Some(member)) => {
            fabric.ports.remove(&name);
            fabric.local_fdb.retain(|_, port| *port != name);
            member.binding = None;
        }
        (5, _, Some(member)) => {
            if let Some(binding) = &mut member.binding {
                binding.sysctls_ok = false;
            }
            if let Some(binding) = member.binding.as_mut().filter(|binding| binding.ethernet.is_some()) {
                binding.neighbours.insert(Ipv4Addr::new(10, 240, 0, 99), stranger);
            }
        }
        (6, _, Some(member)) => {
            if let Some(inside) = &mut member.container {
                inside.interface = None;
                inside.routes.clear();
            }
        }
        (7, _, Some(member)) => {
            if let Some(device) = member.container.as_mut().and_then(|inside| inside.interface.as_mut()) {
                corrupt_peers(device);
            }
        }
        (8, Some(fabric), _) if fabric.ports.contains_key(&name) => {
            fabric.ports.values_mut().for_each(|port| port.flags.learning = true);
            fabric.local_fdb.insert(stranger, name);
            fabric.alias.clear();
        }
        (_, _, Some(member)) => {
            if let Some(inside) = &mut member.container {
                (inside.guard, inside.counts_flows) = (None, false);
                inside.unreachable.clear();
                inside.loopback = false;
            }
        }
        _ => {}
    }
}

/// Clears the endpoints of an interface's peers, and adds a peer with the interface's own addresses.
fn corrupt_peers(device: &mut ObservedInterface) {
    let peer =
        ObservedPeer { endpoint: None, allowed_ips: device.addresses.iter().map(IpNet::addr).collect() };
    let lost = |peer: &ObservedPeer| ObservedPeer { endpoint: None, ..peer.clone() };
    let others = device.peers.iter().map(|(key, peer)| (*key, lost(peer)));
    device.peers = others.chain([(PublicKey([9; 32]), peer)]).collect();
}

/// A network with one local and one remote member.
pub(crate) fn two_members() -> Network {
    let of = |chosen| [Some((chosen, chosen, false)), None, None];
    network(0, 1, &Choice { port: true, low: false, subnet: true, members: of(0), remotes: of(1) })
}

pub(crate) fn one_network(network: Network) -> Desired {
    Desired::of_network(NETWORKS[0], network.into())
}

pub(crate) fn first_container(kernel: &MemoryKernel) -> crate::model::observed::ObservedContainer {
    kernel.state().networks[NETWORKS[0]].members[&member_id(0, 0)].container.clone().unwrap()
}

/// The owned members of a network, for changing them.
pub(crate) fn owned_members(owned: &mut OwnedObjects, network: usize) -> &mut BTreeMap<String, OwnedMember> {
    Arc::make_mut(owned.networks.get_mut(NETWORKS[network]).unwrap())
}
