//! This host's own members, and the networks that were created on it. Everything else that the agent does follows from
//! the journal and the view. Pure: the store writes the journal to disk.

mod rules;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::id::{MemberId, NetworkId};
use gossip::record::{
    Discovery, MemberRecord, MemberState, NetworkRecord, PublicKey, REMOVED_NETWORKS_MAX, Record,
};
use netplumb::state::PrivateKey;
use tokio::time::Instant;

use super::{Entry, HostItems, Item, ItemId, RegionItems, Removals, RuntimeEndpoint};

/// This host's members. Each is kept from when it claims an address until that address's cool-down ends.
#[derive(Debug, Default, Clone)]
pub struct Journal {
    /// Shared, because each change copies the journal.
    entries: BTreeMap<MemberId, Arc<Entry>>,
    /// Members that are on disk. Only these are built in the kernel, so that a restarted agent can clean up.
    durable: BTreeSet<MemberId>,
    released: BTreeMap<MemberId, Released>,
    /// Members whose new key is not published yet, with the key that other hosts still use.
    former_keys: BTreeMap<MemberId, PublicKey>,
    /// New members that do not listen yet. This set is not saved to disk.
    silent: BTreeSet<MemberId>,
    /// Networks that were created on this host. They exist even without members.
    created: BTreeMap<NetworkId, NetworkRecord>,
    /// Networks that were removed through this host, the latest first. This list is not saved to disk.
    removed_networks: Vec<NetworkId>,
    /// How often this run of the agent has changed the region's removals.
    removal_changes: u16,
    /// Whether this run of the agent has tried to compare its access list with the region's copy.
    pub has_compared_access: bool,
    /// What the journal holds besides members and networks.
    pub host: HostItems,
    /// Its copy of what belongs to the whole region.
    pub region: RegionItems,
    /// Networks that changed as a whole since [`take_changed`](Self::take_changed).
    changed: BTreeSet<NetworkId>,
    /// The [`place`]s at which an entry changed since then.
    touched: BTreeSet<(NetworkId, Ipv4Addr, u64)>,
}

/// A member's network, address and container.
fn place(entry: &Entry) -> (NetworkId, Ipv4Addr, u64) {
    (entry.network, entry.address, entry.netns.cookie)
}

/// A released member.
#[derive(Debug, Clone, Copy)]
struct Released {
    /// When the cool-down of its address ends.
    until: Instant,
    /// Whether all of its kernel objects are removed.
    torn_down: bool,
}

impl Journal {
    /// Restores the entries and networks of a store. The cool-down of released addresses starts again.
    pub fn restore(
        entries: Vec<Entry>,
        created: BTreeMap<NetworkId, NetworkRecord>,
        cool_down_end: Instant,
    ) -> Journal {
        let changed = created.keys().copied().collect();
        let mut journal = Journal { created, changed, ..Journal::default() };
        for entry in entries {
            journal.restore_entry(entry, cool_down_end);
        }
        journal
    }

    /// Restores an entry that is on disk.
    pub fn restore_entry(&mut self, entry: Entry, cool_down_end: Instant) {
        self.changed.insert(entry.network);
        if entry.state == MemberState::Released {
            let released = Released { until: cool_down_end, torn_down: false };
            self.released.insert(entry.member.clone(), released);
        }
        self.durable.insert(entry.member.clone());
        self.entries.insert(entry.member.clone(), entry.into());
    }

    /// All members, released ones included.
    pub fn all(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().map(Arc::as_ref)
    }

    /// Members that are not released.
    pub fn live(&self) -> impl Iterator<Item = &Entry> {
        self.all().filter(|e| e.state != MemberState::Released)
    }

    /// Live members that are on disk.
    pub fn durable(&self) -> impl Iterator<Item = &Entry> {
        self.live().filter(|e| self.durable.contains(&e.member))
    }

