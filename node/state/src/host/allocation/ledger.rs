//! The holder of each resource, computed from the view. Pure.
//!
//! The ledger is updated incrementally from changes to the view. Equal views give equal ledgers, regardless of the
//! changes that led to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::id::{AppId, HostId, MemberId, NetworkId, ProcessType};
use gossip::liveness::Liveness;
use gossip::record::{COUNTER_MAX, MemberRecord, MemberState, NetworkRecord, Services};
use gossip::view::{Host, HostChange, LineFaults, TunnelState, VanishedMember};
use gossip::{MapChange, View};

use super::MemberKey;
use super::changed_networks::ChangedNetworks;
use super::networks::Networks;
use super::view_changes::{VanishedChange, ViewChanges};

mod claims;

pub use claims::{AddressCounts, Claim, ClaimState, Claims};

/// The initial counter value in a region. It leaves room for lower values, because a claim that replaces a dead host's
/// claim must have a lower counter than that claim.
pub const COUNTER_FIRST: u64 = 1 << 20;

/// The effects of applying a view change to the ledger.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct LedgerChanges {
    /// The networks whose members, members' hosts, stopped services or record changed.
    pub networks: ChangedNetworks,
    /// Members that are new in the view.
    pub new_members: Vec<MemberKey>,
    /// Whether the record of a host changed, or a host was added or expired.
    pub hosts: bool,
}

/// The networks whose claims a ledger tracks.
#[derive(Debug, Clone, PartialEq)]
enum Tracked {
    All,
    Only(BTreeSet<NetworkId>),
}

impl Tracked {
    fn has(&self, network: &NetworkId) -> bool {
        match self {
            Tracked::All => true,
            Tracked::Only(networks) => networks.contains(network),
        }
    }
}

/// The holder of each resource in a region.
///
/// An agent [`track`](Self::track)s only the networks that it needs, usually those with members on its host.
#[derive(Debug, Clone, PartialEq)]
pub struct Ledger {
    tracked: Tracked,
    claims: BTreeMap<NetworkId, Claims>,
    /// The networks of the region.
    pub networks: Networks,
    /// The highest counter in any view so far.
    pub counter_max: u64,
}

impl Default for Ledger {
    fn default() -> Ledger {
        Ledger {
            tracked: Tracked::Only(BTreeSet::new()),
            claims: BTreeMap::new(),
            networks: Networks::default(),
            counter_max: 0,
        }
    }
}

impl Ledger {
    /// The ledger of an agent that has seen no view yet.
    pub fn new() -> Ledger {
        Ledger { counter_max: COUNTER_FIRST, ..Ledger::default() }
    }

    /// The ledger of a view, with the claims of all networks.
    pub fn from_view(view: &View) -> Ledger {
        let mut ledger = Ledger { tracked: Tracked::All, ..Ledger::default() };
        ledger.apply(&ViewChanges::between(&View::default(), view));
        ledger
    }

    /// A ledger for reading, with the claims of one network. `networks` are those of the view.
    pub fn of_network(view: &View, networks: Networks, network: NetworkId) -> Ledger {
        let mut ledger = Ledger { networks, ..Ledger::default() };
        ledger.track(network, view);
        ledger
    }

    /// The same with the claims of all networks.
    pub fn of_region(view: &View, networks: Networks) -> Ledger {
        let mut claims = BTreeMap::<NetworkId, Claims>::new();
        for (id, host) in &view.hosts {
            for ((network, member), record) in &host.records.members {
                claims.entry(*network).or_default().add(record, claim(id, host, member, record));
            }
        }
        for ((host, network, member), vanished) in &view.vanished_members {
            claims
                .entry(*network)
                .or_default()
                .add(&vanished.record, Some(retained_claim(host, member, vanished)));
        }
        Ledger { tracked: Tracked::All, claims, networks, ..Ledger::default() }
    }

    /// Applies the changes from the last view to the next one.
    pub fn apply(&mut self, changes: &ViewChanges) -> LedgerChanges {
        let (mut applied, mut rivals) = (LedgerChanges::default(), BTreeSet::new());
        for change in &changes.hosts {
            self.apply_host(change, &mut applied, &mut rivals);
        }
        for change in &changes.vanished {
            applied.networks.add_addresses(change.key.network, None);
            self.apply_vanished(change);
        }
        for MemberKey { host, network, member } in rivals {
            let records = changes.view.hosts.get(&host).map(|host| &host.records);
            let record = records.and_then(|records| records.members.get(&(network, member)));
            applied.networks.add_addresses(network, record.map(|record| record.address));
        }
        for network in self.networks.settle(changes.view) {
            applied.networks.add_network(network);
        }
        applied
    }

