//! This host's members. Pure.

use std::collections::BTreeSet;

use gossip::id::{MemberId, NetworkId};
use gossip::record::{Discovery, MemberRecord, MemberState, NetworkRecord, PublicKey};
use gossip::{MapChange, SharedMap};
use imbl::OrdSet;
use netplumb::state::PrivateKey;
use tokio::time::Instant;

use super::Entry;
use super::shadowing::shadowed;

/// This host's members. Each is kept from when it claims an address until that address's cool-down ends.
///
/// Copies are cheap. A reader keeps one, and follows the [changes since](Self::changes_since) it.
#[derive(Debug, Default, Clone)]
pub struct OwnMembers {
    members: SharedMap<MemberId, OwnMember>,
    by_network: OrdSet<(NetworkId, MemberId)>,
    /// By the cookie of the container's namespace.
    by_container: OrdSet<(u64, MemberId)>,
}

/// A member's entry, with what only this run of the agent knows about it.
#[derive(Debug, Clone, PartialEq)]
pub struct OwnMember {
    /// What is stored.
    pub entry: Entry,
    /// Whether the entry is on disk. Only then is the member built in the kernel, so that a restarted agent can clean up.
    is_durable: bool,
    /// When the cool-down of its address ends. None until it is released.
    cool_down_end: Option<Instant>,
    /// Whether it is released, and all of its kernel objects are removed.
    is_torn_down: bool,
    /// The key that other hosts still use, while its new key is not published.
    former_key: Option<PublicKey>,
    /// Whether it is new and does not listen yet.
    is_silent: bool,
    /// The member of its container that keeps it out of the kernel and of DNS.
    shadowed_by: Option<MemberId>,
}

impl OwnMember {
    fn new(entry: Entry) -> OwnMember {
        OwnMember {
            entry,
            is_durable: false,
            cool_down_end: None,
            is_torn_down: false,
            former_key: None,
            is_silent: false,
            shadowed_by: None,
        }
    }

    /// Whether it is not released.
    pub fn is_live(&self) -> bool {
        self.entry.state != MemberState::Released
    }

    /// Whether it belongs in the kernel and in DNS: it is live, on disk and not shadowed.
    pub fn is_active(&self) -> bool {
        self.is_live() && self.is_durable && self.shadowed_by.is_none()
    }

    /// Whether it may have objects in the kernel.
    pub fn is_in_kernel(&self) -> bool {
        self.is_durable && !self.is_torn_down
    }

    /// The record that this host publishes.
    pub fn record(&self) -> MemberRecord {
        let mut record = self.entry.record();
        // With both flags, an unhealthy member would count as pending.
        if self.is_silent && !record.discovery.unhealthy {
            record.discovery = Discovery { starting: true, ..record.discovery }.fit(&self.entry.ports);
        }
        MemberRecord { key: self.former_key.unwrap_or(record.key), ..record }
    }

    fn has_expired(&self, now: Instant) -> bool {
        self.is_torn_down && self.cool_down_end.is_some_and(|end| end <= now)
    }
}

