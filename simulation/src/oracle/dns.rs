//! The names that an agent should serve, and those that it actually serves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::ensure;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::{MemberRecord, MemberState};
use gossip::view::{RecordSource, TunnelState};
use gossip::{SharedMap, View};
use node::agent::AgentState;
use node::dns::SavedNames;
use node::host::projection::host_of_member;
use parking_lot::Mutex;
use resolver::{Preference, Zone};

use super::{Reach, address_holders, live_members, reach};
use crate::trace::Fingerprint;

/// Fully qualified names with their addresses.
pub type Names = BTreeMap<String, BTreeSet<Ipv4Addr>>;

pub const ZONE: &str = "private-network.internal";

/// The names in an agent's zones. Each zone is read only once.
#[derive(Default)]
pub struct ServedNames(BTreeMap<NetworkId, ServedZone>);

struct ServedZone {
    zone: Arc<Zone>,
    /// Empty in large regions, to save memory.
    names: Names,
    fingerprint: u64,
}

impl ServedNames {
    /// Reads the zones that were added or replaced since the last call. In a large region, keeps only their
    /// fingerprints.
    pub fn update(&mut self, zones: &SharedMap<NetworkId, Arc<Zone>>, is_large: bool) {
        self.0.retain(|network, served| {
            let same = zones.get(network).is_some_and(|now| Arc::ptr_eq(now, &served.zone));
            same && (is_large || !served.names.is_empty())
        });
        for (network, zone) in zones {
            self.0.entry(*network).or_insert_with(|| {
                let names = served_names(zone);
                let fingerprint = fingerprint(&names);
                let names = if is_large { Names::new() } else { names };
                ServedZone { zone: zone.clone(), names, fingerprint }
            });
        }
    }

    /// The fingerprint of each zone.
    pub fn fingerprints(&self) -> impl Iterator<Item = u64> {
        self.0.values().map(|served| served.fingerprint)
    }
}

fn fingerprint(names: &Names) -> u64 {
    let mut fingerprint = Fingerprint::default();
    for (name, addresses) in names {
        fingerprint.add(name.as_bytes());
        addresses.iter().for_each(|address| fingerprint.add(&address.octets()));
    }
    fingerprint.0
}

/// The names in a zone.
pub fn served_names(zone: &Zone) -> Names {
    zone.names().into_iter().map(|named| (named.name, named.addresses.into_iter().collect())).collect()
}

/// Checks that an agent serves exactly the names derived from its view, and from the members that remain `inherited` from
/// the previous agent.
pub fn check_zones(
    state: &AgentState,
    inherited: &[ListedMember],
    served: &ServedNames,
) -> anyhow::Result<()> {
    let expected = names_of_view(&state.view, inherited, |network| state.zones.contains_key(network));
    for (network, served) in &served.0 {
        let none = Names::new();
        let (served, expected) = (&served.names, expected.get(network).unwrap_or(&none));
        ensure!(served == expected, "the agent serves {served:#?}\nbut its view implies {expected:#?}");
    }
    Ok(())
}

/// A member that may be in DNS.
#[derive(Clone, Copy)]
pub struct NameCandidate<'r> {
    pub network: NetworkId,
    pub host: &'r HostId,
    pub id: &'r MemberId,
    pub record: &'r MemberRecord,
    /// A drained host counts as down.
    pub reach: Reach,
    pub has_bad_line: bool,
    pub holds_address: bool,
}

/// A name leads to those of its members that have the best rank, and to those on bad lines if they are more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameRank {
    Blocked,
    Unfit,
    BadLine,
    WithoutAgent,
    Fit,
}

impl NameRank {
    fn of(reach: Reach, is_unfit: bool) -> NameRank {
        match reach {
            Reach::Down | Reach::Blocked => NameRank::Blocked,
            _ if is_unfit => NameRank::Unfit,
            Reach::WithoutAgent => NameRank::WithoutAgent,
            Reach::Normal => NameRank::Fit,
        }
    }
}

/// A member that is in DNS.
#[derive(Clone)]
pub struct ListedMember {
    network: NetworkId,
    host: HostId,
    address: Ipv4Addr,
    app: String,
    process_type: String,
    /// Only if the name with that ordinal leads to this member.
    ordinal: Option<u32>,
    rank: NameRank,
}

/// The members that the previous agent has left to this one.
#[derive(Default)]
pub struct Inheritance(Mutex<Vec<ListedMember>>);

