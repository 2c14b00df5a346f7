//! The entries of an access list for what a host stores now. Pure.

use std::collections::BTreeMap;

use gossip::id::Region;
use gossip::trust::key::VerifyingKey;
use node_state::host::model::{
    AccessEntry, AccessKey, AccessKind, Forward, ForwardCommand, Guest, HostItems, invitation_id,
};
use node_state::text::some_names;

pub(super) type AccessEntries = BTreeMap<AccessKey, AccessEntry>;

pub(super) fn entries(items: &HostItems, region: &Region) -> AccessEntries {
    let mut held = AccessEntries::new();
    for guest in items.guests() {
        held.insert(guest_key(guest), guest_entry(guest, region));
    }

    for forward in items.forwards.values() {
        held.insert(forward_key(forward), forward_entry(forward));
    }

    for (key, invitation) in items.invitations.all() {
        let entry = AccessEntry {
            uses_left: items.invitations.uses_left(key),
            end_s: Some(invitation.expires.cast_unsigned()),
            what: format!("the invitation {}", invitation_id(key)),
            ..AccessEntry::default()
        };
        held.insert(invitation_key(key), entry);
    }
    held
}

/// What gives access on a host with these items, for people.
pub fn describe(items: &HostItems, region: &Region, now_s: u64) -> Vec<String> {
    let held = entries(items, region).into_values();
    held.filter(|entry| is_valid(entry, now_s)).map(|entry| entry.what).collect()
}

pub(super) fn is_valid(entry: &AccessEntry, now_s: u64) -> bool {
    entry.is_open() && entry.end_s.is_none_or(|end_s| now_s < end_s)
}

pub(crate) fn guest_key(guest: &Guest) -> AccessKey {
    AccessKey::new(AccessKind::Guest, guest.name.as_str(), &guest.public_key.0)
}

pub(super) fn invitation_key(key: &VerifyingKey) -> AccessKey {
    AccessKey::new(AccessKind::Invitation, &invitation_id(key), &key.0)
}

/// The fields are named one by one, so that a release with further ones derives the same key.
pub(super) fn forward_key(forward: &Forward) -> AccessKey {
    let mut ports = Vec::from_iter(forward.ports.iter().map(|port| [port.listen_text(), port.target_text()]));
    ports.sort();

    let identity =
        serde_json::json!([forward.network, forward.names(), ports, forward.group, forward.labels]);
    AccessKey::new(AccessKind::Forward, &forward.id(), identity.to_string().as_bytes())
}

fn guest_entry(guest: &Guest, region: &Region) -> AccessEntry {
    let networks = Vec::from_iter(guest.networks.iter().map(|joined| &joined.network));
    AccessEntry {
        incarnation: 0,
        uses_left: 1,
        end_s: guest.expires_s,
        networks: networks.iter().map(|network| network.id(region)).collect(),
        what: format!("the guest {} of {}", guest.name, some_names(networks)),
    }
}

fn forward_entry(forward: &Forward) -> AccessEntry {
    let noun = match forward.command {
        ForwardCommand::Forward => "forward",
        ForwardCommand::Expose => "exposed service",
    };
    let ports =
        some_names(forward.ports.iter().map(|port| format!("{} → {}", port.listen, port.target_text())));
    AccessEntry {
        uses_left: 1,
        what: format!("the {noun} {ports} of {}", forward.network),
        ..AccessEntry::default()
    }
}