    /// Members that belong in the kernel and in DNS: live, on disk and not shadowed.
    pub fn active(&self) -> impl Iterator<Item = &Entry> {
        let shadowed = self.shadowed();
        self.durable().filter(move |e| !shadowed.contains_key(&e.member))
    }

    /// The shadowed members, each with the member that shadows it. See `shadowed`.
    pub fn shadowed(&self) -> BTreeMap<MemberId, MemberId> {
        shadowed(self.all())
    }

    /// Members that may have objects in the kernel.
    pub fn in_kernel(&self) -> impl Iterator<Item = &Entry> {
        let is_torn_down = |e: &Entry| self.released.get(&e.member).is_some_and(|r| r.torn_down);
        self.all().filter(move |e| self.durable.contains(&e.member) && !is_torn_down(e))
    }

    /// A member by its id.
    pub fn get(&self, member: &MemberId) -> Option<&Entry> {
        self.entries.get(member).map(Arc::as_ref)
    }

    /// A live member by its id, or by its container's name or id.
    pub fn find(&self, network: NetworkId, id: &str) -> Option<&Entry> {
        let is_called =
            |e: &Entry| e.member.as_str() == id || e.container == id || e.container_id() == Some(id);
        self.live().find(|e| e.network == network && is_called(e))
    }

    /// The address that this name had last, with the released member if the address is still cooling down.
    pub fn former_address(&self, network: NetworkId, name: &str) -> Option<(Ipv4Addr, Option<MemberId>)> {
        let released = self.released.keys().filter_map(|member| self.get(member));
        let named = released.filter(|e| e.network == network && e.stable_name() == Some(name));
        match named.max_by_key(|e| e.counter) {
            Some(entry) => Some((entry.address, Some(entry.member.clone()))),
            None => Some((self.host.former_addresses.get(network, name)?, None)),
        }
    }

    /// Whether [`take_changed`](Self::take_changed) would return anything.
    pub fn has_changed(&self) -> bool {
        !(self.changed.is_empty() && self.touched.is_empty())
    }

    /// The addresses whose entries changed since the last call, and None for a whole network. Includes the other members of
    /// the same containers, because a member may shadow them.
    pub fn take_changed(&mut self) -> BTreeSet<(NetworkId, Option<Ipv4Addr>)> {
        let (changed, mut touched) = (std::mem::take(&mut self.changed), std::mem::take(&mut self.touched));
        touched.extend(self.all().filter(|e| changed.contains(&e.network)).map(place));
        let containers: BTreeSet<u64> = touched.iter().map(|(.., cookie)| *cookie).collect();
        touched.extend(self.all().filter(|e| containers.contains(&e.netns.cookie)).map(place));
        let addresses = touched.into_iter().map(|(network, address, _)| (network, Some(address)));
        addresses.chain(changed.into_iter().map(|network| (network, None))).collect()
    }

    /// Adds a member.
    pub fn insert(&mut self, entry: Entry) {
        self.touched.extend(self.get(&entry.member).map(place).into_iter().chain([place(&entry)]));
        self.entries.insert(entry.member.clone(), entry.into());
    }

    /// Changes a live member. Returns None if no live member has this id.
    pub fn change(&mut self, member: &MemberId, change: impl FnOnce(&mut Entry)) -> Option<&Entry> {
        let entry =
            self.entries.get_mut(member).map(Arc::make_mut).filter(|e| e.state != MemberState::Released)?;
        self.touched.insert(place(entry));
        change(entry);
        self.touched.insert(place(entry));
        Some(entry)
    }

    /// Replaces a member's copy of its network's record, also in its cool-down.
    pub fn set_claim(&mut self, member: &MemberId, claim: NetworkRecord) {
        if let Some(entry) = self.entries.get_mut(member).map(Arc::make_mut) {
            entry.claim = claim;
            self.changed.insert(entry.network);
        }
    }