impl Inheritance {
    pub fn new(saved: &SavedNames) -> Inheritance {
        Inheritance(Mutex::new(ListedMember::all_in(saved)))
    }

    /// Those whose hosts have not been heard of, neither in this view nor in an earlier one. A view can become incomplete
    /// again, and forget a host.
    pub fn remaining(&self, view: &View) -> Vec<ListedMember> {
        let mut members = self.0.lock();
        members.retain(|member| member.is_unheard(view));
        members.clone()
    }
}

impl ListedMember {
    /// The members in the names that an agent has saved.
    fn all_in(saved: &SavedNames) -> Vec<ListedMember> {
        let mut listed = Vec::new();
        for (network, member) in saved.members() {
            listed.push(ListedMember {
                network,
                host: host_of_member(member).expect("a member has a host"),
                address: member.address,
                app: member.app.clone(),
                process_type: member.process_type.clone(),
                ordinal: member.ordinal,
                rank: NameRank::of(Reach::Normal, member.preference == Preference::Unhealthy),
            });
        }
        listed
    }

    /// A dead host without a member to probe is not known to be down.
    fn reach_in(&self, view: &View) -> Reach {
        let Some(host) = view.hosts.get(&self.host) else { return Reach::Normal };
        let has_target = live_members(view).any(|other| {
            other.network == self.network
                && *other.host == self.host
                && other.record.state == MemberState::Ready
        });

        let is_unprobed =
            host.liveness == Liveness::Dead && host.tunnel == TunnelState::Unknown && !has_target;
        match reach(view, &self.host) {
            Reach::Down if is_unprobed => Reach::WithoutAgent,
            reach => reach,
        }
    }

    /// Whether the view has nothing newer about its host than what was on disk.
    fn is_unheard(&self, view: &View) -> bool {
        match view.hosts.get(&self.host) {
            Some(host) => host.source == RecordSource::Disk && !view.removed_hosts.contains_key(&self.host),
            None => !view.complete,
        }
    }
}

impl NameCandidate<'_> {
    fn is_up(&self) -> bool {
        self.reach != Reach::Down && self.record.state == MemberState::Ready
    }

    fn is_leaving(&self) -> bool {
        self.record.discovery.drained || self.record.discovery.stopping
    }

    fn is_healthy(&self) -> bool {
        !self.record.discovery.starting && !self.record.discovery.unhealthy
    }

    fn is_new_takeover(&self) -> bool {
        let is_starting = self.record.discovery.starting && !self.is_leaving();
        self.record.discovery.takeover
            && self.reach != Reach::Down
            && (is_starting || self.record.state == MemberState::Joining)
    }

    fn was_displaced_by(&self, holder: &NameCandidate<'_>) -> bool {
        self.id != holder.id
            && self.holds_address
            && (self.is_healthy() || self.is_leaving())
            && (self.reach == Reach::WithoutAgent || !self.record.discovery.takeover)
    }

    fn rank(&self) -> NameRank {
        let rank = NameRank::of(self.reach, self.is_leaving() || self.record.discovery.unhealthy);
        if self.has_bad_line { rank.min(NameRank::BadLine) } else { rank }
    }
}

fn names_of_view(
    view: &View,
    inherited: &[ListedMember],
    wanted: impl Fn(&NetworkId) -> bool,
) -> BTreeMap<NetworkId, Names> {
    let holders = address_holders(view, &wanted);
    let mut candidates = Vec::new();
    for member in live_members(view).filter(|member| wanted(&member.network)) {
        let host = &view.hosts[member.host];
        let best_reach = match &host.line {
            _ if host.records.host.draining => Reach::Down,
            Some(line) if line.silent_networks.contains(&member.network) => Reach::Blocked,
            _ => Reach::Normal,
        };
        candidates.push(NameCandidate {
            network: member.network,
            host: member.host,
            id: member.id,
            record: member.record,
            reach: reach(view, member.host).min(best_reach),
            has_bad_line: host.has_bad_line(),
            holds_address: holders[&(member.network, member.record.address)].id == member.id,
        });
    }

    // For a host that has not been heard of, the inherited members replace those from disk.
    let replaced = BTreeSet::from_iter(inherited.iter().map(|member| (member.network, &member.host)));
    let mut listed = listed_members(&candidates);
    listed.retain(|member| !replaced.contains(&(member.network, &member.host)));

    for member in inherited {
        let holder = holders.get(&(member.network, member.address));
        let is_free = holder.is_none_or(|holder| replaced.contains(&(member.network, holder.host)));
        let reach = member.reach_in(view);
        if is_free && reach != Reach::Down {
            listed.push(ListedMember {
                rank: NameRank::of(reach, member.rank == NameRank::Unfit),
                ..member.clone()
            });
        }
    }
    names_of_listed(&listed)
}

