//! The members behind each stable address. Pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use gossip::View;
use gossip::id::{AppId, Name, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::MemberRecord;
use gossip::view::{Host, TunnelState};
use netplumb::tables::{Balancer, Destination};
use resolver::{StableZone, avoids_bad_lines};
use tokio::time::Instant;

use super::network::PeerRecords;
use super::reach::HostReach;
use super::readiness::Readiness;
use super::stable_name::StableName;
use crate::host::allocation::{ChangedMembers, MemberKey};

/// How long connections wait for an app without containers, or for a new container to listen.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// The stable addresses in DNS, by network.
pub type StableZones = BTreeMap<NetworkId, Arc<StableZone>>;

/// The stable addresses of this host's networks.
#[derive(Default)]
pub struct Balancing {
    networks: BTreeMap<NetworkId, BalancedNetwork>,
    /// The networks of the names with each address. A container in two networks could not tell such names apart.
    uses: BTreeMap<Ipv4Addr, Vec<NetworkId>>,
    /// The addresses that a network keeps although names of limited hosts in other networks have them too.
    defended: BTreeMap<Ipv4Addr, NetworkId>,
    /// Until when each new member may not listen yet.
    young: BTreeMap<MemberKey, Instant>,
    zones: Arc<StableZones>,
    /// The networks whose balancer has to be built again.
    outdated: BTreeSet<NetworkId>,
}

#[derive(Default)]
struct BalancedNetwork {
    /// Whether all of its apps have stable addresses, or only those that ask for one.
    is_whole: bool,
    candidates: BTreeMap<Ipv4Addr, Backend>,
    names: BTreeMap<StableName, BalancedName>,
    balancer: Arc<Balancer>,
    /// Whether the balancer lacks a name, because another has the same address.
    has_collisions: bool,
    /// The names in DNS.
    listed: Vec<Ipv4Addr>,
    /// Until when the view may lack names that clients know, as after a restart of the agent.
    complete_at: Option<Instant>,
    /// When the balancer next changes by itself.
    due: Option<Instant>,
}

struct Backend {
    key: MemberKey,
    record: MemberRecord,
    rank: Rank,
    is_limited: bool,
}

/// How fit a member is for new connections. Those of the best rank get them all, except as [`avoids_bad_lines`] says.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Leaving,
    Joining,
    Blocked,
    Doubtful,
    BadLine,
    WithoutAgent,
    Ready,
}

struct BalancedName {
    address: Ipv4Addr,
    app_name: Option<Name>,
    members: BTreeSet<Ipv4Addr>,
    /// Whether all of its members so far were on limited hosts.
    is_limited: bool,
    /// When the name lost its last member that is not leaving.
    vacant_since: Option<Instant>,
    /// Whether it is to have a stable address. This does not change while it is vacant.
    is_wanted: bool,
    /// Until when clients can still use its address, after it has ceased to be wanted.
    kept_until: Option<Instant>,
}

impl BalancedName {
    fn is_served(&self) -> bool {
        self.is_wanted || self.kept_until.is_some()
    }
}

impl Rank {
    fn of(view: &View, host: &Host, network: NetworkId, record: &MemberRecord) -> Rank {
        let is_suspect = matches!(host.liveness, Liveness::Suspect | Liveness::Dead | Liveness::Expired);

        match Readiness::of(view, host, record) {
            Readiness::Released
            | Readiness::HostDown
            | Readiness::HostDrained
            | Readiness::Drained
            | Readiness::Stopping => Rank::Leaving,
            Readiness::Joining => Rank::Joining,
            _ if HostReach::in_network(view, host, network) == HostReach::Blocked => Rank::Blocked,
            Readiness::Pending | Readiness::Unhealthy | Readiness::Starting => Rank::Doubtful,
            Readiness::Serving if is_suspect && host.tunnel != TunnelState::Answers => Rank::Doubtful,
            Readiness::Serving if host.has_bad_line() => Rank::BadLine,
            Readiness::Serving if is_suspect => Rank::WithoutAgent,
            Readiness::Serving => Rank::Ready,
        }
    }
}

