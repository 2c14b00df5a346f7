//! Turns the view into the desired state of the kernel and of DNS. Pure. Only this module converts gossip's records
//! into the types of netplumb and resolver.

mod balancing;
mod carrier;
mod display_names;
mod filtering;
mod hidden_names;
mod network;
mod numbered_name;
mod ownership;
mod reach;
mod readiness;
mod stable_name;
mod zone;

pub use self::balancing::{Balancing, PATIENCE, StableZones};
pub use self::carrier::{Carrier, LinkUse, REMOTE_MTU};
pub use self::display_names::DisplayNames;
pub use self::filtering::Filtering;
pub use self::hidden_names::HiddenNames;
pub use self::network::{
    Inputs, NetworkUpdate, PeerRecords, ProjectedNetwork, project_network, update_network,
};
pub use self::numbered_name::has_numbered_name;
pub use self::ownership::{Ownership, owned_objects};
pub use self::reach::HostReach;
pub use self::readiness::{ListedFlags, Readiness};
pub use self::stable_name::StableName;
pub use self::zone::{fingerprint, host_of_member, id_of_member, serial, zone_member};

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::sync::Arc;

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use gossip::Limit;
use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId, Region};
use gossip::liveness::Liveness;
use gossip::record::MemberRecord;
use gossip::view::{Host, RecordSource};
use ipnet::Ipv6Net;
use netplumb::state::{Desired, Mac, Vtep};

use super::allocation::{Ledger, MemberKey};
use super::model::Entry;
use crate::finding::{Finding, Impact};

/// The UDP port of WireGuard in every container.
pub const WIREGUARD_PORT: u16 = 51820;

/// The properties of this host that the projection depends on.
#[derive(Debug, Clone)]
pub struct LocalHost {
    /// The region. Part of the interfaces' aliases.
    pub region: Region,
    /// This host.
    pub host: HostId,
    /// This host's tunnel endpoint.
    pub vtep: Vtep,
    /// The MTU of this host's underlay, in bytes.
    pub underlay_mtu: u32,
    /// Where the guard redirects a container's DNS queries. None if containers get no rules.
    pub guard: Option<SocketAddrV4>,
    /// How this host uses links.
    pub links: LinkUse,
    /// The networks that it may use.
    pub limit: Limit,
}

/// The smallest MTU of a member that carries QUIC: its first datagram has 1,200 bytes, and must not be fragmented
/// (RFC 9000 §14).
pub const QUIC_MTU_MIN: u32 = 1200 + 8 + 20;

/// The MTU of every bridge, VXLAN device and veth in the region, in bytes.
pub fn fabric_mtu(view: &View, here: &LocalHost) -> u32 {
    let others = view.hosts.iter().filter(|(host, h)| **host != here.host && h.liveness != Liveness::Expired);
    let is_ipv6 = is_ipv6(view, here);
    let others = others.filter(|(_, h)| h.is_remote() || h.records.host.vtep.is_ipv6() == is_ipv6);
    let smallest = others
        .filter_map(|(_, h)| h.imposed_mtu())
        .chain((!here.limit.is_set()).then_some(here.underlay_mtu))
        .min();
    netplumb::state::fabric_mtu(smallest.unwrap_or(here.underlay_mtu), is_ipv6)
}

/// Whether the region's MTU leaves room for VXLAN over IPv6. Remote hosts follow the others.
pub fn is_ipv6(view: &View, here: &LocalHost) -> bool {
    let mut others = view.hosts.values().filter(|h| !h.is_remote() && h.liveness != Liveness::Expired);
    match here.links.is_remote {
        true => others.any(|h| h.records.host.vtep.is_ipv6()),
        false => here.vtep.address.is_ipv6(),
    }
}

/// Whether a host's tunnel endpoint has the same address family as `from`. All hosts but remote ones must use
/// the same family.
pub fn same_family(host: &Host, from: IpAddr) -> bool {
    host.records.host.vtep.is_ipv6() == from.is_ipv6()
}

/// Checks whether a host with a tunnel endpoint at `from` fits into the region. Returns the error message if most other
/// hosts have the other address family.
pub fn check_address_family<'a>(
    others: impl Iterator<Item = (&'a HostId, IpAddr)>,
    from: IpAddr,
) -> Option<String> {
    let (same, other): (Vec<_>, Vec<_>) = others.partition(|(_, vtep)| vtep.is_ipv6() == from.is_ipv6());
    let (host, vtep) = other.first().filter(|_| other.len() > same.len())?;
    Some(address_family_error(from, host, *vtep).message)
}