/// The names of these members.
pub fn names_of(members: &[NameCandidate<'_>]) -> BTreeMap<NetworkId, Names> {
    names_of_listed(&listed_members(members))
}

fn listed_members(members: &[NameCandidate<'_>]) -> Vec<ListedMember> {
    let mut claimants = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        let record = member.record;
        claimants
            .entry((member.network, record.app, &record.process_type, record.ordinal))
            .or_default()
            .push(member);
    }
    let numbered = BTreeMap::from_iter(
        claimants.into_iter().filter_map(|(ordinal, claimants)| Some((ordinal, numbered_member(claimants)?))),
    );

    let mut listed = Vec::new();
    for member in members.iter().filter(|member| member.is_up() && member.holds_address) {
        let record = member.record;
        let named = numbered.get(&(member.network, record.app, &record.process_type, record.ordinal));
        let mut rank = member.rank();
        if member.is_new_takeover() && named.is_some_and(|named| named.reach == Reach::WithoutAgent) {
            rank = rank.min(NameRank::WithoutAgent);
        }

        listed.push(ListedMember {
            network: member.network,
            host: member.host.clone(),
            address: member.record.address,
            app: member.record.app.to_string(),
            process_type: member.record.process_type.to_string(),
            ordinal: record.ordinal.filter(|_| named.is_some_and(|named| named.id == member.id)),
            rank,
        });
    }
    listed
}

fn names_of_listed(members: &[ListedMember]) -> BTreeMap<NetworkId, Names> {
    let mut all = BTreeMap::<NetworkId, BTreeMap<NameRank, Names>>::new();
    for member in members {
        add_names(all.entry(member.network).or_default().entry(member.rank).or_default(), member);
    }

    all.into_iter().map(|(network, ranks)| (network, best_names(&ranks))).collect()
}

fn best_names(ranks: &BTreeMap<NameRank, Names>) -> Names {
    // The names of a better rank replace those of a worse one.
    let mut names = Names::from_iter(ranks.values().flatten().map(|(name, all)| (name.clone(), all.clone())));
    for (name, on_bad_lines) in ranks.get(&NameRank::BadLine).into_iter().flatten() {
        let best = names.entry(name.clone()).or_default();
        if on_bad_lines.len() > best.len() {
            best.extend(on_bad_lines);
        }
    }
    names
}

/// The oldest claimant of an ordinal has its name, until it leaves or loses its agent, and another one takes over. A takeover
/// that has displaced a claimant leaves the name to that one until it serves.
fn numbered_member<'c, 'r>(mut claimants: Vec<&'c NameCandidate<'r>>) -> Option<&'c NameCandidate<'r>> {
    claimants.sort_by_key(|member| (member.record.counter, member.host, member.id));
    let holder = *claimants.first()?;
    claimants.retain(|member| member.is_up());

    let is_early = holder.is_new_takeover() && claimants.iter().any(|member| member.was_displaced_by(holder));
    claimants.retain(|member| {
        member.id == holder.id
            || member.record.discovery.takeover
            || (is_early && member.was_displaced_by(holder))
    });

    let mut serving = claimants.clone();
    serving.retain(|member| {
        !member.is_leaving() && (member.is_healthy() || (member.id == holder.id && !is_early))
    });
    let with_agent = serving.iter().find(|member| {
        member.reach == Reach::Normal || (member.reach == Reach::Blocked && member.id == holder.id)
    });
    let leaving = claimants.iter().find(|member| member.is_leaving());
    with_agent.or(serving.first()).or(leaving).or(claimants.first()).copied()
}

fn add_names(names: &mut Names, member: &ListedMember) {
    let ListedMember { network, app, process_type, address, ordinal, .. } = member;
    let by_type = format!("{process_type}.{app}.{network}.{ZONE}");
    if process_type.as_str() == "web" {
        names.entry(format!("{app}.{network}.{ZONE}")).or_default().insert(*address);
    }
    if let Some(ordinal) = ordinal {
        names.entry(format!("{ordinal}.{by_type}")).or_default().insert(*address);
    }
    names.entry(by_type).or_default().insert(*address);
}