    /// Gives a live member a new key. Its record keeps the former one until [`publish_key`](Self::publish_key).
    pub fn replace_key(&mut self, member: &MemberId, key: PrivateKey, now_ms: u64) {
        let mut former = None;
        self.change(member, |entry| {
            former = Some(entry.public_key);
            entry.public_key = PublicKey(key.public().0);
            (entry.private_key, entry.key_since_ms) = (key, now_ms);
        });
        if let Some(former) = former {
            self.former_keys.entry(member.clone()).or_insert(former);
        }
    }

    /// Publishes a member's new key. Returns the member's entry, or None if there was no key to publish.
    pub fn publish_key(&mut self, member: &MemberId) -> Option<&Entry> {
        self.former_keys.remove(member)?;
        self.change(member, |_| {})
    }

    /// Publishes a member as starting while it is silent.
    pub fn set_silent(&mut self, member: &MemberId, is_silent: bool) {
        if is_silent {
            self.silent.insert(member.clone())
        } else {
            self.silent.remove(member)
        };
        self.change(member, |_| {});
    }

    /// Records that a member is on disk.
    pub fn mark_durable(&mut self, member: &MemberId) {
        self.durable.insert(member.clone());
        self.touched.extend(self.get(member).map(place));
    }

    /// Releases a member. Its address is in cool-down until `until`. The counter orders released addresses by age.
    pub fn release(&mut self, member: &MemberId, counter: u64, until: Instant) {
        let release = |entry: &mut Entry| (entry.state, entry.counter) = (MemberState::Released, counter);
        if self.change(member, release).is_some() {
            self.released.insert(member.clone(), Released { until, torn_down: false });
            self.former_keys.remove(member);
        }
    }

    /// Records that a released member's kernel objects are removed.
    pub fn mark_torn_down(&mut self, member: &MemberId) {
        if let Some(released) = self.released.get_mut(member) {
            released.torn_down = true;
            self.touched.extend(self.get(member).map(place));
        }
    }

    /// Released members that may still have objects in the kernel.
    pub fn to_tear_down(&self) -> Vec<MemberId> {
        self.released.iter().filter(|(_, r)| !r.torn_down).map(|(m, _)| m.clone()).collect()
    }

    /// Whether [`expire`](Self::expire) would remove anything.
    pub fn any_expired(&self, now: Instant) -> bool {
        self.released.values().any(|r| r.torn_down && r.until <= now)
    }

    /// Makes room for the container `name` in `network` by ending one cool-down early: its own, or else the oldest in the
    /// network that has most. Returns false if no released member is torn down.
    pub fn end_one_cool_down(&mut self, network: NetworkId, name: Option<&str>, now: Instant) -> bool {
        let torn_down = self.released.iter().filter(|(_, released)| released.torn_down);
        let cooling = Vec::from_iter(torn_down.filter_map(|(member, _)| self.get(member)));
        let mut counts = BTreeMap::<NetworkId, usize>::new();
        for entry in &cooling {
            *counts.entry(entry.network).or_default() += 1;
        }

        let chosen = cooling.into_iter().max_by_key(|entry| {
            let is_own = entry.network == network;
            let returns = is_own && name.is_some() && entry.stable_name() == name;
            (returns, counts[&entry.network], is_own, Reverse(entry.counter))
        });
        let Some(member) = chosen.map(|entry| entry.member.clone()) else { return false };

        self.released.insert(member, Released { until: now, torn_down: true });
        self.expire(now);
        true
    }

    /// Removes the members whose cool-down has ended and whose kernel objects are removed.
    pub fn expire(&mut self, now: Instant) -> Vec<Entry> {
        let expired = self.released.iter().filter(|(_, r)| r.torn_down && r.until <= now);
        let expired: Vec<MemberId> = expired.map(|(member, _)| member.clone()).collect();
        let remove = |member: &MemberId| {
            self.released.remove(member);
            self.durable.remove(member);
            let entry = Arc::unwrap_or_clone(self.entries.remove(member)?);
            self.touched.insert(place(&entry));
            Some(entry)
        };
        let mut expired: Vec<Entry> = expired.iter().filter_map(remove).collect();
        expired.sort_by_key(|entry| entry.counter);
        for entry in &expired {
            if let Some(name) = entry.stable_name() {
                self.host.former_addresses.insert(entry.network, name, entry.address);
            }
        }
        expired
    }

