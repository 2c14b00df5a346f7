//! The differences between two views, host by host. The cost of processing a change therefore does not depend on the size
//! of the region. Pure.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::View;
use gossip::view::{Host, HostChange, VanishedMember};

use super::MemberKey;

/// What changed from one view to the next.
#[derive(Debug)]
pub struct ViewChanges<'v> {
    /// Hosts that were added, removed or changed.
    pub hosts: Vec<HostChange<'v>>,
    /// Vanished members that were added, removed or changed.
    pub vanished: Vec<VanishedChange<'v>>,
    /// The new view.
    pub view: &'v View,
}

/// A change to one vanished member.
#[derive(Debug, Clone)]
pub struct VanishedChange<'v> {
    /// The member.
    pub key: MemberKey,
    /// The member's entry in the old view.
    pub old: Option<&'v VanishedMember>,
    /// The member's entry in the new view.
    pub new: Option<&'v VanishedMember>,
}

impl<'v> ViewChanges<'v> {
    /// Compares two views.
    pub fn between(old: &'v View, new: &'v View) -> ViewChanges<'v> {
        let hosts = new.host_changes_since(old).filter(|change| !is_same(change.old, change.new)).collect();
        let mut changes = ViewChanges { hosts, vanished: Vec::new(), view: new };
        each_change(&old.vanished_members, &new.vanished_members, |(host, network, member), old, new| {
            if old.map(|v| v.since) != new.map(|v| v.since) || old != new {
                let key = MemberKey::new(host, *network, member);
                changes.vanished.push(VanishedChange { key, old, new });
            }
        });
        changes
    }
}

fn is_same(old: Option<&Host>, new: Option<&Host>) -> bool {
    let (Some(old), Some(new)) = (old, new) else { return false };
    Arc::ptr_eq(&old.records, &new.records)
        && old.tunnel == new.tunnel
        && old.line == new.line
        && (old.liveness, old.generation, old.down_since) == (new.liveness, new.generation, new.down_since)
}

/// Calls `each` for every key of two maps, in order, with its value in each map.
pub(super) fn each_change<'m, K: Ord, V>(
    old: &'m BTreeMap<K, V>,
    new: &'m BTreeMap<K, V>,
    mut each: impl FnMut(&'m K, Option<&'m V>, Option<&'m V>),
) {
    let (mut old, mut new) = (old.iter().peekable(), new.iter().peekable());
    loop {
        let order = match (old.peek(), new.peek()) {
            (Some((a, _)), Some((b, _))) => a.cmp(b),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return,
        };
        let from = if order.is_le() { old.next() } else { None };
        let to = if order.is_ge() { new.next() } else { None };
        if let Some((key, _)) = from.or(to) {
            each(key, from.map(|(_, v)| v), to.map(|(_, v)| v));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_visits_every_key_once_and_in_order() {
        let map = |pairs: &[(u8, u8)]| pairs.iter().copied().collect::<BTreeMap<_, _>>();
        let (old, new) = (map(&[(1, 1), (2, 2), (4, 4)]), map(&[(2, 2), (3, 3), (4, 5), (9, 9)]));
        let mut seen = Vec::new();
        each_change(&old, &new, |key, from, to| seen.push((*key, from.copied(), to.copied())));
        let expected = [
            (1, Some(1), None),
            (2, Some(2), Some(2)),
            (3, None, Some(3)),
            (4, Some(4), Some(5)),
            (9, None, Some(9)),
        ];
        assert_eq!(seen, expected);
    }
}
