//! Derives resource holders and DNS names from a view. It is independent of the production code, so that it can detect
//! bugs in that code.

mod dns;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::View;
use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::liveness::Liveness;
use gossip::record::{MemberRecord, MemberState};
use gossip::view::{Host, TunnelState};

pub use self::dns::{
    Inheritance, ListedMember, NameCandidate, Names, ServedNames, ZONE, check_zones, names_of, served_names,
};

/// A member of a view that is joining or ready, on a host that has not expired.
#[derive(Clone, Copy)]
pub struct LiveMember<'v> {
    pub host: &'v HostId,
    pub liveness: Liveness,
    pub network: NetworkId,
    pub id: &'v MemberId,
    pub record: &'v MemberRecord,
}

/// How an agent ranks a host for new calls, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    Down,
    Blocked,
    WithoutAgent,
    Normal,
}

/// An isolated agent cannot tell which hosts are dead, and takes them for up.
pub fn reach(view: &View, host: &HostId) -> Reach {
    let Some(host) = view.hosts.get(host) else { return Reach::Down };
    match (host.liveness, host.tunnel) {
        (Liveness::Dead, _) if view.isolated => Reach::Normal,
        (Liveness::Dead | Liveness::Expired, TunnelState::Answers) => Reach::WithoutAgent,
        (Liveness::Dead | Liveness::Expired, _) => Reach::Down,
        (_, TunnelState::Silent) => Reach::Blocked,
        _ => Reach::Normal,
    }
}

/// All live members of a view.
pub fn live_members(view: &View) -> impl Iterator<Item = LiveMember<'_>> {
    view.members().filter(|(.., record)| record.state != MemberState::Released).map(
        |(host, liveness, network, id, record)| LiveMember { host, liveness, network: *network, id, record },
    )
}

/// The holder of each address in the `wanted` networks.
pub fn address_holders(
    view: &View,
    wanted: impl Fn(&NetworkId) -> bool,
) -> BTreeMap<(NetworkId, Ipv4Addr), LiveMember<'_>> {
    let mut holders = BTreeMap::new();
    for member in live_members(view).filter(|member| wanted(&member.network)) {
        claim(&mut holders, (member.network, member.record.address), member);
    }
    holders
}

/// An ordinal of an app and process type.
pub type OrdinalKey<'v> = (NetworkId, AppId, &'v ProcessType, u32);

/// The ordinal of a member, if it has one.
pub fn ordinal_of(member: LiveMember<'_>) -> Option<OrdinalKey<'_>> {
    Some((member.network, member.record.app, &member.record.process_type, member.record.ordinal?))
}

/// The holder of each ordinal in the `wanted` networks.
pub fn ordinal_holders(
    view: &View,
    wanted: impl Fn(&NetworkId) -> bool,
) -> BTreeMap<OrdinalKey<'_>, LiveMember<'_>> {
    let mut holders = BTreeMap::new();
    for member in live_members(view).filter(|member| wanted(&member.network)) {
        if let Some(ordinal) = ordinal_of(member) {
            claim(&mut holders, ordinal, member);
        }
    }
    holders
}

/// The addresses that several live members claim.
pub fn conflicting_addresses(view: &View) -> BTreeSet<(NetworkId, Ipv4Addr)> {
    let mut once = BTreeSet::new();
    let addresses = live_members(view).map(|member| (member.network, member.record.address));
    addresses.filter(|address| !once.insert(*address)).collect()
}

/// The claim with the lowest (counter, host, member) holds a resource.
fn claim<'v, R: Ord>(holders: &mut BTreeMap<R, LiveMember<'v>>, resource: R, member: LiveMember<'v>) {
    let age = |member: LiveMember<'v>| (member.record.counter, member.host, member.id);
    let holder = holders.entry(resource).or_insert(member);
    if age(member) < age(*holder) {
        *holder = member;
    }
}

/// Whether two views have the same records and liveness, and therefore the same derived state.
pub fn are_equal(one: &View, other: &View) -> bool {
    // Agents share the records that they parse, so equal records have equal pointers.
    let same = |((a_id, a), (b_id, b)): ((&HostId, &Host), (&HostId, &Host))| {
        a_id == b_id
            && Arc::ptr_eq(&a.records, &b.records)
            && a.tunnel == b.tunnel
            && a.line == b.line
            && (a.generation, a.liveness, a.down_since) == (b.generation, b.liveness, b.down_since)
    };
    one.hosts.len() == other.hosts.len()
        && one.hosts.iter().zip(&other.hosts).all(same)
        && one.vanished_members.is_empty()
        && other.vanished_members.is_empty()
}
