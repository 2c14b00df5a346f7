//! Hosts and members that leave the view, and hosts that have sent forged records.
//!
//! - An operator removes a dead host: one host publishes the request, and all agents apply it. A host that is up again,
//!   or has a newer generation, is not removed.
//! - Each agent removes an ephemeral host by itself, and takes it back as soon as it is up again.
//! - A host is expelled when the region no longer trusts its certificate.
//! - A member may vanish without being released. Its container may still be running, so its resources are retained for
//!   a while.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Accepted, KnownRecords, ViewBuilder};
use crate::id::HostId;
use crate::records::liveness::Liveness;
use crate::records::record::{Key, MemberState};
use crate::records::shared_map::SharedMap;
use crate::records::view::{Host, HostRecords, RegionMemory, VanishedMember};

impl ViewBuilder {
    /// Recomputes `removed` from all `host` records if any host's list of removed hosts may have changed.
    pub(super) fn update_removed(&mut self) {
        let removes =
            |host: Option<&Host>| host.is_some_and(|host| !host.records.host.removed_hosts.is_empty());
        let changed =
            self.changed.iter().filter_map(|node_id| self.hosts.get(node_id)?.accepted()).any(|now| {
                !now.records.host.removed_hosts.is_empty() || removes(self.view.hosts.get(&now.host))
            });
        if changed {
            self.merge_removed();
        }
    }

    pub(crate) fn memory(&self) -> &RegionMemory {
        &self.memory
    }

    pub(crate) fn remember(&mut self, memory: RegionMemory) {
        if memory.removed_networks != self.memory.removed_networks {
            self.changed.extend(self.view.removed_hosts.keys().map(|host| host.node_id().into()));
        }
        self.memory = memory;
        self.merge_removed();
    }

    pub(super) fn merge_removed(&mut self) {
        let mut removed = self.memory.removed_hosts.clone();
        for accepted in self.hosts.values().filter_map(|track| track.accepted()) {
            for (node_id, generation) in &accepted.records.host.removed_hosts {
                let newest = removed.entry(node_id.clone()).or_default();
                *newest = generation.max(newest).to_owned();
            }
        }
        let before = std::mem::replace(&mut self.removed, removed);
        let named = before.keys().chain(self.removed.keys());
        let named = named.filter(|node_id| before.get(*node_id) != self.removed.get(*node_id));
        let named = named.filter_map(|node_id| Some(self.hosts.get_key_value(node_id.as_str())?.0.clone()));
        self.changed.extend(named.collect::<Vec<_>>());
    }

    /// If an operator has removed the host, returns it as expired and without members, and saves its full records in
    /// `removed`.
    pub(super) fn without_members_if_removed(
        &self,
        node_id: &str,
        name: &HostId,
        host: Host,
        removed: &mut BTreeMap<HostId, Arc<HostRecords>>,
    ) -> Host {
        let is_removed = self.removed.get(node_id).is_some_and(|newest| host.generation <= *newest)
            || self.hosts.get(node_id).is_some_and(|track| track.is_abandoned);
        if !is_removed || host.liveness.is_up() {
            removed.remove(name);
            return host;
        }

        let mut networks = host.records.networks.clone();
        networks.retain(|network, _| !self.memory.removed_networks.contains(network));
        let records = Arc::new(HostRecords {
            host: host.records.host.clone(),
            networks,
            members: SharedMap::new(),
            seal: None,
            limit: host.records.limit.clone(),
        });
        removed.insert(name.clone(), host.records);
        Host { liveness: Liveness::Expired, records, ..host }
    }
}

impl ViewBuilder {
    /// Removes untrusted hosts and their retained state. `is_trusted` is called with each host's node id and
    /// certificate.
    pub(crate) fn expel(&mut self, mut is_trusted: impl FnMut(&str, &str) -> bool) {
        let accepted = self.hosts.iter().filter_map(|(node_id, track)| Some((node_id, track.accepted()?)));
        let expelled = accepted.filter(|(node_id, accepted)| {
            let seal = accepted.records.seal.as_ref();
            ***node_id != *self.own_node_id
                && seal.is_some_and(|seal| !is_trusted(node_id, &seal.certificate))
        });
        let expelled: Vec<Arc<str>> = expelled.map(|(node_id, _)| node_id.clone()).collect();
        for node_id in expelled {
            let track = self.hosts.remove(&node_id);
            let Some(accepted) = track.and_then(|track| track.accepted) else { continue };
            self.vanished.retain(|(host, ..), _| *host != accepted.host);
            self.vanished_changed = true;
            self.forgers.remove(&accepted.host);
            self.dropped.insert(accepted.host);
        }
    }
}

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
        let removed =
            after.members.changes_since(&before.records.members).filter(|change| change.new.is_none());
        let removed = removed.filter_map(|change| Some((change.key, change.old?)));
        let missing = removed.filter(|(_, record)| record.state != MemberState::Released);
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
        let Some(parsed) = self.parser.parse(known.node_id, key_values, None, None) else { return };
        let last = known.accepted(Arc::new(parsed));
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

/// How long a forger's frames are ignored. Other hosts deliver the genuine records meanwhile.
const AVOIDED_FOR: Duration = Duration::from_secs(60);
/// How long a host stays marked as a forger in the view.
const NAMED_FOR: Duration = Duration::from_secs(3600);

impl ViewBuilder {
    /// Lists the host as a forger in the view, and ignores its frames for a while.
    pub(crate) fn avoid(&mut self, host: HostId, now: Instant) {
        self.forgers.insert(host, now);
    }

    /// Whether to ignore the frames of a host.
    pub(crate) fn is_avoided(&self, host: &HostId, now: Instant) -> bool {
        self.forgers.get(host).is_some_and(|last| now < *last + AVOIDED_FOR)
    }

    /// The host with this gossip address.
    pub(crate) fn host_at(&self, address: SocketAddr) -> Option<HostId> {
        let found = self.view.hosts.iter().find(|(_, host)| host.address == address);
        found.map(|(name, _)| name.clone())
    }

    pub(super) fn expire_forgers(&mut self, now: Instant) {
        self.forgers.retain(|_, last| now < *last + NAMED_FOR);
    }
}
