//! The desired state of one network in this host's kernel. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use gossip::View;
use gossip::id::NetworkId;
use gossip::record::{MemberRecord, MemberState};
use gossip::stand_in::LinkId;
use gossip::view::{Host, RecordSource};
use ipnet::Ipv4Net;
use netplumb::state::{AllowedIps, Fabric, GuardRules, Mac, Member, MemberRules, Network, Peer, PublicKey};

use super::{Carrier, LocalHost, WIREGUARD_PORT, address6_of, mac, ula};
use crate::host::allocation::{ChangedMembers, Claim, Ledger, MemberKey};
use crate::host::model::Entry;

/// Everything that the desired state of a network depends on.
pub struct Inputs<'w> {
    /// The view of the region.
    pub view: &'w View,
    /// The holder of each resource in the view.
    pub ledger: &'w Ledger,
    /// This host.
    pub here: &'w LocalHost,
    /// [`fabric_mtu`](super::fabric_mtu) of the region, in bytes.
    pub mtu: u32,
    /// Whether a member was added recently. Such a member may have sent its handshake before this host configured it as
    /// a peer.
    pub young: &'w dyn Fn(&MemberKey) -> bool,
}

/// A network that was projected from all its members.
#[derive(Debug)]
pub struct ProjectedNetwork {
    /// The desired state.
    pub network: Network,
    /// Whether two members have the same key or the same MAC address. Then [`update_network`] cannot tell their
    /// peers apart.
    pub ambiguous: bool,
}

/// The result of [`update_network`].
#[derive(Debug)]
pub enum NetworkUpdate {
    /// The desired state is the same.
    Unchanged,
    /// The new desired state.
    Changed(Box<Network>),
    /// The network must be projected again with [`project_network`].
    Ambiguous,
}

/// The peer at an address.
struct AddressedPeer {
    key: PublicKey,
    peer: Peer,
    /// The way to the peer's host, if that is another host and reachable.
    carrier: Option<Carrier>,
}

/// Projects a network from all its members. None if this host has no member in it. `own` lists this host's members.
///
/// A member that lost its address is not a peer of any member, so an address has one key in any view. A local member
/// that lost its address keeps its interface, without peers, until it has a new address.
pub fn project_network(inputs: &Inputs<'_>, id: NetworkId, own: &[&Entry]) -> Option<ProjectedNetwork> {
    let Inputs { ledger, here, mtu, .. } = *inputs;
    let claim = ledger.networks.get(id)?;
    let members = own_members(inputs, own.iter().copied(), claim.subnet);
    members.first_key_value()?;
    let fabric = Fabric {
        alias: format!("warren {} {} {id}", here.region, here.host),
        vni: claim.vni,
        local: here.vtep,
        mtu,
        fdb: BTreeMap::new(),
        linked: BTreeMap::new(),
    };
    let mut network = Network { fabric, members, peers: BTreeMap::new(), tables: Default::default() };
    let mut macs = BTreeSet::new();
    let mut ambiguous = false;
    // The strongest claim comes last, so that it keeps a key that another member has copied.
    let mut holders: Vec<&Claim> = ledger.claims(id).holders().collect();
    holders.sort_unstable_by(|a, b| b.cmp(a));
    for holder in holders {
        if let Some(peer) = addressed_peer(inputs, id, holder, &network.members) {
            ambiguous |= !macs.insert(peer.peer.mac) || network.peers.contains_key(&peer.key);
            peer.add_to(&mut network);
        }
    }
    Some(ProjectedNetwork { network, ambiguous })
}

