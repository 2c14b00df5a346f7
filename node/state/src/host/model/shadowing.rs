//! Which of a container's members keep its others out of the kernel and of DNS. Pure.

use std::collections::BTreeMap;

use gossip::id::MemberId;
use gossip::record::MemberState;

use super::Entry;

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