/// The other live hosts with their tunnel endpoints. Leaves out remote hosts, and those that are known only from disk:
/// the whole region may have changed its address family since.
pub fn live_tunnel_endpoints<'a>(view: &'a View, own: &HostId) -> impl Iterator<Item = (&'a HostId, IpAddr)> {
    let others = view
        .hosts_up()
        .filter(move |(host, h)| *host != own && !h.is_remote() && h.source != RecordSource::Disk);
    others.map(|(host, h)| (host, h.records.host.vtep))
}

/// The problem of two hosts that cannot tunnel to each other.
pub fn address_family_error(from: IpAddr, host: &HostId, vtep: IpAddr) -> Finding {
    let family = |address: IpAddr| if address.is_ipv6() { "IPv6" } else { "IPv4" };
    let what = format!(
        "this host's tunnel endpoint {from} is {}, but host {host} has {vtep}: all hosts of a region use one \
         address family",
        family(from)
    );
    let fix = format!("set `underlay.address` to an {} address of this host", family(vtep));
    Finding::problem("address-families-differ", Impact::Datapath, host, what, fix).with_semicolon()
}

/// The network's IPv6 prefix (a ULA, RFC 4193). Its global id and subnet id are a hash of the network's id.
pub fn ula(network: NetworkId) -> Ipv6Net {
    let hash: [u8; 8] = Blake2b::<U8>::digest(network.as_bytes()).into();
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..8].copy_from_slice(&hash[..7]);
    Ipv6Net::new_assert(Ipv6Addr::from(octets), 64)
}

/// A member's IPv6 address. It embeds the IPv4 address, so it is unique too.
pub fn address6(network: NetworkId, address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from(u128::from(ula(network).network()) | u128::from(u32::from(address)))
}

/// A member's IPv6 address, if it has one. The address is derived from the member's IPv4 address instead of being taken
/// from the record, because only IPv4 addresses go through allocation.
pub fn address6_of(network: NetworkId, record: &MemberRecord) -> Option<Ipv6Addr> {
    record.address6.map(|_| address6(network, record.address))
}

/// A member's MAC address. It depends on the host, so another host cannot duplicate it by reusing the member's id.
pub fn mac(host: &HostId, member: &MemberId) -> Mac {
    Mac::of_member(&format!("{host}/{member}"))
}

/// The desired state of this host's kernel without the tables: its own members, and the peers that they need.
///
/// `journalled` are the local members that are on disk. `young` says whether a member was added recently, in which case
/// this host has to initiate the handshake.
pub fn desired<'a>(
    view: &View,
    ledger: &Ledger,
    here: &LocalHost,
    journalled: impl IntoIterator<Item = &'a Entry>,
    young: impl Fn(&MemberKey) -> bool,
) -> Desired {
    let mtu = fabric_mtu(view, here);
    let mut own: BTreeMap<NetworkId, Vec<&Entry>> = BTreeMap::new();
    for entry in journalled {
        own.entry(entry.network).or_default().push(entry);
    }
    let inputs = Inputs { view, ledger, here, mtu, young: &young };
    let network = |(id, own): (&NetworkId, &Vec<&Entry>)| {
        let projected = network::project_network(&inputs, *id, own)?;
        Some((id.to_string(), Arc::new(projected.network)))
    };
    Desired { networks: own.iter().filter_map(network).collect() }
}

/// The DNS names of a member, longest first. `domain` is that of its app, such as `api.shop.internal`.
pub fn dns_names(domain: &str, process: &str, ordinal: Option<u32>) -> Vec<String> {
    let by_ordinal = ordinal.map(|n| format!("{n}.{process}.{domain}"));
    let by_process_type = format!("{process}.{domain}");
    let by_app = (process == "web").then(|| domain.to_owned());
    by_ordinal.into_iter().chain([by_process_type]).chain(by_app).collect()
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "only tests use it")]
pub mod fixtures;
#[cfg(test)]
mod renewal_tests;
#[cfg(test)]
mod tests;