/// Updates the desired state `last` after a change to the members at these addresses. `last` must not be ambiguous.
pub fn update_network(
    inputs: &Inputs<'_>,
    id: NetworkId,
    own: &[&Entry],
    last: &Network,
    addresses: &BTreeSet<Ipv4Addr>,
) -> NetworkUpdate {
    let Some(claim) = inputs.ledger.networks.get(id).filter(|_| !own.is_empty()) else {
        return NetworkUpdate::Ambiguous;
    };
    // No change says that a peer is no longer young.
    let young = last.peers.values().filter(|peer| peer.initiate_handshake).map(|peer| *peer.endpoint.ip());
    let addresses: BTreeSet<Ipv4Addr> = young.chain(addresses.iter().copied()).collect();
    let members =
        own_members(inputs, own.iter().copied().filter(|e| addresses.contains(&e.address)), claim.subnet);
    let claims = inputs.ledger.claims(id);
    let holders = addresses.iter().filter_map(|address| claims.address_holder(*address));
    let new: Vec<AddressedPeer> =
        holders.filter_map(|holder| addressed_peer(inputs, id, holder, &members)).collect();
    let here = |peer: &Peer| addresses.contains(peer.endpoint.ip());
    let old: Vec<(PublicKey, Mac)> =
        last.peers.iter().filter(|(_, peer)| here(peer)).map(|(key, peer)| (*key, peer.mac)).collect();
    let same = old.len() == new.len()
        && new.iter().all(|peer| peer.is_in(last))
        && last.members.iter().filter(|(_, member)| addresses.contains(&member.address)).eq(&members);
    if same {
        return NetworkUpdate::Unchanged;
    }
    let mut network = last.clone();
    for (key, mac) in old {
        network.peers.remove(&key);
        network.fabric.fdb.remove(&mac);
        network.fabric.linked.remove(&mac);
    }
    for peer in new {
        if network.peers.contains_key(&peer.key) || carrier_of(&network, peer.peer.mac).is_some() {
            return NetworkUpdate::Ambiguous;
        }
        peer.add_to(&mut network);
    }
    network.members.retain(|_, member| !addresses.contains(&member.address));
    network.members.extend(members);
    NetworkUpdate::Changed(Box::new(network))
}

impl AddressedPeer {
    fn add_to(self, network: &mut Network) {
        match self.carrier {
            Some(Carrier::Vxlan(vtep)) => _ = network.fabric.fdb.insert(self.peer.mac, vtep),
            Some(Carrier::Link(id)) => _ = network.fabric.linked.insert(self.peer.mac, id.0),
            None => {}
        }
        network.peers.insert(self.key, self.peer);
    }

    fn is_in(&self, network: &Network) -> bool {
        network.peers.get(&self.key) == Some(&self.peer) && carrier_of(network, self.peer.mac) == self.carrier
    }
}

fn carrier_of(network: &Network, mac: Mac) -> Option<Carrier> {
    let link = || network.fabric.linked.get(&mac).map(|id| Carrier::Link(LinkId(*id)));
    network.fabric.fdb.get(&mac).copied().map(Carrier::Vxlan).or_else(link)
}

/// The peer for the holder of an address. None if the holder's host has expired, or if the holder is a local member
/// that is not on disk yet.
fn addressed_peer(
    inputs: &Inputs<'_>,
    id: NetworkId,
    holder: &Claim,
    own: &BTreeMap<String, Member>,
) -> Option<AddressedPeer> {
    let (key, host, record) = held(inputs.view, inputs.ledger, id, holder)?;
    let remote = key.host != inputs.here.host;
    if !remote && !own.contains_key(key.member.as_str()) {
        return None;
    }
    let public = PublicKey(record.key.0);

    let peer = Peer {
        endpoint: SocketAddrV4::new(record.address, WIREGUARD_PORT),
        mac: mac(&holder.host, &holder.member),
        allowed_ips: addresses(id, record),
        initiate_handshake: remote && record.state == MemberState::Ready && (inputs.young)(&key),
        // Confirming one host projects nothing again. The flag stays until the member changes or all hosts are confirmed.
        is_unconfirmed: remote && host.source == RecordSource::Disk,
    };
    let carrier = inputs.here.links.carrier(inputs.here.vtep, &holder.host, host).filter(|_| remote);
    Some(AddressedPeer { key: public, peer, carrier })
}

/// The records of a network's peers. Only peers belong in its tables: at any other address, the kernel may still have a
/// former member.
pub struct PeerRecords<'a> {
    /// The records of all hosts.
    pub view: &'a View,
    /// The claims in that view.
    pub ledger: &'a Ledger,
    /// The network.
    pub id: NetworkId,
    /// Its desired state so far.
    pub network: &'a Network,
    /// Its members that have changed since.
    pub changed: &'a ChangedMembers,
}

