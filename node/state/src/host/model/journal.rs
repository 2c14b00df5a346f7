//! What this host has on disk. Everything else that the agent does follows from the journal and the view. Pure: the store
//! writes the journal.

mod rules;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Deref;
use std::sync::Arc;

use gossip::id::{MemberId, NetworkId};
use gossip::record::{MemberState, NetworkRecord};
use gossip::{MapChange, SharedMap};
use tokio::time::Instant;

use super::{
    Entry, HostItems, Item, ItemId, ItemWrites, OwnMember, OwnMembers, RegionItems, RuntimeEndpoint,
};

/// What this host has on disk. Copies are cheap, and share the parts that have not changed.
#[derive(Debug, Default, Clone)]
pub struct Journal {
    /// This host's members.
    pub members: OwnMembers,
    /// Networks that were created on this host. They exist even without members.
    pub(super) created: SharedMap<NetworkId, NetworkRecord>,
    /// What belongs to the host as a whole.
    pub host: Arc<HostItems>,
    /// Its copy of what belongs to the whole region.
    pub region: Arc<RegionItems>,
}

/// Most readers want the members.
impl Deref for Journal {
    type Target = OwnMembers;

    fn deref(&self) -> &OwnMembers {
        &self.members
    }
}

impl Journal {
    /// Restores the entries and networks of a store. The cool-down of released addresses starts again.
    pub fn restore(
        entries: Vec<Entry>,
        created: BTreeMap<NetworkId, NetworkRecord>,
        cool_down_end: Instant,
    ) -> Journal {
        let mut journal = Journal { created: created.into_iter().collect(), ..Journal::default() };
        for entry in entries {
            journal.members.restore_entry(entry, cool_down_end);
        }
        journal
    }

    /// The host's items, for a change that the journal's copies do not see.
    pub fn host_mut(&mut self) -> &mut HostItems {
        Arc::make_mut(&mut self.host)
    }

    /// The same for the region's items.
    pub fn region_mut(&mut self) -> &mut RegionItems {
        Arc::make_mut(&mut self.region)
    }

    /// The address that this name had last, with the released member if the address is still cooling down.
    pub fn former_address(&self, network: NetworkId, name: &str) -> Option<(Ipv4Addr, Option<MemberId>)> {
        let entries = self.in_network(network).map(|member| &member.entry);
        let named = entries.filter(|e| e.state == MemberState::Released && e.stable_name() == Some(name));
        match named.max_by_key(|e| e.counter) {
            Some(entry) => Some((entry.address, Some(entry.member.clone()))),
            None => Some((self.host.former_addresses.get(network, name)?, None)),
        }
    }

    /// Makes room for the container `name` in `network` by ending one cool-down early: its own, or else the oldest in the
    /// network that has most. Returns false if no released member is torn down.
    pub fn end_one_cool_down(&mut self, network: NetworkId, name: Option<&str>, now: Instant) -> bool {
        let mut counts = BTreeMap::<NetworkId, usize>::new();
        for entry in self.members.torn_down() {
            *counts.entry(entry.network).or_default() += 1;
        }

        let chosen = self.members.torn_down().max_by_key(|entry| {
            let is_own = entry.network == network;
            let returns = is_own && name.is_some() && entry.stable_name() == name;
            (returns, counts[&entry.network], is_own, Reverse(entry.counter))
        });
        let Some(chosen) = chosen else { return false };

        let ended = self.expired(now).chain([chosen]).cloned().collect();
        self.forget(ended);
        true
    }

    /// Removes the members whose cool-down has ended and whose kernel objects are removed.
    pub fn expire(&mut self, now: Instant) {
        self.forget(self.expired(now).cloned().collect());
    }

    fn forget(&mut self, mut released: Vec<Entry>) {
        released.sort_by_key(|entry| entry.counter);
        for entry in &released {
            self.members.remove(&entry.member);
            if let Some(name) = entry.stable_name() {
                self.host_mut().former_addresses.insert(entry.network, name, entry.address);
            }
        }
    }

    /// The networks that this host publishes.
    pub fn networks(&self) -> BTreeSet<NetworkId> {
        self.all().map(|e| e.network).chain(self.created.keys().copied()).collect()
    }

    /// The networks that this host has created or inherited, as last published.
    pub fn created_networks(&self) -> &SharedMap<NetworkId, NetworkRecord> {
        &self.created
    }

    /// Whether a network was created on this host, and not only inherited.
    pub fn has_created(&self, network: NetworkId) -> bool {
        self.created.contains_key(&network) && !self.host.inherited.contains(&network)
    }

