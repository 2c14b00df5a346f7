//! The VNI and the subnet of every network, as all hosts should publish them. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::id::{DomainName, HostId, IdOrName, Name, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::{COUNTER_LAST, COUNTER_MAX, NetworkRecord, NetworkSettings};
use gossip::view::{Host, HostChange};
use gossip::{MapChange, View};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ipnet::Ipv4Net;

use super::resource::vni_candidate;
use super::view_changes::each_change;

/// The networks of the region. Copies are cheap.
///
/// Several hosts publish a record of the same network. The record with the lowest (counter, host) wins. It is merged
/// with the latest settings from all hosts, and gets a name and IPv6 if any host's record has them. If two networks
/// have the same VNI, the one with the lower (counter, network) keeps it, and the other takes its next VNI candidate.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Networks {
    /// The winning record of each network.
    winners: OrdMap<NetworkId, Arc<Winner>>,
    /// For each VNI, the networks whose winning record claims it. The first network in the set keeps the VNI.
    vnis: OrdMap<u32, BTreeSet<(u64, NetworkId)>>,
    /// The networks that lost their VNI, with the VNI that they take instead.
    replaced_vnis: BTreeMap<NetworkId, u32>,
    /// New winners that [`settle`](Self::settle) applies. None means that the winner must be recomputed from the
    /// records of all hosts.
    unsettled: BTreeMap<NetworkId, Option<Winner>>,
}

/// The winning record of a network. An expired host's record may be outdated, so it wins only if no unexpired host
/// publishes the network.
#[derive(Debug, Clone, PartialEq)]
struct Winner {
    expired: bool,
    host: HostId,
    /// The record, with the settings of all hosts.
    record: NetworkRecord,
}

/// Settings that apply to a network as soon as any of its hosts publishes them.
#[derive(Debug, Clone, PartialEq)]
struct SharedSettings {
    settings: NetworkSettings,
    name: Option<Name>,
    ipv6: bool,
    created: Option<bool>,
}

impl SharedSettings {
    fn of(record: &NetworkRecord) -> SharedSettings {
        let record = record.clone();
        SharedSettings {
            settings: record.settings,
            name: record.name,
            ipv6: record.ipv6,
            created: record.created,
        }
    }

    /// Merges two sets of settings, keeping the latest value of each. Names cannot conflict, because a network's id is
    /// derived from its name.
    fn merge(self, other: SharedSettings) -> SharedSettings {
        SharedSettings {
            settings: self.settings.merge(other.settings),
            name: self.name.or(other.name),
            ipv6: self.ipv6 || other.ipv6,
            created: self.created.max(other.created),
        }
    }

    fn apply(self, record: NetworkRecord) -> NetworkRecord {
        NetworkRecord {
            settings: self.settings,
            name: self.name,
            ipv6: self.ipv6,
            created: self.created,
            ..record
        }
    }
}

/// A record with the latest of its own settings and those of another.
pub fn with_settings_of(record: NetworkRecord, other: &NetworkRecord) -> NetworkRecord {
    SharedSettings::of(&record).merge(SharedSettings::of(other)).apply(record)
}

/// A change to one host's record of a network.
struct RecordChange<'a> {
    host: &'a HostId,
    expired: bool,
    old: Option<&'a NetworkRecord>,
    new: Option<&'a NetworkRecord>,
}

impl Winner {
    fn order(&self) -> impl Ord {
        order(self.expired, &self.host, &self.record)
    }

