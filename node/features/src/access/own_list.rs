//! Keeps this host's access list in step with its guests, forwards and invitations. No I/O.

use gossip::id::HostId;
use node_state::host::model::{AccessKey, AccessKind, AccessList, Journal};
use node_state::host::projection::LocalHost;
use node_state::host::{EventKind, HostState};

use super::held::{self, AccessEntries, forward_key, guest_key, invitation_key};

/// Makes a change to the guests, forwards or invitations, and notes it in this host's list.
pub(crate) fn tracked<T>(local: &mut HostState, change: impl FnOnce(&mut HostState) -> T) -> T {
    let before = held_now(local);
    let result = change(local);
    let mut after = held_now(local);
    if after == before {
        return result;
    }

    let now_s = now_s(local);
    let known = list_of(local, &local.here.host);
    let mut list = known.clone();
    for key in before.keys().filter(|key| !after.contains_key(key)) {
        list.end(key, now_s);
    }

    for (key, entry) in after.iter_mut().filter(|(key, _)| !before.contains_key(key)) {
        for (lost, _) in known.iter().filter(|(other, entry)| entry.is_open() && other.has_name_of(key)) {
            list.end(lost, now_s);
        }
        if key.kind() == Some(AccessKind::Forward) {
            entry.incarnation = next_incarnation(&known, key, now_s);
        }
    }

    list.merge(&after);
    store_own(local, list);
    result
}

/// Lists what an agent finds at its start. An earlier release may have stored it.
pub(super) fn list_stored(local: &mut HostState) {
    let mut list = list_of(local, &local.here.host);
    let mut stored = held_now(local);
    for (key, entry) in &mut stored {
        if key.kind() == Some(AccessKind::Forward) && list.get(key).is_some_and(|known| !known.is_open()) {
            entry.incarnation = next_incarnation(&list, key, 0);
        }
    }

    list.merge(&stored);
    store_own(local, list.clone());
    apply_withdrawals(local, &list);
}

/// The time puts a new forward above withdrawals that this host has not heard of yet.
fn next_incarnation(list: &AccessList, key: &AccessKey, now_s: u64) -> u64 {
    list.get(key).map_or(0, |known| known.incarnation.saturating_add(1)).max(now_s)
}

/// Removes what a copy of this host's list shows as withdrawn. Returns whether there was anything.
pub(super) fn apply_withdrawals(local: &mut HostState, copy: &AccessList) -> bool {
    let mut latest = list_of(local, &local.here.host);
    latest.merge(copy.iter());

    let mut has_changed = false;
    for (key, entry) in held_now(local) {
        let Some(known) = latest.get(&key).filter(|known| known.uses_left < entry.uses_left) else {
            continue;
        };
        restrict(local, &key, known.uses_left);
        has_changed = true;

        let what = match known.uses_left {
            0 => {
                format!("removed {}, which the region knows to be withdrawn, replaced or used up", entry.what)
            }
            left => {
                format!("{} admits only {left} more, because the region knows of further uses", entry.what)
            }
        };
        local.events.add(event_kind(&key), what);
    }
    has_changed
}

fn event_kind(withdrawn: &AccessKey) -> EventKind {
    match withdrawn.kind() {
        Some(AccessKind::Guest) => EventKind::GuestRemoved,
        Some(AccessKind::Forward) => EventKind::ForwardRemoved,
        Some(AccessKind::Invitation) | None => EventKind::InvitationWithdrawn,
    }
}

fn restrict(local: &mut HostState, key: &AccessKey, uses_left: usize) {
    let items = local.journal.host.clone();
    let guest = items.guests().find(|guest| guest_key(guest) == *key).cloned();
    if let Some(guest) = guest {
        local.remove_guest(&guest.name);
    }

    local.forwards_mut().retain(|_, forward| forward_key(forward) != *key);

    let invitation =
        items.invitations.all().map(|(public, _)| *public).find(|public| invitation_key(public) == *key);
    if let Some(invitation) = invitation {
        local.invitations_mut().set_uses_left(&invitation, uses_left);
    }
}

/// What this host has added and not withdrawn, but no longer stores.
pub(super) fn lost(journal: &Journal, here: &LocalHost, now_s: u64) -> AccessEntries {
    let stored = held::entries(&journal.host, &here.region);
    let mut lost = AccessEntries::new();
    for (key, entry) in journal.region.access.get(&here.host).into_iter().flat_map(AccessList::iter) {
        if held::is_valid(entry, now_s)
            && !stored.contains_key(key)
            && !stored.keys().any(|own| own.has_name_of(key))
        {
            lost.insert(key.clone(), entry.clone());
        }
    }
    lost
}

pub(super) fn forget_lost(local: &mut HostState) -> Vec<String> {
    let here = local.here.host.clone();
    let mut forgotten = Vec::new();
    for (key, entry) in lost(&local.journal, &local.here, now_s(local)) {
        end(local, &here, &key);
        local.events.add(event_kind(&key), format!("forgot {}, which was lost", entry.what));
        forgotten.push(entry.what);
    }
    forgotten
}

/// Withdraws an entry of any host.
pub(crate) fn end(local: &mut HostState, host: &HostId, key: &AccessKey) {
    let mut list = list_of(local, host);
    list.end(key, now_s(local));
    store(local, host.clone(), list);
}

pub(super) fn list_of(local: &HostState, host: &HostId) -> AccessList {
    local.journal.region.access.get(host).cloned().unwrap_or_default()
}

pub(super) fn store(local: &mut HostState, host: HostId, list: AccessList) {
    if list != list_of(local, &host) {
        local.access_lists_mut().insert(host, list);
    }
}

/// Each ephemeral host has a new name, so their lists would pile up.
fn store_own(local: &mut HostState, list: AccessList) {
    if !local.settings.is_ephemeral {
        store(local, local.here.host.clone(), list);
    }
}

fn held_now(local: &HostState) -> AccessEntries {
    held::entries(&local.journal.host, &local.here.region)
}

fn now_s(local: &HostState) -> u64 {
    local.events.now_ms() / 1000
}