impl Balancing {
    /// Notes members that have just appeared.
    pub fn add_young(&mut self, members: impl IntoIterator<Item = MemberKey>, now: Instant) {
        self.young.extend(members.into_iter().map(|member| (member, now + PATIENCE)));
    }

    /// Forgets what has timed out. Returns whether a balancer has to be built again.
    pub fn tick(&mut self, now: Instant) -> bool {
        self.young.retain(|_, until| *until > now);
        let due = self.networks.iter().filter(|(_, network)| network.due.is_some_and(|due| due <= now));
        self.outdated.extend(due.map(|(id, _)| *id));
        self.is_outdated()
    }

    /// Whether [`settle`](Self::settle) has anything to do.
    pub fn is_outdated(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// Takes in the changed members of a network. Unless it `is_whole`, it gets a balancer with the first member that asks
    /// for a stable address, and then keeps it: clients may still send to that address.
    pub fn update(&mut self, peers: &PeerRecords<'_>, is_whole: bool) {
        let (id, mut peers) = (peers.id, PeerRecords { ..*peers });
        if !is_whole && self.networks.get(&id).is_some_and(|network| network.is_whole) {
            self.remove(id);
            peers.changed = &ChangedMembers::All;
        }
        if !is_whole && !self.networks.contains_key(&id) && !peers.has_new_stable() {
            return;
        }
        if self.networks.get(&id).is_none_or(|network| network.is_whole != is_whole) {
            self.outdated.insert(id);
        }
        let (network, mut added) = (self.networks.entry(id).or_default(), Vec::new());
        network.is_whole = is_whole;
        for address in peers.changed(&network.candidates) {
            let new = peers.at(address).map(|(key, host, record)| {
                (key, record, (Rank::of(peers.view, host, id, record), host.is_limited()))
            });
            let old = network
                .candidates
                .get(&address)
                .map(|old| (&old.key, &old.record, (old.rank, old.is_limited)));
            if old != new.as_ref().map(|(key, record, state)| (key, *record, *state)) {
                let new = new.map(|(key, record, (rank, is_limited))| Backend {
                    key,
                    record: record.clone(),
                    rank,
                    is_limited,
                });
                added.extend(network.set(id, address, new));
                self.outdated.insert(id);
            }
        }
        for address in added {
            let uses = self.uses.entry(address).or_default();
            self.outdated.extend(uses.iter());
            uses.push(id);
        }
    }

    /// Forgets a network that has no stable addresses on this host.
    pub fn remove(&mut self, id: NetworkId) {
        if let Some(network) = self.networks.remove(&id) {
            Arc::make_mut(&mut self.zones).remove(&id);
            network.names.values().for_each(|name| self.release(id, name.address));
        }
    }

    fn release(&mut self, id: NetworkId, address: Ipv4Addr) {
        let mut uses = self.uses.remove(&address).unwrap_or_default();
        uses.iter().position(|of| *of == id).map(|at| uses.swap_remove(at));
        self.outdated.extend(&uses);
        self.uses.extend((!uses.is_empty()).then_some((address, uses)));
    }

    /// Builds the outdated balancers and zones. Returns their networks.
    pub fn settle(&mut self, now: Instant) -> BTreeSet<NetworkId> {
        for id in self.outdated.clone() {
            let ended = self.networks.get_mut(&id).map(|network| network.end_waits(now));
            ended.into_iter().flatten().for_each(|address| self.release(id, address));
        }
        self.defend();
        let outdated = std::mem::take(&mut self.outdated);
        for id in &outdated {
            let Some(network) = self.networks.get_mut(id) else { continue };
            let is_unique = |address: &Ipv4Addr| {
                self.uses.get(address).is_some_and(|uses| uses.len() == 1)
                    || self.defended.get(address) == Some(id)
            };
            network.choose_names(now);
            network.build_balancer(is_unique, &self.young, now);
            if network.list() || !self.zones.contains_key(id) {
                Arc::make_mut(&mut self.zones).insert(*id, Arc::new(network.zone()));
            }
        }
        outdated
    }

    /// Keeps a limited host from taking away another network's stable address, by choosing a name that has the same.
    fn defend(&mut self) {
        if !self.is_outdated() {
            return;
        }
        let mut keepers = BTreeMap::<Ipv4Addr, Vec<NetworkId>>::new();
        keepers.extend(
            self.uses.iter().filter(|(_, uses)| uses.len() > 1).map(|(address, _)| (*address, Vec::new())),
        );
        if !keepers.is_empty() {
            for (id, network) in &self.networks {
                for name in network.names.values().filter(|name| !name.is_limited) {
                    keepers.entry(name.address).and_modify(|all| all.push(*id));
                }
            }
        }
        let is_once = |address, id| self.uses[&address].iter().filter(|of| **of == id).count() == 1;
        let only = keepers.into_iter().filter(|(address, all)| all.len() == 1 && is_once(*address, all[0]));
        let before =
            std::mem::replace(&mut self.defended, only.map(|(address, all)| (address, all[0])).collect());
        if before != self.defended {
            self.outdated.extend(before.values().chain(self.defended.values()));
        }
    }

    /// The balancer of a network's members.
    pub fn balancer(&self, id: NetworkId) -> Option<Arc<Balancer>> {
        self.networks.get(&id).map(|network| network.balancer.clone())
    }

    /// The names that the balancers serve.
    pub fn zones(&self) -> &Arc<StableZones> {
        &self.zones
    }

    /// The names with members that have no stable address, because another name has the same.
    pub fn collisions(&self) -> impl Iterator<Item = (NetworkId, String)> {
        self.networks.iter().filter(|(_, network)| network.has_collisions).flat_map(|(id, network)| {
            let names = network
                .names
                .iter()
                .filter(|(_, of)| of.is_wanted && !network.balancer.destinations.contains_key(&of.address));
            names.filter_map(|(name, of)| {
                Some((*id, name.written(&network.candidates.get(of.members.first()?)?.record)))
            })
        })
    }
}

/// Puts destinations in the order that they had `before`, because each one that moves is written to every member's table.
/// The last one fills the gap of one that has left.
fn numbered(before: &[Destination], chosen: Vec<Destination>) -> Vec<Destination> {
    let mut unplaced = BTreeMap::from_iter(chosen.iter().map(|to| (to.address, *to)));
    let mut places = Vec::from_iter(before.iter().map(|former| unplaced.remove(&former.address)));
    places.extend(chosen.into_iter().filter(|to| unplaced.contains_key(&to.address)).map(Some));
    for at in (0..places.len()).rev() {
        if places[at].is_none() {
            places.swap_remove(at);
        }
    }
    places.into_iter().flatten().collect()
}

impl BalancedNetwork {
    /// Replaces the member at an address. Returns the stable addresses of new names.
    fn set(&mut self, id: NetworkId, address: Ipv4Addr, candidate: Option<Backend>) -> Vec<Ipv4Addr> {
        for name in
            self.candidates.remove(&address).iter().flat_map(|old| StableName::all_of(id, &old.record))
        {
            self.names.entry(name).and_modify(|name| _ = name.members.remove(&address));
        }
        let Some(candidate) = candidate else { return Vec::new() };
        let mut added = Vec::new();
        for name in
            StableName::all_of(id, &candidate.record).into_iter().filter(|_| candidate.rank > Rank::Leaving)
        {
            let name = self.names.entry(name).or_insert_with_key(|name| {
                let (address, app_name) = (name.address(id), candidate.record.app_name.clone());
                added.push(address);
                BalancedName {
                    address,
                    app_name,
                    members: BTreeSet::new(),
                    is_limited: true,
                    vacant_since: None,
                    is_wanted: false,
                    kept_until: None,
                }
            });
            name.members.insert(address);
            name.is_limited &= candidate.is_limited;
            if name.app_name.is_none() && candidate.record.app_name.is_some() {
                name.app_name.clone_from(&candidate.record.app_name);
                self.listed.clear();
            }
        }
        self.candidates.insert(address, candidate);
        added
    }