    /// The networks that this host publishes.
    pub fn networks(&self) -> BTreeSet<NetworkId> {
        self.all().map(|e| e.network).chain(self.created.keys().copied()).collect()
    }

    /// The networks that this host has created or inherited, as last published.
    pub fn created_networks(&self) -> &BTreeMap<NetworkId, NetworkRecord> {
        &self.created
    }

    /// Adds a network that was created on this host, or replaces its record.
    pub fn create_network(&mut self, network: NetworkId, record: NetworkRecord) {
        self.changed.insert(network);
        self.drop_removed_network(network);
        self.created.insert(network, record);
    }

    /// Removes a network that was created on this host. Returns false if it was not created here. The network continues
    /// to exist as long as it has members.
    pub fn remove_network(&mut self, network: NetworkId) -> bool {
        self.drop_removed_network(network);
        self.removed_networks.insert(0, network);
        self.removed_networks.truncate(REMOVED_NETWORKS_MAX);
        self.stop_keeping(network)
    }

    /// Stops keeping a network, without telling the runtimes to remove it. Returns false if it was not kept here.
    pub fn stop_keeping(&mut self, network: NetworkId) -> bool {
        self.changed.insert(network);
        self.host.inherited.remove(&network);
        self.created.remove(&network).is_some()
    }

    /// Stops keeping a network that another host has removed.
    pub fn follow_removal(&mut self, network: NetworkId) {
        if self.has_created(network) {
            self.host.removed_elsewhere.insert(0, network);
            self.host.removed_elsewhere.truncate(super::removals::REMOVALS_MAX);
        }
        self.stop_keeping(network);
    }

    /// Whether a network was created here and removed through another host. True only once for each removal.
    pub fn take_removed_elsewhere(&mut self, network: NetworkId) -> bool {
        self.host.removed_elsewhere.extract_if(.., |removed| *removed == network).count() > 0
    }

    /// Whether a network was created on this host, and not only inherited.
    pub fn has_created(&self, network: NetworkId) -> bool {
        self.created.contains_key(&network) && !self.host.inherited.contains(&network)
    }

    /// The networks most recently removed through this host, limited to the number that fit in the host's record.
    pub fn removed_networks(&self) -> impl Iterator<Item = NetworkId> {
        self.removed_networks
            .iter()
            .copied()
            .take(REMOVED_NETWORKS_MAX.saturating_sub(self.host.removed_hosts.len()))
    }

    /// The region's removals, for a change that other hosts have to fetch.
    pub fn announce_removals(&mut self) -> &mut Removals {
        self.removal_changes = self.removal_changes.checked_add(1).unwrap_or(1);
        &mut self.region.removals
    }

    /// A number that changes with each call of [`announce_removals`](Self::announce_removals); 0 before the first.
    pub fn removal_changes(&self) -> u16 {
        self.removal_changes
    }

    /// Stops publishing that a network was removed.
    pub fn drop_removed_network(&mut self, network: NetworkId) {
        self.removed_networks.retain(|removed| *removed != network);
    }

    /// The records of this host's members.
    pub fn member_records(&self) -> BTreeMap<(NetworkId, MemberId), MemberRecord> {
        let record = |e: &Entry| {
            let mut record = e.record();
            // With both flags, an unhealthy member would count as pending.
            if self.silent.contains(&e.member) && !record.discovery.unhealthy {
                record.discovery = Discovery { starting: true, ..record.discovery }.fit(&e.ports);
            }
            MemberRecord { key: self.former_keys.get(&e.member).copied().unwrap_or(record.key), ..record }
        };
        self.all().map(|e| ((e.network, e.member.clone()), record(e))).collect()
    }