    /// The winner after a change. None if the records of all hosts must be compared.
    fn after(current: Option<&Winner>, change: RecordChange<'_>) -> Option<Winner> {
        let RecordChange { host, expired, old, new } = change;
        let settings = |record: &NetworkRecord| SharedSettings::of(record);
        let (before, after) = (old.map(settings), new.map(settings));
        let all = current.map(|current| SharedSettings::of(&current.record));
        if is_lost(all.as_ref(), before.as_ref(), after.as_ref()) {
            return None;
        }
        let changed = new.map(|record| Winner { expired, host: host.clone(), record: record.clone() });
        let winner = match (current, changed) {
            (None, changed) => changed?,
            (Some(current), Some(changed)) if changed.order() <= current.order() => changed,
            (Some(current), _) if current.host == *host => return None,
            (Some(current), _) => current.clone(),
        };
        let merged = all.into_iter().chain(after).reduce(SharedSettings::merge)?;
        Some(Winner { record: merged.apply(winner.record), ..winner })
    }

    /// Finds the winner by comparing the records of all hosts.
    fn of(view: &View, network: NetworkId) -> Option<Winner> {
        let records = view.hosts.iter().filter_map(|(id, host)| {
            Some((
                host.liveness == Liveness::Expired,
                id,
                as_counted(host, host.records.networks.get(&network)?),
            ))
        });
        let settings = records
            .clone()
            .map(|(_, _, record)| SharedSettings::of(&record))
            .reduce(SharedSettings::merge)?;
        let (expired, host, record) = records.min_by_key(|(expired, host, r)| order(*expired, host, r))?;
        Some(Winner { expired, host: host.clone(), record: settings.apply(record) })
    }
}

fn is_expired(host: &Host) -> bool {
    host.liveness == Liveness::Expired
}

/// The counter from which a host's settings lose to all others. With the highest counter, a host could fix a setting for
/// good. The bound of a limited host leaves the other hosts room to overrule it.
pub fn setting_counter_bound(is_limited: bool) -> u64 {
    if is_limited { COUNTER_MAX / 2 } else { COUNTER_MAX / 4 * 3 }
}

/// A host's record as it takes part in the merge.
fn as_counted(host: &Host, record: &NetworkRecord) -> NetworkRecord {
    // A limited host must not open the containers of other hosts to the outside.
    let internal = record.settings.internal.filter(|setting| !(setting.disabled && host.is_limited()));
    let settings = NetworkSettings { internal, ..record.settings.clone() };
    let created = record.created.filter(|_| !host.is_limited());
    NetworkRecord { keeper: None, settings, created, ..record.clone() }
        .with_settings_below(setting_counter_bound(host.is_limited()))
}

/// The lowest record wins. That of a limited host comes even after those of expired hosts.
fn order<'h>(expired: bool, host: &'h HostId, record: &NetworkRecord) -> (bool, bool, u64, &'h HostId) {
    (record.counter == COUNTER_LAST, expired, record.counter, host)
}

/// The lowest claim keeps a VNI. Among networks that only limited hosts publish, that is the one which the VNI derives from.
fn vni_claim(network: NetworkId, record: &NetworkRecord) -> (u64, NetworkId) {
    const CANDIDATES: u32 = 64;
    let is_foreign =
        record.counter == COUNTER_LAST && (0..CANDIDATES).all(|i| vni_candidate(network, i) != record.vni);
    (record.counter + u64::from(is_foreign), network)
}

/// Whether a change to one host's record may withdraw a setting that the host contributed to the merged settings.
fn is_lost(
    all: Option<&SharedSettings>,
    before: Option<&SharedSettings>,
    after: Option<&SharedSettings>,
) -> bool {
    let (Some(all), Some(before)) = (all, before) else { return false };
    let has_settings = match after {
        Some(after) => after.settings.includes(&before.settings),
        None => before.settings == NetworkSettings::default(),
    };
    let has_name = after.is_some_and(|after| after.name.is_some());
    let has_ipv6 = after.is_some_and(|after| after.ipv6);
    !has_settings
        || (before.name.is_some() && !has_name)
        || (before.ipv6 && !has_ipv6)
        || (before.created == all.created && after.and_then(|after| after.created) < all.created)
}