    /// Tracks the claims of a network. `view` is the view that was applied last.
    pub fn track(&mut self, network: NetworkId, view: &View) -> &Claims {
        let is_new = match &mut self.tracked {
            Tracked::Only(tracked) => tracked.insert(network),
            Tracked::All => false,
        };
        if is_new {
            let mut claims = Claims::default();
            for (id, host) in &view.hosts {
                for (member, record) in host.records.members_in(network) {
                    claims.add(record, claim(id, host, member, record));
                }
            }
            let vanished = view.vanished_members.iter().filter(|((_, of, _), _)| *of == network);
            for ((host, _, member), vanished) in vanished {
                claims.add(&vanished.record, Some(retained_claim(host, member, vanished)));
            }
            self.claims.insert(network, claims);
        }
        self.claims.entry(network).or_default()
    }

    /// Whether the ledger tracks the claims of a network.
    pub(super) fn tracks(&self, network: &NetworkId) -> bool {
        self.tracked.has(network)
    }

    /// Stops tracking the claims of all networks except those in `keep`.
    pub fn untrack_others(&mut self, keep: &BTreeSet<NetworkId>) {
        if let Tracked::Only(tracked) = &mut self.tracked {
            tracked.retain(|network| keep.contains(network));
            self.claims.retain(|network, _| keep.contains(network));
        }
    }

    /// The claims of a network. Empty if the network is not tracked.
    pub fn claims(&self, network: NetworkId) -> &Claims {
        static NONE: Claims = Claims::new();
        self.claims.get(&network).unwrap_or(&NONE)
    }

    /// The tracked networks with their claims.
    pub fn all_claims(&self) -> impl Iterator<Item = (&NetworkId, &Claims)> {
        self.claims.iter()
    }

    /// The counter for a new claim.
    pub fn next_counter(&self) -> u64 {
        // The counter saturates one below the limit. Claims with equal counters are ordered by host and member.
        (self.counter_max + 1).min(COUNTER_MAX - 1)
    }

    /// The counter for a new setting of a network. The region's clock may be behind that network's settings.
    pub fn setting_counter(&self, record: &NetworkRecord) -> u64 {
        // Another host may have pushed that clock up to where settings do not count.
        let next = self.next_counter().min(COUNTER_MAX / 4);
        next.max(record.settings_counter() + 1).min(COUNTER_MAX - 1)
    }

    /// The counter for a claim to these resources. If a dead host or a vanished member still claims one of them, the
    /// new counter is lower, so that the new claim wins in every view even after the host returns.
    pub fn claim_counter(
        &self,
        network: NetworkId,
        address: Option<Ipv4Addr>,
        ordinal: Option<(AppId, &ProcessType, u32)>,
    ) -> u64 {
        let claims = self.claims(network);
        let to_address = address.map(|address| claims.address_claims(address)).unwrap_or_default();
        let to_ordinal = ordinal.map(|(app, process, ordinal)| claims.ordinal_claims(app, process, ordinal));
        let standing = to_address.iter().chain(to_ordinal.unwrap_or_default());
        let lowest = standing.filter(|c| c.state != ClaimState::Released).map(|c| c.counter).min();
        lowest.map_or_else(|| self.next_counter(), |lowest| lowest.saturating_sub(1).min(self.next_counter()))
    }

    /// Whether another member holds this member's address.
    pub fn has_lost_address(&self, key: &MemberKey, record: &MemberRecord) -> bool {
        self.claims(key.network).address_holder(record.address).is_some_and(|holder| !holder.is_of(key))
    }

    /// Whether another member holds this member's ordinal.
    pub fn has_lost_ordinal(&self, key: &MemberKey, record: &MemberRecord) -> bool {
        let Some(ordinal) = record.ordinal else { return false };
        let holder = self.claims(key.network).ordinal_holder(record.app, &record.process_type, ordinal);
        holder.is_some_and(|holder| !holder.is_of(key))
    }

    /// Applies the changes of one host. Adds to `rivals` the other members that claim an ordinal which a member of this
    /// host claims now, or claimed before.
    fn apply_host(
        &mut self,
        change: &HostChange,
        applied: &mut LedgerChanges,
        rivals: &mut BTreeSet<MemberKey>,
    ) {
        let HostChange { old, new, .. } = change;
        let moved = LedgerHost::of(*old) != LedgerHost::of(*new);
        applied.hosts |= moved || old.map(Host::imposed_mtu) != new.map(Host::imposed_mtu);
        self.networks.apply(change);
        self.counter_max = self.counter_max.max(highest_counter(change));
        applied.networks.extend(with_other_stopped_services(change));

        for member in change.members() {
            self.apply_member(change, &member, applied, rivals);
        }
        if moved && let (Some(old), Some(new)) = (old, new) {
            for (key, record) in &new.records.members {
                if old.records.members.get(key) == Some(record) {
                    let unchanged = MapChange { key, old: Some(record), new: Some(record) };
                    self.apply_member(change, &unchanged, applied, rivals);
                }
            }
        }
    }

