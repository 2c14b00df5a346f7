//! The members that the previous agent had in its zones. The view on disk may be an hour older, so they take its place
//! until their hosts are heard of. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gossip::id::{HostId, NetworkId};
use gossip::record::MemberState;
use gossip::view::{RecordSource, TunnelState};
use gossip::{InheritedMember, Liveness, View};
use node_state::host::allocation::Ledger;
use node_state::host::projection::{HostReach, host_of_member, id_of_member, zone_member};
use resolver::{Preference, ZoneMember};

use super::saved::SavedNames;

#[derive(Default)]
pub(super) struct InheritedZones {
    zones: BTreeMap<NetworkId, InheritedZone>,
    /// The hosts of those members that have not been heard of.
    hosts: BTreeMap<HostId, UnheardHost>,
}

#[derive(Default)]
struct InheritedZone {
    members: BTreeMap<Ipv4Addr, Box<ZoneMember>>,
    hosts: BTreeSet<HostId>,
}

/// What probes and missing heartbeats say about a host.
#[derive(Clone, Copy, PartialEq)]
struct UnheardHost {
    reach: HostReach,
    is_suspect: bool,
    /// Whether it is down only because no probe has a result.
    lacks_probe: bool,
}

impl UnheardHost {
    const UNKNOWN: UnheardHost =
        UnheardHost { reach: HostReach::Normal, is_suspect: false, lacks_probe: false };

    /// None if the view knows the host's members.
    fn in_view(view: &View, name: &HostId) -> Option<UnheardHost> {
        let Some(host) = view.hosts.get(name) else {
            return (!view.complete).then_some(UnheardHost::UNKNOWN);
        };
        let is_suspect = matches!(host.liveness, Liveness::Suspect | Liveness::Dead);
        let is_unheard = host.source == RecordSource::Disk && !view.removed_hosts.contains_key(name);
        let lacks_probe = host.liveness == Liveness::Dead && host.tunnel == TunnelState::Unknown;
        is_unheard.then(|| UnheardHost { reach: HostReach::of(view, host), is_suspect, lacks_probe })
    }
}

impl InheritedZones {
    pub(super) fn new(saved: SavedNames) -> InheritedZones {
        let mut inherited = InheritedZones::default();
        for (network, zone) in saved.zones {
            let hosts =
                BTreeSet::from_iter(zone.members.values().filter_map(|member| host_of_member(member)));
            inherited.hosts.extend(hosts.iter().map(|host| (host.clone(), UnheardHost::UNKNOWN)));
            inherited.zones.insert(network, InheritedZone { members: zone.members, hosts });
        }
        inherited
    }

    pub(super) fn members(&self) -> Vec<InheritedMember> {
        let mut members = Vec::new();
        for (network, zone) in &self.zones {
            for (address, saved) in &zone.members {
                if let Some(host) = host_of_member(saved)
                    && let Some(member) = id_of_member(saved)
                {
                    members.push(InheritedMember { host, network: *network, member, address: *address });
                }
            }
        }
        members
    }

    /// Follows a change of the view. Returns whether that may have changed an inherited member.
    pub(super) fn follow(&mut self, view: &View) -> bool {
        let mut hosts = BTreeMap::new();
        for name in self.hosts.keys() {
            if let Some(host) = UnheardHost::in_view(view, name) {
                hosts.insert(name.clone(), host);
            }
        }
        if hosts == self.hosts {
            return false;
        }

        self.zones.retain(|_, zone| zone.hosts.iter().any(|host| hosts.contains_key(host)));
        self.hosts = hosts;
        true
    }

    pub(super) fn addresses(&self, network: NetworkId) -> impl Iterator<Item = Ipv4Addr> {
        self.zones.get(&network).into_iter().flat_map(|zone| zone.members.keys().copied())
    }

    /// The member at an address: the inherited one, or else the one in the view.
    pub(super) fn member(
        &self,
        view: &View,
        ledger: &Ledger,
        network: NetworkId,
        address: Ipv4Addr,
    ) -> Option<ZoneMember> {
        let Some(zone) = self.zones.get(&network) else { return zone_member(view, ledger, network, address) };
        // Even if that holder has no name, because packets for the address go to it.
        let holder = ledger.claims(network).address_holder(address);
        if holder.is_some_and(|holder| self.unheard_host(zone, &holder.host).is_none()) {
            return zone_member(view, ledger, network, address);
        }

        let inherited = zone.members.get(&address)?;
        let name = host_of_member(inherited)?;
        let host = self.unheard_host(zone, &name)?;
        let preference = match host.reach {
            HostReach::Down if !host.lacks_probe || can_probe(view, &name, network) => return None,
            HostReach::Blocked => Preference::Blocked,
            _ if inherited.preference == Preference::Unhealthy => Preference::Unhealthy,
            HostReach::WithoutAgent | HostReach::Down => Preference::WithoutAgent,
            HostReach::Normal => Preference::Normal,
        };
        Some(ZoneMember { preference, suspect: host.is_suspect, ..ZoneMember::clone(inherited) })
    }

    /// A host that had no names in the zone may have been down, and the view then knows more.
    fn unheard_host(&self, zone: &InheritedZone, host: &HostId) -> Option<UnheardHost> {
        self.hosts.get(host).copied().filter(|_| zone.hosts.contains(host))
    }
}

/// Probes go only to members that the view has.
fn can_probe(view: &View, host: &HostId, network: NetworkId) -> bool {
    let mut members = view.hosts.get(host).into_iter().flat_map(|host| host.records.members.iter());
    members.any(|((of, _), record)| *of == network && record.state == MemberState::Ready)
}