impl Networks {
    /// The record that all hosts of a network should publish. None if no host publishes the network.
    pub fn get(&self, network: NetworkId) -> Option<NetworkRecord> {
        let record = &self.winners.get(&network)?.record;
        let vni = self.replaced_vnis.get(&network).copied().unwrap_or(record.vni);
        Some(NetworkRecord { vni, ..record.clone() })
    }

    /// A network's record, merged with the settings of all hosts. Cheaper than building a ledger, but does not resolve
    /// VNI conflicts.
    pub fn settings(view: &View, network: NetworkId) -> Option<NetworkRecord> {
        Winner::of(view, network).map(|winner| winner.record)
    }

    /// Whether an address is in a network's subnet.
    pub fn contains(&self, network: NetworkId, address: Ipv4Addr) -> bool {
        self.winners.get(&network).is_some_and(|winner| winner.record.subnet.contains(&address))
    }

    /// Whether a network's DNS names have AAAA records.
    pub fn publishes_ipv6(&self, network: NetworkId) -> bool {
        self.winners.get(&network).is_some_and(|winner| winner.record.ipv6)
    }

    /// Whether a network's apps have stable addresses.
    pub fn balances(&self, network: NetworkId) -> bool {
        self.winners.get(&network).is_some_and(|winner| winner.record.balances())
    }

    /// Whether a member's name with dots resolves on every host.
    pub fn publishes_name(&self, network: NetworkId, name: &DomainName) -> bool {
        self.winners.get(&network).is_some_and(|winner| winner.record.publishes(name))
    }

    /// The network's name if it is known, or else its id.
    pub fn written(&self, network: NetworkId) -> IdOrName<NetworkId> {
        let name = self.winners.get(&network).and_then(|winner| winner.record.name.clone());
        IdOrName::new(network, name)
    }