    /// This host's record of a network. A released member's copy may be outdated, so it is used only if the network has
    /// no live member here.
    pub fn network_record(&self, network: NetworkId) -> Option<&NetworkRecord> {
        if let Some(record) = self.created.get(&network) {
            return Some(record);
        }

        let any_entry = self.in_network(network).map(|member| &member.entry);
        self.live_in(network).chain(any_entry).next().map(|entry| &entry.claim)
    }

    /// The records of the networks that this host publishes.
    pub fn network_records(&self) -> BTreeMap<NetworkId, NetworkRecord> {
        let networks = self.networks().into_iter();
        networks.filter_map(|network| Some((network, self.network_record(network)?.clone()))).collect()
    }

    /// The networks that were created, inherited, changed or dropped since an older journal, or whose rules differ.
    pub fn networks_changed_since(&self, old: &Journal) -> BTreeSet<NetworkId> {
        let mut changed = BTreeSet::new();
        for MapChange { key, .. } in self.created.changes_since(&old.created) {
            changed.insert(*key);
        }
        changed.extend(self.host.inherited.symmetric_difference(&old.host.inherited));
        changed.extend(self.region.rules.changed_since(&old.region.rules));
        changed
    }

    /// What to write and to remove so that a store with an older journal has this one.
    pub fn writes_since(&self, old: &Journal) -> ItemWrites {
        let mut writes = ItemWrites::new();
        for change in self.members.changes_since(&old.members) {
            let new = change.new.and_then(stored_entry);
            if new != change.old.and_then(stored_entry) {
                let item = new.map(|entry| Item::Member(Box::new(entry.clone())));
                writes.insert(ItemId::Member(change.key.clone()), item);
            }
        }
        for MapChange { key: network, new, .. } in self.created.changes_since(&old.created) {
            writes
                .insert(ItemId::Network(*network), new.map(|record| Item::Network(*network, record.clone())));
        }

        if !Arc::ptr_eq(&self.host, &old.host) {
            writes.extend(writes_between(old.host.items(), self.host.items()));
        }
        if !Arc::ptr_eq(&self.region, &old.region) {
            writes.extend(writes_between(old.region.items(), self.region.items()));
        }
        writes
    }

    /// The same for a store with any items.
    pub fn writes_over(&self, stored: BTreeMap<ItemId, Item>) -> ItemWrites {
        writes_between(stored.into_values(), self.writes_since(&Journal::default()).into_values().flatten())
    }
}

/// An address that a runtime has only reserved is not stored: the runtime requests it again after a restart.
fn stored_entry(member: &OwnMember) -> Option<&Entry> {
    (member.entry.endpoint != Some(RuntimeEndpoint::Reserved)).then_some(&member.entry)
}

