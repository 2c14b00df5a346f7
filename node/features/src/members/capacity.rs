//! The limit on a host's members. Released members count towards the records that other hosts accept, so they make way for
//! new ones. Pure.

use std::collections::BTreeMap;

use gossip::id::HostId;
use gossip::record::MEMBERS_MAX;
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::host::HostState;
use node_state::host::model::{Entry, Journal};

/// Fails if the host is full. Returns a reason if a new member has to wait.
pub(super) fn check(journal: &Journal) -> Result<Option<String>, Error> {
    if let Some(what) = describe_full_host(journal) {
        return Err(Error::conflict(what).hint("detach some, or use another host"));
    }

    let is_busy = journal.live().count() + journal.to_tear_down().count() >= MEMBERS_MAX;
    Ok(is_busy.then(|| "this host is full until its detached members are removed from the kernel".to_owned()))
}

/// Adds a member that has passed the [`check`].
pub(super) fn insert(local: &mut HostState, entry: Entry) {
    if local.journal.all().count() >= MEMBERS_MAX
        && local.end_one_cool_down(entry.network, entry.stable_name())
    {
        tracing::debug!(container = entry.container, "ended a cool-down early, because this host is full");
    }
    local.members_mut().insert(entry);
}

pub(super) fn finding(journal: &Journal, here: &HostId) -> Option<Finding> {
    Some(Finding::warning(
        "members-full",
        here,
        describe_full_host(journal)?,
        "move containers to another host",
    ))
}

fn describe_full_host(journal: &Journal) -> Option<String> {
    if journal.live().count() < MEMBERS_MAX {
        return None;
    }

    let mut counts = BTreeMap::<_, usize>::new();
    for entry in journal.live() {
        *counts.entry(entry.network()).or_default() += 1;
    }
    let (network, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some(format!(
        "this host has reached the limit of {MEMBERS_MAX} members; {network} has most of them ({count})"
    ))
}