    /// The records of the networks that this host publishes. A released member's copy of the network record may be
    /// outdated, so it is used only if the network has no live member here.
    pub fn network_records(&self) -> BTreeMap<NetworkId, NetworkRecord> {
        let mut networks = BTreeMap::new();
        for entry in self.live().chain(self.all()) {
            networks.entry(entry.network).or_insert_with(|| entry.claim.clone());
        }
        networks.extend(self.created.clone());
        networks
    }

    /// Compares the journal with what is `stored`. Returns the items to write and the items to remove. An address that
    /// a runtime has only reserved is not stored: the runtime requests it again after a restart.
    pub fn diff(&self, stored: &BTreeMap<ItemId, Item>) -> (Vec<Item>, Vec<ItemId>) {
        let is_stored = |entry: &Entry| {
            let stored = stored.get(&ItemId::Member(entry.member.clone()));
            matches!(stored, Some(Item::Member(stored)) if **stored == *entry)
        };
        let members = self.all().filter(|e| e.endpoint != Some(RuntimeEndpoint::Reserved));
        let members = members.filter(|e| !is_stored(e)).map(|e| Item::Member(Box::new(e.clone())));
        let networks = self.created.iter().map(|(network, record)| Item::Network(*network, record.clone()));
        let of_host = [self.host.items(), self.region.items()].concat();
        let host_ids: Vec<ItemId> = of_host.iter().map(Item::id).collect();
        let others = networks.chain(of_host).filter(|item| stored.get(&item.id()) != Some(item));
        let exists = |id: &&ItemId| match id {
            ItemId::Member(member) => self.entries.contains_key(member),
            ItemId::Network(network) => self.created.contains_key(network),
            id => host_ids.contains(id),
        };
        (members.chain(others).collect(), stored.keys().filter(|id| !exists(id)).cloned().collect())
    }

    /// The first records of a new generation: networks before their members.
    pub fn initial_records(&self) -> Vec<Record> {
        let members = self.member_records().into_iter();
        let members = members.map(|((network, member), record)| Record::Member(network, member, record));
        let networks = self.network_records().into_iter();
        networks.map(|(network, record)| Record::Network(network, record)).chain(members).collect()
    }
}

/// The shadowed members, each with the member that shadows it.
///
/// A container cannot use two networks whose subnets overlap. An attach to such a network is refused, but two sides of
/// a partition may have given a network different subnets. The member with the older claim stays active, if its address
/// is in its network's subnet.
pub(crate) fn shadowed<'a>(entries: impl Iterator<Item = &'a Entry>) -> BTreeMap<MemberId, MemberId> {
    let mut live: Vec<&Entry> = entries.filter(|e| e.state != MemberState::Released).collect();
    if live.iter().all(|e| e.network == live[0].network) {
        return BTreeMap::new();
    }
    live.sort_by_key(|e| (e.netns.cookie, !e.claim.subnet.contains(&e.address), e.counter, &e.member));
    let (mut kept, mut shadowed) = (Vec::<&Entry>::new(), BTreeMap::new());
    for entry in live {
        kept.retain(|other| other.netns.cookie == entry.netns.cookie);
        match kept.iter().find(|other| overlap(other, entry)) {
            Some(other) => drop(shadowed.insert(entry.member.clone(), other.member.clone())),
            None => kept.push(entry),
        }
    }
    shadowed
}