    /// Removes the names that have been vacant for too long. Returns their addresses.
    fn end_waits(&mut self, now: Instant) -> Vec<Ipv4Addr> {
        let ended = self.names.extract_if(.., |_, name| {
            name.vacant_since = name.members.is_empty().then(|| name.vacant_since.unwrap_or(now));
            name.vacant_since.is_some_and(|since| since + PATIENCE <= now)
        });
        ended.map(|(_, name)| name.address).collect()
    }

    /// Decides which names are wanted.
    fn choose_names(&mut self, now: Instant) {
        let records = self.candidates.values().map(|of| &of.record);
        let apps: BTreeSet<AppId> = records.filter(|of| of.discovery.stable).map(|of| of.app).collect();
        for name in self.names.values_mut() {
            let is_asked = |address| apps.contains(&self.candidates[address].record.app);
            let is_wanted = self.is_whole
                || name.members.iter().any(is_asked)
                || (name.is_wanted && name.members.is_empty());
            let kept_until = if name.is_wanted { Some(now + PATIENCE) } else { name.kept_until };
            (name.is_wanted, name.kept_until) =
                (is_wanted, kept_until.filter(|until| !is_wanted && *until > now));
        }
    }

    fn build_balancer(
        &mut self,
        is_unique: impl Fn(&Ipv4Addr) -> bool,
        young: &BTreeMap<MemberKey, Instant>,
        now: Instant,
    ) {
        let destinations = |name: &BalancedName| {
            let members = name.members.iter().map(|address| (*address, &self.candidates[address]));
            let best = members.clone().map(|(_, of)| of.rank).fold(Rank::Blocked, Ord::max);
            let mut chosen = Vec::from_iter(members.clone().filter(|(_, of)| of.rank == best));
            let on_bad_lines = members.filter(|(_, of)| of.rank == Rank::BadLine);
            if best > Rank::BadLine && !avoids_bad_lines(on_bad_lines.clone().count(), chosen.len()) {
                chosen.extend(on_bad_lines);
            }
            // The oldest first, so that a restarted agent finds much the same order.
            chosen.sort_by_key(|(_, of)| of.record.counter);
            let chosen = chosen
                .into_iter()
                .map(|(address, of)| Destination { address, is_young: young.contains_key(&of.key) });
            numbered(
                self.balancer.destinations.get(&name.address).map_or(&[], Vec::as_slice),
                chosen.collect(),
            )
        };
        let served = || self.names.values().filter(|name| name.is_served());
        let names = served().filter(|name| is_unique(&name.address));
        let destinations: BTreeMap<_, _> = names.map(|name| (name.address, destinations(name))).collect();
        self.has_collisions = served().count() > destinations.len();
        let complete_at = Some(*self.complete_at.get_or_insert(now + PATIENCE)).filter(|at| *at > now);
        let balancer = Balancer { destinations, may_be_incomplete: complete_at.is_some() };
        if *self.balancer != balancer {
            self.balancer = Arc::new(balancer);
        }
        let ends = |name: &BalancedName| [name.vacant_since.map(|since| since + PATIENCE), name.kept_until];
        let waits = self.names.values().flat_map(ends).flatten().chain(complete_at);
        self.due = waits.chain(self.candidates.values().filter_map(|of| young.get(&of.key).copied())).min();
    }

    /// The names for DNS. Those of plain members stay in the balancer, because clients may have their addresses.
    fn in_dns(&self) -> impl Iterator<Item = (&StableName, &BalancedName)> {
        self.names.iter().filter(|(_, name)| {
            let is_plain = name.members.iter().any(|address| self.candidates[address].record.discovery.plain);
            name.is_wanted && !is_plain && self.balancer.destinations.contains_key(&name.address)
        })
    }

    /// Returns whether the names for DNS have changed.
    fn list(&mut self) -> bool {
        let listed = self.in_dns().map(|(_, name)| name.address).collect();
        std::mem::replace(&mut self.listed, listed) != self.listed
    }

    fn zone(&self) -> StableZone {
        let mut zone = StableZone::default();
        for (name, BalancedName { address, app_name, .. }) in self.in_dns() {
            match name {
                StableName::Short { name, project } => {
                    zone.add_short(project.as_ref().map(Name::as_str), name.as_str(), *address)
                }
                StableName::Type { app, process } => {
                    let apps = app_name.iter().map(Name::to_string).chain([app.to_string()]);
                    apps.for_each(|app| zone.add_type(process.as_str(), &app, *address));
                }
            }
        }
        zone
    }
}