impl<'a> PeerRecords<'a> {
    /// The addresses whose peers may differ from the `known` ones.
    pub(super) fn changed<T>(&self, known: &BTreeMap<Ipv4Addr, T>) -> BTreeSet<Ipv4Addr> {
        match self.changed {
            ChangedMembers::Addresses(addresses) if !known.is_empty() => addresses.clone(),
            _ => self
                .network
                .peers
                .values()
                .map(|peer| *peer.endpoint.ip())
                .chain(known.keys().copied())
                .collect(),
        }
    }

    /// Whether one of the changed members asks for a stable address.
    pub(super) fn has_new_stable(&self) -> bool {
        let is_stable = |address| self.at(address).is_some_and(|(.., record)| record.discovery.stable);
        match self.changed {
            ChangedMembers::Addresses(addresses) => addresses.iter().copied().any(is_stable),
            ChangedMembers::All => self.network.peers.values().map(|peer| *peer.endpoint.ip()).any(is_stable),
        }
    }

    pub(super) fn at(&self, address: Ipv4Addr) -> Option<(MemberKey, &'a Host, &'a MemberRecord)> {
        let found =
            held(self.view, self.ledger, self.id, self.ledger.claims(self.id).address_holder(address)?)?;
        (*self.network.peers.get(&PublicKey(found.2.key.0))?.endpoint.ip() == address).then_some(found)
    }
}

/// The record of a holder, with its host. None if the host has expired.
pub(super) fn held<'v>(
    view: &'v View,
    ledger: &Ledger,
    network: NetworkId,
    holder: &Claim,
) -> Option<(MemberKey, &'v Host, &'v MemberRecord)> {
    let host = view.hosts.get(&holder.host)?;
    let record = host.records.members.get(&(network, holder.member.clone()))?;
    // With an address of another network, its member could pose as one of that network to containers that are in both.
    let is_beyond_limit = host.is_limited() && !ledger.networks.contains(network, record.address);
    (!is_beyond_limit).then(|| (MemberKey::new(&holder.host, network, &holder.member), host, record))
}

fn own_members<'e>(
    inputs: &Inputs<'_>,
    own: impl Iterator<Item = &'e Entry>,
    subnet: Ipv4Net,
) -> BTreeMap<String, Member> {
    let member = |entry| Member {
        address_conflict: has_conflict(inputs, entry),
        ..own_member(entry, subnet, inputs.here, inputs.mtu)
    };
    own.filter(|e| e.state != MemberState::Released).map(|e| (e.member.to_string(), member(e))).collect()
}

fn has_conflict(inputs: &Inputs<'_>, entry: &Entry) -> bool {
    let key = MemberKey::new(&inputs.here.host, entry.network, &entry.member);
    inputs.ledger.has_lost_address(&key, &entry.record())
}

fn own_member(entry: &Entry, subnet: Ipv4Net, here: &LocalHost, mtu: u32) -> Member {
    let member = Member {
        netns: entry.netns.clone(),
        ifname: entry.ifname.clone(),
        mtu: netplumb::state::wg_mtu(mtu),
        mac: mac(&here.host, &entry.member),
        address: entry.address,
        subnet,
        address6: entry.address6,
        ula: ula(entry.network),
        private_key: entry.private_key.clone(),
        public_key: PublicKey(entry.public_key.0),
        port: WIREGUARD_PORT,
        address_conflict: false,
        awaiting_runtime: entry.is_awaiting_runtime(),
        rules: None,
    };
    // The counters come last, so that an attach does not wait for them.
    let counts_flows = entry.state == MemberState::Ready;
    let rules =
        here.guard.map(|listener| MemberRules { guard: GuardRules::of(&member, listener), counts_flows });
    Member { rules, ..member }
}

fn addresses(network: NetworkId, record: &MemberRecord) -> AllowedIps {
    let address6 = address6_of(network, record).map(IpAddr::V6);
    [Some(IpAddr::V4(record.address)), address6].into_iter().flatten().collect()
}