/// Whether two members are in different networks with overlapping subnets.
pub(crate) fn overlap(one: &Entry, other: &Entry) -> bool {
    let (a, b) = (one.claim.subnet, other.claim.subnet);
    one.network != other.network && (a.contains(&b) || b.contains(&a))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::model::ItemFile;
    use crate::host::projection;
    use crate::host::projection::fixtures::{entry, pn};

    #[test]
    fn the_network_record_of_a_live_member_is_published() {
        let mut journal = Journal::default();
        for last in [1, 2] {
            journal.insert(entry(last, MemberState::Ready));
        }
        journal.release(&entry(1, MemberState::Ready).member, 9, Instant::now());
        journal.change(&entry(2, MemberState::Ready).member, |e| e.claim.vni = 43);
        assert_eq!(journal.network_records()[&pn()].vni, 43);
        journal.release(&entry(2, MemberState::Ready).member, 10, Instant::now());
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
            journal.insert(entry.clone());
            journal.mark_durable(&entry.member);
        }
        let active = |journal: &Journal| journal.active().map(|e| e.counter).collect::<Vec<_>>();
        assert_eq!(active(&journal), [2, 3, 5]);
        let pairs = BTreeMap::from(
            [(&entries[0], &entries[1]), (&entries[3], &entries[2])]
                .map(|(a, b)| (a.member.clone(), b.member.clone())),
        );
        assert_eq!(journal.shadowed(), pairs);
        // Removing a shadowed member leaves the routes that the active member needs too.
        let ours = projection::owned_objects(journal.in_kernel());
        let beside = |n: usize| {
            let trace = &ours.networks[&entries[n].network.to_string()][entries[n].member.as_str()];
            let others =
                (0..4).filter(|other| trace.other_prefixes.contains(&entries[*other].claim.subnet.into()));
            others.collect::<Vec<_>>()
        };
        assert_eq!([0, 1, 2, 3].map(beside), [vec![1, 2, 3], vec![2, 3], vec![0, 1], vec![0, 1, 2]]);
        journal.take_changed();
        journal.release(&entries[1].member, 9, Instant::now());
        assert_eq!(active(&journal), [1, 3, 5]);
        let beside: BTreeSet<_> = entries[..4].iter().map(|e| (e.network, Some(e.address))).collect();
        assert_eq!(journal.take_changed(), beside, "the container's other networks change too");
    }

    #[test]
    fn a_full_host_ends_the_cool_downs_of_the_network_that_has_most() {
        let now = Instant::now();
        let quiet = NetworkId::random();
        let mut journal = Journal::default();
        for last in 1..=3 {
            let network = if last == 1 { quiet } else { pn() };
            let entry = Entry { network, container: format!("c{last}"), ..entry(last, MemberState::Ready) };
            journal.insert(entry.clone());
            journal.release(&entry.member, last.into(), now + std::time::Duration::from_secs(60));
        }
        assert!(!journal.end_one_cool_down(quiet, None, now), "the kernel still has the members");

        for member in journal.to_tear_down() {
            journal.mark_torn_down(&member);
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
        journal.create_network(pn(), claim.clone());
        assert_eq!(journal.take_changed(), BTreeSet::from([(pn(), None)]));
        assert_eq!(journal.network_records(), BTreeMap::from([(pn(), claim)]));
        assert!(journal.remove_network(pn()) && !journal.remove_network(pn()));
        assert!(journal.network_records().is_empty() && journal.networks().is_empty());
    }

    #[test]
    fn removed_hosts_are_stored_until_the_last_one_is_dropped() {
        let mut journal = Journal::default();
        journal.host.removed_hosts.insert("dead".into(), 7);
        let (changed, removed) = journal.diff(&BTreeMap::new());
        let item =
            Item::Host(ItemFile::REMOVED_HOSTS, Arc::new(BTreeMap::from([("dead".to_owned(), 7_u64)])));
        assert_eq!((changed, removed), (vec![item.clone()], vec![]));
        let stored = BTreeMap::from([(item.id(), item)]);
        assert_eq!(journal.diff(&stored), (vec![], vec![]));
        journal.host.removed_hosts.remove("dead");
        assert_eq!(journal.diff(&stored), (vec![], vec![ItemId::Host(ItemFile::REMOVED_HOSTS)]));
    }
}
