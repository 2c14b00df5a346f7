//! The access that each host has given: its guests, stored forwards and invitations. Every host stores all lists, so one that
//! returns with an old disk learns what it has withdrawn or added since. The lists hold no secrets, and grant nothing. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use gossip::id::{HostId, NetworkId};
use serde::{Deserialize, Serialize};

/// How many open entries, and how many ended ones, a list has of each kind.
const KIND_ENTRIES_MAX: usize = 512;
const TEXT_BYTES_MAX: usize = 200;
const NETWORKS_MAX: usize = 8;

/// The lists of all hosts that have ever given access.
pub type AccessLists = BTreeMap<HostId, AccessList>;

/// What one host has given access to, now or earlier. Copies are cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessList(Arc<BTreeMap<AccessKey, AccessEntry>>);

/// `kind/name/tag`. The tag tells a guest or a forward from others that have had its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccessKey(String);

/// What gives access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessKind {
    /// A guest's file.
    Guest,
    /// `warren forward -d` or `warren expose -d`.
    Forward,
    /// A token.
    Invitation,
}

/// The last word on one guest, forward or invitation.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessEntry {
    /// Rises each time that the same forward is stored again. A guest's file and a token never return.
    pub incarnation: u64,
    /// How many more hosts an invitation admits, and 1 for the other kinds. 0 once it has ended.
    pub uses_left: usize,
    /// When it expires or has ended, in seconds since 1970. A full list drops the earliest.
    pub end_s: Option<u64>,
    /// A guest's networks.
    pub networks: Vec<NetworkId>,
    /// What it is, for people.
    pub what: String,
}

impl AccessKind {
    const ALL: [AccessKind; 3] = [AccessKind::Guest, AccessKind::Forward, AccessKind::Invitation];

    fn prefix(self) -> &'static str {
        match self {
            AccessKind::Guest => "guest/",
            AccessKind::Forward => "forward/",
            AccessKind::Invitation => "invitation/",
        }
    }
}

impl AccessKey {
    /// All releases must derive the tag from the same `identity`.
    pub fn new(kind: AccessKind, name: &str, identity: &[u8]) -> AccessKey {
        AccessKey(format!("{}{name}/{}", kind.prefix(), hex::encode(Blake2b::<U8>::digest(identity))))
    }

    /// None for a kind of a later release.
    pub fn kind(&self) -> Option<AccessKind> {
        AccessKind::ALL.into_iter().find(|kind| self.0.starts_with(kind.prefix()))
    }

    /// The name of the guest, or the id of the forward or the invitation.
    pub fn name(&self) -> &str {
        self.0.split('/').nth(1).unwrap_or_default()
    }

    /// Whether the keys differ at most in their tags.
    pub fn has_name_of(&self, other: &AccessKey) -> bool {
        self.kind() == other.kind() && self.name() == other.name()
    }
}

impl AccessEntry {
    /// Whether nobody has ended it. It may have expired.
    pub fn is_open(&self) -> bool {
        self.uses_left > 0
    }

    /// The higher entry wins a merge. No clock can put an entry above its own withdrawal.
    fn rank(&self) -> impl Ord {
        (self.incarnation, Reverse(self.uses_left), self)
    }
}

impl AccessList {
    /// One entry.
    pub fn get(&self, key: &AccessKey) -> Option<&AccessEntry> {
        self.0.get(key)
    }

    /// All entries.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&AccessKey, &AccessEntry)> {
        self.0.iter()
    }

    /// The same on hosts with the same list. It leaves out the texts, which a later release may word differently.
    pub fn digest(&self) -> u64 {
        let mut hash = Blake2b::<U8>::new();
        for (key, entry) in self.iter() {
            hash.update(format!("{} {} {} {:?} ", key.0, entry.incarnation, entry.uses_left, entry.end_s));
        }
        u64::from_be_bytes(hash.finalize().into())
    }

    /// Takes over the entries that are new, or that outrank the known ones.
    pub fn merge<'a>(&mut self, entries: impl IntoIterator<Item = (&'a AccessKey, &'a AccessEntry)>) {
        for (key, entry) in entries {
            let mut entry = entry.clone();
            entry.what.truncate(entry.what.floor_char_boundary(TEXT_BYTES_MAX));
            entry.networks.truncate(NETWORKS_MAX);

            let is_valid = key.kind().is_some() && key.0.len() <= TEXT_BYTES_MAX;
            if is_valid && self.get(key).is_none_or(|known| known.rank() < entry.rank()) {
                Arc::make_mut(&mut self.0).insert(key.clone(), entry);
            }
        }

        for kind in AccessKind::ALL {
            self.trim(kind, true);
            self.trim(kind, false);
        }
    }

    /// Notes a withdrawal.
    pub fn end(&mut self, key: &AccessKey, now_s: u64) {
        let known = self.get(key).cloned().unwrap_or_default();
        // A token matters until it would have expired.
        let end_s = if key.kind() == Some(AccessKind::Invitation) { known.end_s } else { Some(now_s) };
        let ended = AccessEntry { uses_left: 0, end_s, what: String::new(), ..known };
        self.merge([(key, &ended)]);
    }

    fn trim(&mut self, kind: AccessKind, is_open: bool) {
        if self.0.len() <= KIND_ENTRIES_MAX {
            return;
        }

        let group = self.iter().filter(|(key, entry)| key.kind() == Some(kind) && entry.is_open() == is_open);
        let mut keys = Vec::from_iter(group.map(|(key, _)| key.clone()));
        keys.sort_by_cached_key(|key| Reverse(self.0[key].end_s.unwrap_or(u64::MAX)));
        for key in keys.iter().skip(KIND_ENTRIES_MAX) {
            Arc::make_mut(&mut self.0).remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(list: &mut AccessList, key: &AccessKey, incarnation: u64) {
        list.merge([(key, &AccessEntry { incarnation, uses_left: 1, ..AccessEntry::default() })]);
    }

    #[test]
    fn a_withdrawal_wins_whatever_the_clock_says_until_the_next_incarnation() {
        let key = AccessKey::new(AccessKind::Forward, "expose-db.shop", b"");
        let mut old = AccessList::default();
        open(&mut old, &key, 1000);
        let mut new = old.clone();
        new.end(&key, 0);

        new.merge(old.iter());
        old.merge(new.iter());
        assert_eq!(old.digest(), new.digest());
        assert!(!old.get(&key).unwrap().is_open());

        open(&mut old, &key, 1001);
        new.merge(old.iter());
        assert!(new.get(&key).unwrap().is_open());
    }

    #[test]
    fn other_kinds_do_not_push_a_removed_guest_out() {
        let alice = AccessKey::new(AccessKind::Guest, "alice", b"");
        let mut list = AccessList::default();
        list.end(&alice, 1);
        for time in 2..600_u64 {
            list.end(&AccessKey::new(AccessKind::Forward, "job", &time.to_be_bytes()), time);
        }

        assert_eq!(list.iter().len(), KIND_ENTRIES_MAX + 1);
        assert!(list.get(&alice).is_some());
        assert!(list.iter().any(|(_, entry)| entry.end_s == Some(599)));
    }
}