fn writes_between(old: impl IntoIterator<Item = Item>, new: impl IntoIterator<Item = Item>) -> ItemWrites {
    let mut old = BTreeMap::from_iter(old.into_iter().map(|item| (item.id(), item)));

    let mut writes = ItemWrites::new();
    for item in new {
        if old.remove(&item.id()).as_ref() != Some(&item) {
            writes.insert(item.id(), Some(item));
        }
    }
    writes.extend(old.into_keys().map(|id| (id, None)));
    writes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::model::{ItemFile, KeptNetworks, RunFlags};
    use crate::host::projection;
    use crate::host::projection::fixtures::{entry, pn};

    #[test]
    fn the_network_record_of_a_live_member_is_published() {
        let mut journal = Journal::default();
        for last in [1, 2] {
            journal.members.insert(entry(last, MemberState::Ready));
        }
        journal.members.release(&entry(1, MemberState::Ready).member, 9, Instant::now());
        journal.members.change(&entry(2, MemberState::Ready).member, |e| e.claim.vni = 43);
        assert_eq!(journal.network_records()[&pn()].vni, 43);
        journal.members.release(&entry(2, MemberState::Ready).member, 10, Instant::now());
        assert!(
            journal.network_records().contains_key(&pn()),
            "a released address is published with its network"
        );
    }

    #[test]
    fn of_two_overlapping_networks_in_a_container_the_older_claim_is_active() {
        let member = |last: u8, cookie: u64, subnet: &str, address: [u8; 4]| {
            let mut entry = entry(last, MemberState::Ready);
            entry.network = format!("pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d{last:02x}").parse().unwrap();
            (entry.netns.cookie, entry.address) = (cookie, address.into());
            entry.claim.subnet = subnet.parse().unwrap();
            entry
        };
        let mut journal = Journal::default();
        let entries = [
            // This member's address is outside its network's current subnet.
            member(1, 1, "10.1.0.0/24", [10, 9, 0, 1]),
            member(2, 1, "10.1.0.0/16", [10, 1, 0, 2]),
            // These two subnets overlap, so the member with the newer claim is shadowed.
            member(3, 1, "10.2.0.0/24", [10, 2, 0, 3]),
            member(4, 1, "10.2.0.0/22", [10, 2, 0, 4]),
            // The same subnets in another container.
            member(5, 2, "10.1.0.0/24", [10, 1, 0, 5]),
        ];
        for entry in &entries {
            journal.members.insert(entry.clone());
            journal.members.mark_durable(&entry.member);
        }
        let active = |journal: &Journal| journal.active().map(|e| e.counter).collect::<Vec<_>>();
        assert_eq!(active(&journal), [2, 3, 5]);
        let pairs = BTreeMap::from(
            [(&entries[0], &entries[1]), (&entries[3], &entries[2])]
                .map(|(a, b)| (a.member.clone(), b.member.clone())),
        );
        assert!(journal.shadowed().eq(&pairs));
        // Removing a shadowed member leaves the routes that the active member needs too.
        let ours = projection::owned_objects(journal.in_kernel());
        let beside = |n: usize| {
            let trace = &ours.networks[&entries[n].network.to_string()][entries[n].member.as_str()];
            let others =
                (0..4).filter(|other| trace.other_prefixes.contains(&entries[*other].claim.subnet.into()));
            others.collect::<Vec<_>>()
        };
        assert_eq!([0, 1, 2, 3].map(beside), [vec![1, 2, 3], vec![2, 3], vec![0, 1], vec![0, 1, 2]]);
        let before = journal.clone();
        journal.members.release(&entries[1].member, 9, Instant::now());
        assert_eq!(active(&journal), [1, 3, 5]);
        let changed = Vec::from_iter(journal.changes_since(&before).map(|change| change.key));
        assert_eq!(
            changed,
            [&entries[0].member, &entries[1].member],
            "the member that it shadowed changes too"
        );
    }

    #[test]
    fn a_full_host_ends_the_cool_downs_of_the_network_that_has_most() {
        let now = Instant::now();
        let quiet = NetworkId::random();
        let mut journal = Journal::default();
        for last in 1..=3 {
            let network = if last == 1 { quiet } else { pn() };
            let entry = Entry { network, container: format!("c{last}"), ..entry(last, MemberState::Ready) };
            journal.members.insert(entry.clone());
            journal.members.release(&entry.member, last.into(), now + std::time::Duration::from_secs(60));
        }
        assert!(!journal.end_one_cool_down(quiet, None, now), "the kernel still has the members");

        for entry in journal.clone().to_tear_down() {
            journal.members.mark_torn_down(&entry.member);
        }
        for (name, left) in [("new", ["c1", "c3"]), ("c1", ["c2", "c3"])] {
            let mut journal = journal.clone();
            assert!(journal.end_one_cool_down(quiet, Some(name), now));
            assert_eq!(Vec::from_iter(journal.all().map(|entry| entry.container.as_str())), left);
        }
    }

    #[test]
    fn a_created_network_exists_without_a_member() {
        let mut journal = Journal::default();
        let claim = entry(1, MemberState::Ready).claim;
        let mut run = RunFlags::default();
        KeptNetworks::new(&mut journal, &mut run).create(pn(), claim.clone());
        assert_eq!(journal.networks_changed_since(&Journal::default()), BTreeSet::from([pn()]));
        assert_eq!(journal.network_records(), BTreeMap::from([(pn(), claim)]));
        let mut kept = KeptNetworks::new(&mut journal, &mut run);
        assert!(kept.remove(pn()) && !kept.remove(pn()));
        assert!(journal.network_records().is_empty() && journal.networks().is_empty());
    }

    #[test]
    fn removed_hosts_are_stored_until_the_last_one_is_dropped() {
        let mut journal = Journal::default();
        journal.host_mut().removed_hosts.insert("dead".into(), 7);
        let item =
            Item::Host(ItemFile::REMOVED_HOSTS, Arc::new(BTreeMap::from([("dead".to_owned(), 7_u64)])));
        let stored = BTreeMap::from([(item.id(), item.clone())]);
        assert_eq!(
            journal.writes_since(&Journal::default()),
            ItemWrites::from([(item.id(), Some(item.clone()))])
        );
        assert_eq!(journal.writes_over(stored.clone()), ItemWrites::new());

        let before = journal.clone();
        journal.host_mut().removed_hosts.remove("dead");
        assert_eq!(journal.writes_since(&before), ItemWrites::from([(item.id(), None)]));
        assert_eq!(journal.writes_over(stored), ItemWrites::from([(item.id(), None)]));
    }
}
