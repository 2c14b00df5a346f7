//! Changes to the stored guests. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use gossip::id::ProcessType;
use netplumb::state::{PrivateKey, PublicKey};
use node_state::host::model::{Guest, GuestBook};
use node_state::host::{EventKind, HostState};

use super::entrance::GuestSighting;
use crate::access::tracked;
use crate::certificates::clocks::accepted_time_s;

/// How old the stored time of a guest's last visit may get. Each update is a write to the disk.
const LAST_SEEN_PRECISION_S: u64 = 3600;

/// Returns the gate's key.
pub(super) fn insert(local: &mut HostState, guest: Guest) -> PublicKey {
    tracked(local, |local| {
        let stored = local.guest_book_mut();
        let book = stored.get_or_insert_with(|| {
            Arc::new(GuestBook { key: PrivateKey::generate(), guests: BTreeMap::new() })
        });
        Arc::make_mut(book).guests.insert(guest.name.clone(), guest);
        book.key.public()
    })
}

/// Returns whether the guest existed.
pub(super) fn remove(local: &mut HostState, name: &ProcessType) -> bool {
    tracked(local, |local| local.remove_guest(name))
}

/// Whether [`update`] would change a guest at this time.
pub(super) fn is_stale(guest: &Guest, sightings: &BTreeMap<String, GuestSighting>, now_s: u64) -> bool {
    let has_visited = sightings.get(&guest.id()).is_some_and(|sighting| {
        guest.last_seen_s.is_none_or(|stored_s| stored_s.abs_diff(sighting.at_s) >= LAST_SEEN_PRECISION_S)
    });
    has_visited || is_newly_expired(guest, now_s)
}

fn is_newly_expired(guest: &Guest, now_s: u64) -> bool {
    !guest.has_expired && guest.expires_s.is_some_and(|expires_s| expires_s <= now_s)
}

/// Stores the guests' last visits, and makes their expiry final.
pub(super) fn update(local: &mut HostState, sightings: &BTreeMap<String, GuestSighting>) {
    let trusted_s = accepted_time_s(local).map_or(0, i64::cast_unsigned);
    if !local.journal.host.guests().any(|guest| is_stale(guest, sightings, trusted_s)) {
        return;
    }

    let Some(book) = local.guest_book_mut() else { return };
    let mut expired = Vec::new();
    for guest in Arc::make_mut(book).guests.values_mut() {
        if is_newly_expired(guest, trusted_s) {
            expired.push(guest.name.clone());
            guest.has_expired = true;
        }
        if let Some(sighting) = sightings.get(&guest.id()) {
            guest.last_seen_s = Some(sighting.at_s);
        }
    }

    for name in expired {
        local.events.add(EventKind::GuestRemoved, format!("guest {name} has expired"));
    }
}
