//! The kernel objects that the agent owns: those of the members in its journal. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use gossip::record::MemberState;
use ipnet::IpNet;
use netplumb::state::{InterfaceRef, OwnedMember, OwnedObjects};

use super::ula;
use crate::host::model::{Entry, OwnMember, OwnMembers, overlap, shadowed};

/// The objects of this host's members, with the members that they were last derived from.
#[derive(Default)]
pub struct Ownership {
    members: OwnMembers,
    objects: OwnedObjects,
}

impl Ownership {
    /// The objects as of the last update.
    pub fn objects(&self) -> &OwnedObjects {
        &self.objects
    }

    /// Follows the containers whose members have changed. Returns whether the objects differ.
    pub fn update(&mut self, members: &OwnMembers) -> bool {
        let old_members = std::mem::replace(&mut self.members, members.clone());
        let old_objects = self.objects.clone();

        let mut containers = BTreeSet::new();
        for change in members.changes_since(&old_members) {
            let old = change.old.filter(|member| member.is_in_kernel());
            let new = change.new.filter(|member| member.is_in_kernel());
            if old.zip(new).is_some_and(|(old, new)| owns_the_same(old, new)) {
                continue;
            }

            if let Some(old) = old {
                remove(&mut self.objects, &old.entry);
            }
            containers.extend(old.into_iter().chain(new).map(|member| member.entry.netns.cookie));
        }

        for cookie in containers {
            let in_kernel = members.in_container(cookie).filter(|member| member.is_in_kernel());
            add_container(&mut self.objects, &Vec::from_iter(in_kernel.map(|member| &member.entry)));
        }
        self.objects != old_objects
    }
}

/// The objects of these members.
pub fn owned_objects<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> OwnedObjects {
    let mut containers = BTreeMap::<u64, Vec<&Entry>>::new();
    for entry in entries {
        containers.entry(entry.netns.cookie).or_default().push(entry);
    }

    let mut objects = OwnedObjects::default();
    for entries in containers.values() {
        add_container(&mut objects, entries);
    }
    objects
}

/// Whether two versions of a member agree in everything that [`add_container`] reads.
fn owns_the_same(old: &OwnMember, new: &OwnMember) -> bool {
    old.is_live() == new.is_live()
        && old.entry.network == new.entry.network
        && old.entry.netns == new.entry.netns
        && old.entry.ifname == new.entry.ifname
        && old.entry.claim.subnet == new.entry.claim.subnet
        && old.entry.address == new.entry.address
        && old.entry.counter == new.entry.counter
}

/// Adds or replaces the objects of all members of one container.
fn add_container(objects: &mut OwnedObjects, entries: &[&Entry]) {
    let shadowed = shadowed(entries.iter().copied());
    let prefixes = Vec::from_iter(entries.iter().map(|entry| prefixes(entry)));

    for entry in entries {
        let mut other_prefixes = Vec::new();
        for (other, prefixes) in entries.iter().zip(&prefixes) {
            // If two members share a route, removing one of them must not remove the route. The prefixes of an
            // overlapping inactive member are left out, so that an active member still manages all of its own routes.
            let is_inactive = other.state == MemberState::Released || shadowed.contains_key(&other.member);
            if other.network != entry.network && !(is_inactive && overlap(other, entry)) {
                other_prefixes.extend_from_slice(prefixes);
            }
        }

        let member = OwnedMember {
            interface: InterfaceRef { netns: entry.netns.clone(), ifname: entry.ifname.clone() },
            other_prefixes: other_prefixes.into_iter().collect(),
        };
        let network = objects.networks.entry(entry.network.to_string()).or_default();
        Arc::make_mut(network).insert(entry.member.to_string(), member);
    }
}

fn remove(objects: &mut OwnedObjects, entry: &Entry) {
    let name = entry.network.to_string();
    let Some(network) = objects.networks.get_mut(&name) else { return };

    Arc::make_mut(network).remove(entry.member.as_str());
    if network.is_empty() {
        objects.networks.remove(&name);
    }
}

fn prefixes(entry: &Entry) -> [IpNet; 2] {
    [entry.claim.subnet.into(), ula(entry.network).into()]
}
