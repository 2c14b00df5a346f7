//! The names that an agent should serve, and those that it actually serves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::ensure;
use gossip::View;
use gossip::id::{HostId, MemberId, NetworkId};
use gossip::record::{MemberRecord, MemberState};
use node::agent::AgentState;
use resolver::Zone;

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
    pub fn update(&mut self, zones: &BTreeMap<NetworkId, Arc<Zone>>, is_large: bool) {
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

/// Checks that an agent serves exactly the names derived from its view.
pub fn check_zones(state: &AgentState, served: &ServedNames) -> anyhow::Result<()> {
    let expected = names_of_view(&state.view, |network| state.zones.contains_key(network));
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
    pub holds_address: bool,
}

/// A name leads to those of its members that have the best rank.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum NameRank {
    Blocked,
    Unfit,
    WithoutAgent,
    Fit,
}

impl NameCandidate<'_> {
    fn is_up(&self) -> bool {
        self.reach != Reach::Down && self.record.state == MemberState::Ready
    }

    fn is_leaving(&self) -> bool {
        self.record.discovery.drained || self.record.discovery.stopping
    }

    fn rank(&self) -> NameRank {
        match self.reach {
            Reach::Down | Reach::Blocked => NameRank::Blocked,
            _ if self.is_leaving() || self.record.discovery.unhealthy => NameRank::Unfit,
            Reach::WithoutAgent => NameRank::WithoutAgent,
            Reach::Normal => NameRank::Fit,
        }
    }
}

fn names_of_view(view: &View, wanted: impl Fn(&NetworkId) -> bool) -> BTreeMap<NetworkId, Names> {
    let holders = address_holders(view, &wanted);
    let mut candidates = Vec::new();
    for member in live_members(view).filter(|member| wanted(&member.network)) {
        let is_drained = view.hosts[member.host].records.host.draining;
        candidates.push(NameCandidate {
            network: member.network,
            host: member.host,
            id: member.id,
            record: member.record,
            reach: if is_drained { Reach::Down } else { reach(view, member.host) },
            holds_address: holders[&(member.network, member.record.address)].id == member.id,
        });
    }
    names_of(&candidates)
}

/// The names of these members.
pub fn names_of(members: &[NameCandidate<'_>]) -> BTreeMap<NetworkId, Names> {
    let mut claimants = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        let record = member.record;
        claimants
            .entry((member.network, record.app, &record.process_type, record.ordinal))
            .or_default()
            .push(member);
    }
    let numbered = BTreeSet::from_iter(claimants.into_values().filter_map(numbered_member));

    let mut all = BTreeMap::<NetworkId, BTreeMap<NameRank, Names>>::new();
    for member in members.iter().filter(|member| member.is_up() && member.holds_address) {
        let names = all.entry(member.network).or_default().entry(member.rank()).or_default();
        let ordinal = member.record.ordinal.filter(|_| numbered.contains(member.id));
        add_names(names, member.network, member.record, ordinal);
    }

    // The names of a better rank replace those of a worse one.
    all.into_iter().map(|(network, ranks)| (network, ranks.into_values().flatten().collect())).collect()
}

/// The oldest claimant of an ordinal has its name, until it leaves and another one takes over.
fn numbered_member<'r>(mut claimants: Vec<&NameCandidate<'r>>) -> Option<&'r MemberId> {
    claimants.sort_by_key(|member| (member.record.counter, member.host, member.id));
    let holder = claimants.first()?.id;
    claimants.retain(|member| member.is_up() && (member.id == holder || member.record.discovery.takeover));

    let serving = claimants.iter().find(|member| {
        let flags = &member.record.discovery;
        !member.is_leaving() && (member.id == holder || !(flags.starting || flags.unhealthy))
    });
    let leaving = claimants.iter().find(|member| member.is_leaving());
    serving.or(leaving).or(claimants.first()).map(|member| member.id)
}

fn add_names(names: &mut Names, network: NetworkId, record: &MemberRecord, ordinal: Option<u32>) {
    let MemberRecord { app, process_type, address, .. } = record;
    let by_type = format!("{process_type}.{app}.{network}.{ZONE}");
    if process_type.as_str() == "web" {
        names.entry(format!("{app}.{network}.{ZONE}")).or_default().insert(*address);
    }
    if let Some(ordinal) = ordinal {
        names.entry(format!("{ordinal}.{by_type}")).or_default().insert(*address);
    }
    names.entry(by_type).or_default().insert(*address);
}