impl OwnMembers {
    /// The members that differ from those of an older copy.
    pub fn changes_since<'m>(
        &'m self,
        old: &'m OwnMembers,
    ) -> impl Iterator<Item = MapChange<'m, MemberId, OwnMember>> {
        self.members.changes_since(&old.members)
    }

    /// A member by its id.
    pub fn get(&self, member: &MemberId) -> Option<&Entry> {
        self.members.get(member).map(|member| &member.entry)
    }

    /// A live member by its id, or by its container's name or id.
    pub fn find(&self, network: NetworkId, id: &str) -> Option<&Entry> {
        self.live_in(network)
            .find(|e| e.member.as_str() == id || e.container == id || e.container_id() == Some(id))
    }

    /// All members, released ones included.
    pub fn all(&self) -> impl Iterator<Item = &Entry> {
        self.entries_that(|_| true)
    }

    /// Members that are not released.
    pub fn live(&self) -> impl Iterator<Item = &Entry> {
        self.entries_that(OwnMember::is_live)
    }

    /// Live members that are on disk.
    pub fn durable(&self) -> impl Iterator<Item = &Entry> {
        self.entries_that(|member| member.is_live() && member.is_durable)
    }

    /// Members that belong in the kernel and in DNS.
    pub fn active(&self) -> impl Iterator<Item = &Entry> {
        self.entries_that(OwnMember::is_active)
    }

    /// Members that may have objects in the kernel.
    pub fn in_kernel(&self) -> impl Iterator<Item = &Entry> {
        self.entries_that(OwnMember::is_in_kernel)
    }

    /// Released members that may still have objects in the kernel.
    pub fn to_tear_down(&self) -> impl Iterator<Item = &Entry> {
        self.entries_that(|member| !member.is_live() && !member.is_torn_down)
    }

    /// Released members whose kernel objects are removed.
    pub(super) fn torn_down(&self) -> impl Iterator<Item = &Entry> {
        self.entries_that(|member| member.is_torn_down)
    }

    /// Those of them whose cool-down has ended.
    pub fn expired(&self, now: Instant) -> impl Iterator<Item = &Entry> {
        self.entries_that(move |member| member.has_expired(now))
    }

    fn entries_that(&self, condition: impl Fn(&OwnMember) -> bool) -> impl Iterator<Item = &Entry> {
        self.members.values().filter(move |member| condition(member)).map(|member| &member.entry)
    }

    /// The shadowed members, each with the member that shadows it.
    pub fn shadowed(&self) -> impl Iterator<Item = (&MemberId, &MemberId)> {
        self.members.iter().filter_map(|(id, member)| Some((id, member.shadowed_by.as_ref()?)))
    }

    /// The members in a network, released ones included.
    pub fn in_network(&self, network: NetworkId) -> impl Iterator<Item = &OwnMember> {
        let from_first = self.by_network.range((network, MemberId::lower_bound())..);
        from_first.take_while(move |(of, _)| *of == network).map(|(_, member)| &self.members[member])
    }

    /// Those of them that are not released.
    pub fn live_in(&self, network: NetworkId) -> impl Iterator<Item = &Entry> {
        self.in_network(network).filter(|member| member.is_live()).map(|member| &member.entry)
    }

    /// The members in the namespace with this cookie, released ones included.
    pub fn in_container(&self, cookie: u64) -> impl Iterator<Item = &OwnMember> {
        let from_first = self.by_container.range((cookie, MemberId::lower_bound())..);
        from_first.take_while(move |(of, _)| *of == cookie).map(|(_, member)| &self.members[member])
    }

    /// Adds a member.
    pub fn insert(&mut self, entry: Entry) {
        self.put(OwnMember::new(entry));
    }

    /// Restores an entry that is on disk. If it is released, its cool-down starts again.
    pub fn restore_entry(&mut self, entry: Entry, cool_down_end: Instant) {
        let cool_down_end = (entry.state == MemberState::Released).then_some(cool_down_end);
        self.put(OwnMember { is_durable: true, cool_down_end, ..OwnMember::new(entry) });
    }

    /// Changes a live member. Returns None if no live member has this id.
    pub fn change(&mut self, member: &MemberId, change: impl FnOnce(&mut Entry)) -> Option<&Entry> {
        self.change_live(member, |member| change(&mut member.entry))
    }

    /// Replaces a member's copy of its network's record, also in its cool-down.
    pub(crate) fn set_claim(&mut self, member: &MemberId, claim: NetworkRecord) {
        self.change_any(member, |member| member.entry.claim = claim);
    }

    /// Gives a live member a new key. Its record keeps the former one until [`publish_key`](Self::publish_key).
    pub fn replace_key(&mut self, member: &MemberId, key: PrivateKey, now_ms: u64) {
        self.change_live(member, |member| {
            member.former_key.get_or_insert(member.entry.public_key);
            member.entry.public_key = PublicKey(key.public().0);
            member.entry.private_key = key;
            member.entry.key_since_ms = now_ms;
        });
    }

    /// Publishes a member's new key. Returns the member's entry, or None if there was no key to publish.
    pub fn publish_key(&mut self, member: &MemberId) -> Option<&Entry> {
        self.members.get(member)?.former_key?;
        self.change_live(member, |member| member.former_key = None)
    }

    /// Publishes a member as starting while it is silent.
    pub fn set_silent(&mut self, member: &MemberId, is_silent: bool) {
        self.change_any(member, |member| member.is_silent = is_silent);
    }

    /// Records that a member is on disk.
    pub fn mark_durable(&mut self, member: &MemberId) {
        self.change_any(member, |member| member.is_durable = true);
    }

    /// Releases a member. Its address is in cool-down until `until`. The counter orders released addresses by age.
    pub fn release(&mut self, member: &MemberId, counter: u64, until: Instant) {
        self.change_live(member, |member| {
            member.entry.state = MemberState::Released;
            member.entry.counter = counter;
            member.cool_down_end = Some(until);
            member.former_key = None;
        });
    }

    /// Records that a released member's kernel objects are removed.
    pub fn mark_torn_down(&mut self, member: &MemberId) {
        self.change_any(member, |member| member.is_torn_down = !member.is_live());
    }

    /// Forgets a released member. It shadows no other.
    pub(super) fn remove(&mut self, member: &MemberId) {
        if let Some(OwnMember { entry, .. }) = self.members.get(member) {
            self.by_network.remove(&(entry.network, member.clone()));
            self.by_container.remove(&(entry.netns.cookie, member.clone()));
            self.members.remove(member);
        }
    }

    fn change_live(&mut self, member: &MemberId, change: impl FnOnce(&mut OwnMember)) -> Option<&Entry> {
        self.members.get(member).filter(|member| member.is_live())?;
        self.change_any(member, change);
        self.get(member)
    }

    fn change_any(&mut self, member: &MemberId, change: impl FnOnce(&mut OwnMember)) {
        if let Some(mut changed) = self.members.get(member).cloned() {
            change(&mut changed);
            self.put(changed);
        }
    }

    fn put(&mut self, member: OwnMember) {
        let id = member.entry.member.clone();
        let mut containers = BTreeSet::from([member.entry.netns.cookie]);
        if let Some(OwnMember { entry: old, .. }) = self.members.get(&id) {
            self.by_network.remove(&(old.network, id.clone()));
            self.by_container.remove(&(old.netns.cookie, id.clone()));
            containers.insert(old.netns.cookie);
        }

        self.by_network.insert((member.entry.network, id.clone()));
        self.by_container.insert((member.entry.netns.cookie, id.clone()));
        self.members.set(id, Some(member));

        for cookie in containers {
            self.update_shadows(cookie);
        }
    }

    /// Notes it in the members themselves, so that readers find it among the changes.
    fn update_shadows(&mut self, cookie: u64) {
        let shadowed = shadowed(self.in_container(cookie).map(|member| &member.entry));

        let mut changed = Vec::new();
        for member in self.in_container(cookie) {
            let shadowed_by = shadowed.get(&member.entry.member);
            if member.shadowed_by.as_ref() != shadowed_by {
                changed.push(OwnMember { shadowed_by: shadowed_by.cloned(), ..member.clone() });
            }
        }
        for member in changed {
            self.members.insert(member.entry.member.clone(), member);
        }
    }
}
