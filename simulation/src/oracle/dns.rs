//! The names that an agent should serve, and those that it actually serves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::ensure;
use gossip::View;
use gossip::id::NetworkId;
use gossip::liveness::Liveness;
use gossip::record::{MemberRecord, MemberState};
use node::agent::AgentState;
use resolver::Zone;

use super::{address_holders, ordinal_holders, ordinal_of};
use crate::trace::Fingerprint;

/// Fully qualified names with their addresses.
pub type Names = BTreeMap<String, BTreeSet<Ipv4Addr>>;

const ZONE: &str = "private-network.internal";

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

/// The names of the ready members that hold their address, on hosts that are up and not drained. An isolated agent also
/// serves the members of dead hosts.
fn names_of_view(view: &View, wanted: impl Fn(&NetworkId) -> bool) -> BTreeMap<NetworkId, Names> {
    let ordinals = ordinal_holders(view, &wanted);
    let mut listed = Vec::new();
    for member in address_holders(view, wanted).values() {
        let is_served = member.liveness.is_up() || (view.isolated && member.liveness == Liveness::Dead);
        let is_drained = view.hosts[member.host].records.host.draining;
        if !is_served || is_drained || member.record.state != MemberState::Ready {
            continue;
        }
        let ordinal = ordinal_of(*member).filter(|ordinal| ordinals[ordinal].id == member.id);
        let ordinal = ordinal.map(|(.., ordinal)| ordinal);
        listed.push((member.network, member.record.clone(), ordinal));
    }
    names_of(&listed)
}

/// The names of these members, each with the ordinal that it holds. A drained member is left out of a name that has
/// others.
pub fn names_of(members: &[(NetworkId, MemberRecord, Option<u32>)]) -> BTreeMap<NetworkId, Names> {
    let mut all = BTreeMap::<NetworkId, [Names; 2]>::new();
    for (network, record, ordinal) in members {
        add_names(
            &mut all.entry(*network).or_default()[usize::from(!record.discovery.drained)],
            *network,
            record,
            *ordinal,
        );
    }
    all.into_iter().map(|(network, kinds)| (network, kinds.into_iter().flatten().collect())).collect()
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