    /// Every network with the record that all its hosts should publish.
    pub fn iter(&self) -> impl Iterator<Item = (NetworkId, NetworkRecord)> + '_ {
        self.winners.keys().filter_map(|network| Some((*network, self.get(*network)?)))
    }

    /// The networks that have a name.
    pub fn names(&self) -> impl Iterator<Item = (NetworkId, &Name)> {
        self.winners.iter().filter_map(|(network, winner)| Some((*network, winner.record.name.as_ref()?)))
    }

    /// Every network with its subnet.
    pub fn subnets(&self) -> impl Iterator<Item = (NetworkId, Ipv4Net)> {
        self.winners.iter().map(|(network, winner)| (*network, winner.record.subnet))
    }

    /// The networks that were added or removed since an earlier copy, or whose winning record has changed.
    pub fn changed_since(&self, earlier: &Networks) -> impl Iterator<Item = NetworkId> {
        earlier.winners.diff(&self.winners).map(|change| match change {
            DiffItem::Add(network, _) | DiffItem::Remove(network, _) => *network,
            DiffItem::Update { new: (network, _), .. } => *network,
        })
    }

    /// The number of networks.
    pub fn len(&self) -> usize {
        self.winners.len()
    }

    /// Whether the region has no network.
    pub fn is_empty(&self) -> bool {
        self.winners.is_empty()
    }

    /// The networks that lost their VNI to an older network, with the VNI that they take instead.
    pub fn replaced_vnis(&self) -> &BTreeMap<NetworkId, u32> {
        &self.replaced_vnis
    }

    /// The network that holds a VNI.
    pub fn vni_holder(&self, vni: u32) -> Option<NetworkId> {
        let first = self.vnis.get(&vni).and_then(|networks| networks.first()).map(|(_, network)| *network);
        let replaced =
            || self.replaced_vnis.iter().find(|(_, new)| **new == vni).map(|(network, _)| *network);
        first.or_else(replaced)
    }

    /// Queues the changes to one host's network records. [`settle`](Self::settle) applies all queued changes.
    pub(super) fn apply(&mut self, change: &HostChange<'_>) {
        for record in change.networks() {
            self.queue(change, &record);
        }

        let (Some(old), Some(new)) = (change.old, change.new) else { return };
        if is_expired(old) != is_expired(new) || old.is_limited() != new.is_limited() {
            for (key, record) in &new.records.networks {
                if old.records.networks.get(key) == Some(record) {
                    self.queue(change, &MapChange { key, old: Some(record), new: Some(record) });
                }
            }
        }
    }

    fn queue(&mut self, host: &HostChange<'_>, record: &MapChange<'_, NetworkId, NetworkRecord>) {
        let current = match self.unsettled.get(record.key) {
            Some(None) => return,
            Some(winner) => winner.as_ref(),
            None => self.winners.get(record.key).map(Arc::as_ref),
        };

        let old = host.old.zip(record.old).map(|(host, record)| as_counted(host, record));
        let new = host.new.zip(record.new).map(|(host, record)| as_counted(host, record));
        let expired = host.new.is_none_or(is_expired);
        let change = RecordChange { host: host.host, expired, old: old.as_ref(), new: new.as_ref() };
        let winner = Winner::after(current, change);
        if winner.is_none() || winner.as_ref() != current {
            self.unsettled.insert(*record.key, winner);
        }
    }

    /// Applies the queued changes. Returns the networks whose record changed.
    pub(super) fn settle(&mut self, view: &View) -> BTreeSet<NetworkId> {
        let mut changed = BTreeSet::new();
        for (network, winner) in std::mem::take(&mut self.unsettled) {
            let winner = winner.or_else(|| Winner::of(view, network));
            if self.winners.get(&network).map(Arc::as_ref) != winner.as_ref() {
                self.replace(network, winner);
                changed.insert(network);
            }
        }
        if !changed.is_empty() {
            let replaced_vnis = self.resolve_vni_conflicts();
            each_change(&self.replaced_vnis, &replaced_vnis, |network, old, new| {
                if old != new {
                    changed.insert(*network);
                }
            });
            self.replaced_vnis = replaced_vnis;
        }
        changed
    }

    fn replace(&mut self, network: NetworkId, winner: Option<Winner>) {
        if let Some(Winner { record, .. }) = self.winners.remove(&network).as_deref()
            && let Some(networks) = self.vnis.get_mut(&record.vni)
        {
            networks.remove(&vni_claim(network, record));
            if networks.is_empty() {
                self.vnis.remove(&record.vni);
            }
        }
        if let Some(winner) = winner {
            self.vnis.entry(winner.record.vni).or_default().insert(vni_claim(network, &winner.record));
            self.winners.insert(network, Arc::new(winner));
        }
    }

    fn resolve_vni_conflicts(&self) -> BTreeMap<NetworkId, u32> {
        let shared = self.vnis.values().filter(|networks| networks.len() > 1);
        let losers: BTreeSet<&(u64, NetworkId)> =
            shared.flat_map(|networks| networks.iter().skip(1)).collect();
        let mut taken = BTreeSet::new();
        let mut replaced = BTreeMap::new();
        for (_, network) in losers {
            let is_free = |vni: &u32| !self.vnis.contains_key(vni) && !taken.contains(vni);
            // Try as many candidates as there are VNIs.
            let Some(vni) = (0..1 << 24).map(|i| vni_candidate(*network, i)).find(is_free) else { continue };
            taken.insert(vni);
            replaced.insert(*network, vni);
        }
        replaced
    }
}

#[test]
fn a_limited_host_cannot_take_the_vni_of_a_network_that_only_limited_hosts_publish() {
    let [one, other] = [1, 2].map(|byte| NetworkId::from_bytes([byte; _]));
    for (owner, thief) in [(one, other), (other, one)] {
        let record =
            NetworkRecord::new(COUNTER_LAST, vni_candidate(owner, 1), "10.240.0.0/22".parse().unwrap());
        assert!(vni_claim(owner, &record) < vni_claim(thief, &record));
    }
}
