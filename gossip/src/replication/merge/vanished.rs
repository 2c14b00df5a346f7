//! Members that disappear without being released. Their containers may still be running, so their resources are
//! retained for a while.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;

use super::{Accepted, KnownRecords, ViewBuilder};
use crate::records::record::{Key, MemberState};
use crate::records::view::{HostRecords, VanishedMember};

/// Maximum number of versions of one host's records that are kept because of vanished members. Members vanish when a
/// host loses its journal, which normally affects only one version.
const VERSIONS_MAX: usize = 8;

/// A vanished member, and the last version of its host's records that contained it. Those records prove the claim to
/// other hosts.
#[derive(Debug)]
pub(crate) struct Vanished {
    pub(crate) member: VanishedMember,
    pub(crate) last: Accepted,
}

impl ViewBuilder {
    /// Marks unreleased members as vanished if they are in `before` but not in `after`. Unmarks members that have
    /// reappeared.
    pub(super) fn note_vanished(&mut self, before: &Accepted, after: &HostRecords, now: Instant) {
        let kept =
            self.vanished.values().map(|vanished| &vanished.last).filter(|last| last.host == before.host);
        let kept: BTreeSet<_> = kept.map(|last| (last.generation, last.version)).collect();
        let room = usize::from(kept.len() < VERSIONS_MAX) * before.records.members.len();
        let live = before.records.members.iter().filter(|(_, record)| record.state != MemberState::Released);
        let missing = live.filter(|(key, _)| !after.members.contains_key(key));
        for ((network, member), record) in missing.take(room) {
            let key = (before.host.clone(), *network, member.clone());
            let member = VanishedMember { record: record.clone(), since: now };
            self.vanished.insert(key, Vanished { member, last: before.clone() });
            self.vanished_changed = true;
        }
        if !self.vanished.is_empty() {
            let length = self.vanished.len();
            self.vanished.retain(|(host, network, member), _| {
                *host != before.host || !after.members.contains_key(&(*network, member.clone()))
            });
            self.vanished_changed |= self.vanished.len() != length;
        }
    }

    /// Adds members that another host reports as vanished, unless their own host still publishes them. `known` and
    /// `key_values` are the last records that contained them. `members` yields each member's key and the time it
    /// vanished.
    pub(crate) fn add_vanished<'a>(
        &mut self,
        known: &KnownRecords<'_>,
        key_values: impl Iterator<Item = (&'a str, &'a str)>,
        members: impl Iterator<Item = (&'a str, Instant)>,
    ) {
        let read = self.read(known.node_id, key_values, None, |_| None);
        let Some(read) = read else { return };
        let last = known.accepted(Arc::new(read.records));
        for (key, since) in members {
            let Ok(Key::Member(network, member)) = key.parse() else { continue };
            let Some(record) = last.records.members.get(&(network, member.clone())).cloned() else {
                continue;
            };
            let accepted = self.hosts.get(known.node_id).and_then(|track| track.accepted());
            if accepted.is_none_or(|a| !a.records.members.contains_key(&(network, member.clone()))) {
                let vanished = Vanished { member: VanishedMember { record, since }, last: last.clone() };
                self.vanished.entry((last.host.clone(), network, member)).or_insert(vanished);
                self.vanished_changed = true;
            }
        }
    }

    pub(super) fn expire_vanished(&mut self, now: Instant) {
        let (bound, length) = (self.timings.claim_retention, self.vanished.len());
        self.vanished.retain(|_, vanished| now < vanished.member.since + bound);
        self.vanished_changed |= self.vanished.len() != length;
    }
}