    fn apply_member(
        &mut self,
        host: &HostChange,
        change: &MapChange<(NetworkId, MemberId), MemberRecord>,
        applied: &mut LedgerChanges,
        rivals: &mut BTreeSet<MemberKey>,
    ) {
        let id = host.host;
        let (network, member) = change.key;
        if change.old.is_none() {
            applied.new_members.push(MemberKey::new(id, *network, member));
        }
        if !self.tracked.has(network) {
            return applied.networks.add_addresses(*network, None);
        }

        applied.networks.add_addresses(*network, change.values().map(|record| record.address));
        let claims = self.claims.entry(*network).or_default();
        if let (Some(record), Some(host)) = (change.old, host.old) {
            claims.remove(record, claim(id, host, member, record));
        }
        if let (Some(record), Some(host)) = (change.new, host.new) {
            claims.add(record, claim(id, host, member, record));
        }

        for record in change.values() {
            let others = claims.same_ordinal(record).filter(|c| c.host != *id || c.member != *member);
            rivals.extend(others.map(|c| MemberKey::new(&c.host, *network, &c.member)));
        }
    }

    fn apply_vanished(&mut self, VanishedChange { key, old, new }: &VanishedChange) {
        let MemberKey { host, network, member } = key;
        if !self.tracked.has(network) {
            return;
        }
        let claims = self.claims.entry(*network).or_default();
        if let Some(vanished) = old {
            claims.remove(&vanished.record, Some(retained_claim(host, member, vanished)));
        }
        if let Some(vanished) = new {
            claims.add(&vanished.record, Some(retained_claim(host, member, vanished)));
        }
    }
}

/// The properties of a host that affect all its members.
#[derive(PartialEq)]
struct LedgerHost {
    liveness: Liveness,
    tunnel: TunnelState,
    line: Option<Arc<LineFaults>>,
    expired_since: Option<tokio::time::Instant>,
    tunnel_endpoint: (std::net::IpAddr, u16),
    is_remote: bool,
    has_links: bool,
    draining: bool,
    engine_down: bool,
}

impl LedgerHost {
    fn of(host: Option<&Host>) -> Option<LedgerHost> {
        host.map(|host| LedgerHost {
            liveness: host.liveness,
            tunnel: host.tunnel,
            line: host.line.clone(),
            expired_since: expired_since(host),
            tunnel_endpoint: (host.records.host.vtep, host.records.host.port),
            is_remote: host.is_remote(),
            has_links: host.records.host.links.is_some(),
            draining: host.records.host.draining,
            engine_down: host.records.host.engine_down,
        })
    }
}

fn expired_since(host: &Host) -> Option<tokio::time::Instant> {
    host.down_since.filter(|_| !host.has_datapath())
}

/// The claim of a member record. None if the member was released and its host has expired: the cool-down is over.
fn claim(id: &HostId, host: &Host, member: &MemberId, record: &MemberRecord) -> Option<Claim> {
    let state = match (record.state, expired_since(host)) {
        (MemberState::Released, None) => ClaimState::Released,
        (MemberState::Released, Some(_)) => return None,
        (_, Some(since)) => ClaimState::Retained(since),
        (_, None) => ClaimState::Live,
    };
    let is_dead = matches!(host.liveness, Liveness::Dead | Liveness::Expired);
    Some(Claim {
        state,
        counter: record.counter,
        host: id.clone(),
        member: member.clone(),
        is_dead,
        is_takeover: record.discovery.takeover,
    })
}

/// The claim of a vanished member. Its host may be live, and its container may still run.
fn retained_claim(host: &HostId, member: &MemberId, vanished: &VanishedMember) -> Claim {
    let (state, counter) = (ClaimState::Retained(vanished.since), vanished.record.counter);
    Claim { state, counter, host: host.clone(), member: member.clone(), is_dead: false, is_takeover: false }
}

/// A limited host must not use up the region's clock, so only the lower half of its counters advances it. The same goes for
/// all records of networks, because hosts copy them from each other.
fn highest_counter(change: &HostChange) -> u64 {
    let Some(host) = change.new else { return 0 };
    // The counters of a host that is no longer limited count anew.
    let old = change.old.filter(|old| old.is_limited() == host.is_limited());
    let change = HostChange { old, ..*change };

    let networks = change.networks().filter_map(|network| network.new);
    let of_networks = networks.flat_map(|record| [record.counter, record.settings_counter()]);
    let of_members = change.members().filter_map(|member| Some(member.new?.counter));
    let own = of_members.chain([host.records.host.counter]);
    let counted =
        of_networks.filter(is_low).chain(own.filter(|counter| !host.is_limited() || is_low(counter)));
    counted.max().unwrap_or(0)
}

fn is_low(counter: &u64) -> bool {
    *counter < COUNTER_MAX / 2
}

/// A stopped service has no member record, but hides names in its network.
fn with_other_stopped_services(change: &HostChange) -> ChangedNetworks {
    let old = change.old.map(|host| &host.records.host.stopped_services);
    let new = change.new.map(|host| &host.records.host.stopped_services);

    let mut changed = ChangedNetworks::default();
    if old != new {
        for (network, ..) in old.into_iter().chain(new).flat_map(Services::iter) {
            changed.add_addresses(network, None);
        }
    }
    changed
}

#[cfg(test)]
mod tests;
