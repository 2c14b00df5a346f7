//! Builds the [`View`] from the stored states. Pure.
//!
//! It scales to a thousand hosts: [`changed_states`](ViewBuilder::changed_states) compares version numbers, only
//! the records that have changed are parsed, and each view shares the unchanged parts of the previous one.

mod departures;
mod inherited;
mod parsing;
mod reading;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use tokio::time::Instant;

use super::replica::StoredState;
use crate::config::Config;
use crate::id::{HostId, MemberId, NetworkId};
use crate::records::liveness::{HeartbeatSample, Liveness, LivenessTracker, Timings};
use crate::records::owner::Owner;
use crate::records::view::{Host, HostRecords, RecordSource, RegionMemory, TunnelState, View, ago};
use crate::transport::counters::Counters;
pub(crate) use departures::Vanished;
use inherited::InheritedMembers;
use parsing::{ParsedRecords, RecordParser};

/// One generation of a host, as chitchat's failure detector sees it.
#[derive(Clone, Copy)]
pub(crate) struct GenerationHeartbeat<'a> {
    pub(crate) state: StoredState<'a>,
    pub(crate) heartbeat: u64,
    /// The failure detector's timeout. Only live generations have one.
    pub(crate) timeout: Option<Duration>,
}

/// A host's last known records, from disk or from another host's snapshot.
#[derive(Debug, Clone)]
pub(crate) struct KnownRecords<'a> {
    pub(crate) node_id: &'a str,
    pub(crate) generation: u64,
    pub(crate) version: u64,
    pub(crate) address: SocketAddr,
    pub(crate) source: RecordSource,
    /// When the host went down, according to the source of these records.
    pub(crate) down_since: Option<Instant>,
}

/// The state that views are built from.
///
/// The view uses each host's newest generation whose `host` record has arrived. A generation's initial records
/// share one seal, so they all arrive together. Within a generation the view never regresses: if chitchat resets a
/// state, the view keeps the previous records until the state is refilled.
#[derive(Debug)]
pub(crate) struct ViewBuilder {
    own: HostId,
    own_node_id: String,
    parser: RecordParser,
    /// The generation and address that this agent publishes under. `None` until it joins.
    published: Option<(u64, SocketAddr)>,
    timings: Timings,
    hosts: BTreeMap<Arc<str>, TrackedHost>,
    vanished: BTreeMap<(HostId, NetworkId, MemberId), Vanished>,
    /// Whether the initial sync is complete: all records of the region have arrived.
    synced: bool,
    inherited_members: InheritedMembers,
    /// Whether seeds are configured.
    has_seeds: bool,
    duplicate: Option<SocketAddr>,
    /// Hosts that have changed since the last view. Tracking them avoids comparing every record.
    changed: BTreeSet<Arc<str>>,
    /// Hosts to remove from the view.
    dropped: BTreeSet<HostId>,
    vanished_changed: bool,
    /// The hosts that operators have removed, by node id, with the newest generation to remove. Merged from all host
    /// records.
    removed: BTreeMap<String, u64>,
    memory: RegionMemory,
    /// Hosts that have sent forged records, and when they last did.
    forgers: BTreeMap<HostId, Instant>,
    view: Arc<View>,
    /// Gossip addresses of the other hosts that are alive or suspect.
    reachable: Vec<SocketAddr>,
}

/// One host with all its generations.
#[derive(Debug)]
pub(crate) struct TrackedHost {
    tracker: LivenessTracker,
    sample: HeartbeatSample,
    /// The current generation, once a `host` record has arrived.
    accepted: Option<Accepted>,
    /// Newer generations without a valid `host` record, each with the version that was read.
    pending: BTreeMap<u64, u64>,
    /// False for a limited host that has withheld its `host` record: it must not keep the view incomplete.
    is_awaited: bool,
    /// True for an ephemeral host that has been dead for some minutes. It counts as removed until it is back.
    is_abandoned: bool,
}

/// A host's current generation, with its records.
#[derive(Debug, Clone)]
pub(crate) struct Accepted {
    pub(crate) host: HostId,
    pub(crate) generation: u64,
    pub(crate) version: u64,
    pub(crate) address: SocketAddr,
    pub(crate) source: RecordSource,
    pub(crate) records: Arc<HostRecords>,
    /// What the next version is compared with.
    parsed: Arc<ParsedRecords>,
}

impl KnownRecords<'_> {
    fn accepted(&self, parsed: Arc<ParsedRecords>) -> Accepted {
        Accepted {
            host: parsed.records.host.name.clone(),
            generation: self.generation,
            version: self.version,
            address: self.address,
            source: self.source,
            records: parsed.records.clone(),
            parsed,
        }
    }
}

impl TrackedHost {
    fn new(tracker: LivenessTracker) -> Self {
        let (sample, pending) = Default::default();
        Self { tracker, sample, accepted: None, pending, is_awaited: true, is_abandoned: false }
    }

    pub(crate) fn accepted(&self) -> Option<&Accepted> {
        self.accepted.as_ref()
    }

    fn newest_generation(&self) -> u64 {
        self.tracker.generation().max(self.accepted().map_or(0, |accepted| accepted.generation))
    }

    pub(crate) fn silent_since(&self) -> Option<Instant> {
        self.tracker.silent_since()
    }

    /// Marks the records from disk as confirmed by another host. Returns false if they were not from disk.
    fn confirm(&mut self, source: RecordSource) -> bool {
        let written = self.accepted.as_mut().filter(|accepted| accepted.source == RecordSource::Disk);
        written.map(|accepted| accepted.source = source).is_some()
    }

    /// Whether the records come from disk only and may be outdated.
    fn is_stale(&self) -> bool {
        let written = self.accepted.as_ref().is_some_and(|accepted| accepted.source == RecordSource::Disk);
        written && self.tracker.liveness() != Liveness::Expired
    }

    fn is_ephemeral(&self) -> bool {
        self.accepted().is_some_and(|accepted| accepted.records.host.ephemeral)
    }

    fn is_removed(&self, view: &View) -> bool {
        self.accepted().is_some_and(|accepted| view.removed_hosts.contains_key(&accepted.host))
    }

    /// Whether this version of a generation still needs to be read. Always false for a superseded generation.
    fn misses(&self, generation: u64, version: u64) -> bool {
        match &self.accepted {
            Some(accepted) if generation < accepted.generation => false,
            Some(accepted) if generation == accepted.generation => version > accepted.version,
            _ => self.pending.get(&generation) != Some(&version),
        }
    }
}

impl ViewBuilder {
    /// Starts from the stored hosts. Those that were up must send a heartbeat within the detection time; the others
    /// stay down.
    pub(crate) fn new(config: &Config, counters: Arc<Counters>, now: Instant) -> Self {
        let mut builder = Self {
            own: config.identity.host.clone(),
            own_node_id: config.identity.host.node_id(),
            parser: RecordParser { region: config.identity.region.clone(), counters },
            published: None,
            timings: config.timings,
            hosts: BTreeMap::new(),
            vanished: BTreeMap::new(),
            synced: false,
            inherited_members: InheritedMembers::new(&config.inherited_members),
            has_seeds: false,
            duplicate: None,
            changed: BTreeSet::new(),
            dropped: BTreeSet::new(),
            vanished_changed: false,
            removed: BTreeMap::new(),
            memory: RegionMemory::default(),
            forgers: BTreeMap::new(),
            view: Arc::default(),
            reachable: Vec::new(),
        };
        for host in config.known_hosts.iter().filter(|known| known.host != config.identity.host) {
            let known = KnownRecords {
                node_id: &host.host.node_id(),
                generation: host.generation,
                version: host.version,
                address: host.address,
                source: RecordSource::Disk,
                down_since: host.down_ms.map(|ms| ago(ms, now)),
            };
            builder.restore(&known, host.key_values.iter().map(|(k, v)| (k.as_str(), v.as_str())), now);
            if host.is_removed() {
                builder.memory.removed_hosts.insert(host.host.node_id(), host.generation);
            }
        }
        builder.merge_removed();
        builder.void_generations_above(config.generation_max(), now);
        builder
    }

    /// The highest generation of any host.
    pub(crate) fn newest_generation(&self) -> u64 {
        self.hosts.values().map(TrackedHost::newest_generation).max().unwrap_or(0)
    }

    /// Lets any generation replace those that were accepted under a wrong clock. Until then, their records stay in use.
    pub(crate) fn void_generations_above(&mut self, generation_max: u64, now: Instant) {
        for (node_id, track) in &mut self.hosts {
            if track.newest_generation() <= generation_max {
                continue;
            }

            track.pending.clear();
            track.tracker = match track.tracker.down_since() {
                Some(since) => LivenessTracker::down(0, since, now, &self.timings),
                None => LivenessTracker::new(0, now),
            };
            if let Some(accepted) = &mut track.accepted {
                accepted.generation = 0;
                accepted.source = RecordSource::Disk;
                // The signature covers the generation.
                if let Some(seal) = &mut Arc::make_mut(&mut accepted.records).seal {
                    seal.signature = None;
                }
            }
            self.changed.insert(node_id.clone());
        }
    }

    /// The last view built.
    pub(crate) fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Gossip addresses of the other hosts that are alive or suspect in the last view.
    pub(crate) fn reachable(&self) -> &[SocketAddr] {
        &self.reachable
    }

    /// A host's newest known generation.
    pub(crate) fn generation(&self, node_id: &str) -> Option<u64> {
        self.hosts.get(node_id).map(|track| track.tracker.generation())
    }

    /// Whether a host's heartbeats are arriving.
    pub(crate) fn is_live(&self, node_id: &str, now: Instant) -> bool {
        self.hosts.get(node_id).is_some_and(|track| track.tracker.is_live(now, &self.timings))
    }

    /// Whether the heartbeats of any other host are arriving.
    pub(crate) fn hears_others(&self, now: Instant) -> bool {
        self.others().any(|track| track.tracker.is_live(now, &self.timings))
    }

    /// Gossip addresses of the hosts that are alive, but whose heartbeats are late.
    pub(crate) fn late(&self, now: Instant) -> impl Iterator<Item = SocketAddr> {
        let late = self.hosts.values().filter(move |track| track.tracker.is_late(now, &self.timings));
        late.filter_map(|track| Some(track.accepted()?.address))
    }

    /// A host's current generation: the one that the view uses.
    pub(crate) fn accepted_generation(&self, node_id: &str) -> Option<u64> {
        self.hosts.get(node_id)?.accepted().map(|accepted| accepted.generation)
    }

    /// A host's current generation.
    pub(crate) fn owner(&self, node_id: &str) -> Option<Owner> {
        let (node_id, track) = self.hosts.get_key_value(node_id)?;
        let accepted = track.accepted()?;
        Some(Owner::new(node_id.clone(), accepted.generation, accepted.address))
    }

    /// All current generations.
    pub(crate) fn owners(&self) -> impl Iterator<Item = Owner> + '_ {
        self.hosts.keys().filter_map(|node_id| self.owner(node_id))
    }

    /// The hosts whose node ids sort after `after`, in order. Returns all hosts if `after` is `None`.
    pub(crate) fn hosts_after(&self, after: Option<&str>) -> impl Iterator<Item = (&str, &TrackedHost)> {
        let range = match after {
            Some(after) => (std::ops::Bound::Excluded(after), std::ops::Bound::Unbounded),
            None => (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded),
        };
        self.hosts.range::<str, _>(range).map(|(node_id, track)| (&**node_id, track))
    }

    pub(crate) fn vanished(&self) -> &BTreeMap<(HostId, NetworkId, MemberId), Vanished> {
        &self.vanished
    }

    /// Whether this host has all records of the region and can therefore serve a snapshot.
    pub(crate) fn is_complete(&self) -> bool {
        self.synced
    }

    /// Marks the view as complete, and any remaining records from disk as confirmed. Call after restoring a whole
    /// snapshot.
    pub(crate) fn set_complete(&mut self) {
        self.synced = true;
        for (node_id, track) in &mut self.hosts {
            if track.confirm(RecordSource::Snapshot) {
                self.changed.insert(node_id.clone());
            }
        }
    }

    /// Lets the inherited members overrule a snapshot. `gossiping` has the node ids of the hosts whose records its sender
    /// has received by gossip.
    ///
    /// For any other host, the sender may have nothing but its own disk. Trusting those records would cut off the
    /// host's newest containers.
    pub(crate) fn doubt_outdated_hosts(&mut self, gossiping: &BTreeSet<String>) {
        let doubted = self.inherited_members.doubt_outdated_hosts(&mut self.hosts, gossiping);
        self.changed.extend(doubted);
    }

    /// Records the generation that this agent now publishes under, and restarts failure detection.
    pub(crate) fn begin_generation(&mut self, generation: u64, address: SocketAddr, now: Instant) {
        self.published = Some((generation, address));
        self.restart_detection(now);
    }

    /// Sets whether there are seeds other than this host.
    pub(crate) fn set_has_seeds(&mut self, has_seeds: bool) {
        self.has_seeds = has_seeds;
    }

    /// Restarts the detection time of each host that is up, because no heartbeats could arrive until now.
    pub(crate) fn restart_detection(&mut self, now: Instant) {
        self.hosts.values_mut().for_each(|track| track.tracker.restart_detection(now));
    }

    /// Returns the states that have unread versions. `states` must be sorted.
    pub(crate) fn changed_states<'a>(
        &self,
        states: impl Iterator<Item = StoredState<'a>>,
    ) -> Vec<StoredState<'a>> {
        let mut tracks = self.hosts.iter().peekable();
        let mut moved = Vec::new();
        for state in states {
            let track = loop {
                let Some((node_id, track)) = tracks.peek() else { break None };
                match (**node_id).cmp(state.node_id()) {
                    Ordering::Less => _ = tracks.next(),
                    // Do not advance: the next state may be another generation of the same host.
                    Ordering::Equal => break Some(*track),
                    Ordering::Greater => break None,
                }
            };
            if track.is_none_or(|track| track.misses(state.generation(), state.version()))
                && !self.is_foreign_self(state)
            {
                moved.push(state);
            }
        }
        moved
    }

    /// Records direct contact with these hosts.
    pub(crate) fn record_contact(&mut self, hosts: impl IntoIterator<Item = HostId>, now: Instant) {
        for host in hosts {
            if let Some(track) = self.hosts.get_mut(&*host.node_id()) {
                track.tracker.record_contact(now);
            }
        }
    }

    /// Updates the liveness of all hosts. The heartbeats are sorted by owner.
    pub(crate) fn update_liveness<'a>(
        &mut self,
        beats: impl Iterator<Item = GenerationHeartbeat<'a>>,
        now: Instant,
    ) {
        for track in self.hosts.values_mut() {
            track.sample = HeartbeatSample::default();
        }
        self.duplicate = None;
        let mut tracks = self.hosts.iter_mut().peekable();
        for GenerationHeartbeat { state, heartbeat, timeout } in beats {
            if **state.node_id() == *self.own_node_id {
                let newer = self.published.is_some_and(|(generation, address)| {
                    state.generation() > generation && state.address() != address
                });
                if newer && timeout.is_some() {
                    self.duplicate = Some(state.address());
                }
                continue;
            }
            while tracks.next_if(|(node_id, _)| **node_id < *state.node_id()).is_some() {}
            if let Some((node_id, track)) = tracks.peek_mut()
                && **node_id == *state.node_id()
            {
                track.sample.add(state.generation(), heartbeat, timeout);
                let same = |a: &Accepted| a.generation == state.generation() && a.version <= state.version();
                if track.accepted().is_some_and(same) && track.confirm(RecordSource::Gossip) {
                    self.changed.insert(node_id.clone());
                }
            }
        }
        self.age(now);
        self.synced |= self.is_synced();
    }

    /// Builds a view if anything has changed.
    pub(crate) fn build(&mut self) -> Option<Arc<View>> {
        let whole = self.synced || self.is_alone();
        let unreached = self.has_seeds && !self.synced && !self.is_last_host();
        let same = self.changed.is_empty()
            && self.dropped.is_empty()
            && !self.vanished_changed
            && self.forgers.keys().eq(&self.view.forgers)
            && (whole, unreached, self.duplicate)
                == (self.view.complete, self.view.seeds_unreachable, self.view.duplicate_host);
        if same {
            return None;
        }
        let mut view = (*self.view).clone();
        // Most changes affect only one host's members, so the region-wide fields rarely need to be recomputed.
        let mut region_changed = !self.dropped.is_empty();
        for name in std::mem::take(&mut self.dropped) {
            view.hosts.remove(&name);
            view.removed_hosts.remove(&name);
        }
        self.update_removed();
        for node_id in std::mem::take(&mut self.changed) {
            if let Some((name, host)) = self.host(&node_id) {
                let removed_before = view.removed_hosts.len();
                let host = self.without_members_if_removed(&node_id, &name, host, &mut view.removed_hosts);
                region_changed |= view.removed_hosts.len() != removed_before;
                let now = region_state(&host);
                region_changed |=
                    view.hosts.insert(name, host).is_none_or(|before| region_state(&before) != now);
            }
        }
        if std::mem::take(&mut self.vanished_changed) {
            let members = self.vanished.iter().map(|(key, vanished)| (key.clone(), vanished.member.clone()));
            view.vanished_members = members.collect();
        }
        view.forgers = self.forgers.keys().cloned().collect();
        if region_changed {
            view.isolated = is_isolated(&self.own, &view);
            view.stale = self.others().any(|track| track.is_stale() && !track.is_removed(&view));
            self.reachable = reachable_hosts(&self.own, &view.hosts);
        }
        (view.complete, view.seeds_unreachable, view.duplicate_host) = (whole, unreached, self.duplicate);
        self.view = Arc::new(view);
        Some(self.view.clone())
    }

    fn host(&self, node_id: &str) -> Option<(HostId, Host)> {
        let track = self.hosts.get(node_id)?;
        let accepted = track.accepted()?;
        let is_own = node_id == self.own_node_id;
        let mut host = Host {
            generation: accepted.generation,
            version: accepted.version,
            address: accepted.address,
            liveness: if is_own { Liveness::Alive } else { track.tracker.liveness() },
            down_since: if is_own { None } else { track.tracker.down_since() },
            tunnel: TunnelState::Unknown,
            line: None,
            source: accepted.source,
            records: accepted.records.clone(),
        };
        if !is_own {
            self.inherited_members.remove_former_holders(&mut host);
        }
        Some((accepted.host.clone(), host))
    }

    /// Whether a state has this host's name but is from an older generation or another agent.
    fn is_foreign_self(&self, state: StoredState<'_>) -> bool {
        **state.node_id() == *self.own_node_id
            && self.published != Some((state.generation(), state.address()))
    }

    fn age(&mut self, now: Instant) {
        // A host that hears nobody may be the one that is cut off. The other hosts' records are its way back.
        let hears_others = self.hears_others(now);

        // Collect first and remove later, because `retain` visits the map much more slowly.
        let mut forgotten = Vec::new();
        for (node_id, track) in self.hosts.iter_mut().filter(|(node_id, _)| ***node_id != *self.own_node_id) {
            let before = track.tracker.liveness();
            track.sample.restart_window_s =
                track.accepted.as_ref().and_then(|accepted| accepted.records.host.restart_window_s);
            let liveness = track.tracker.update(&track.sample, now, &self.timings);
            if liveness != before {
                tracing::debug!(host = %node_id, from = before.as_str(), to = liveness.as_str(), "liveness changed");
                self.changed.insert(node_id.clone());
            }

            let is_abandoned = track.is_ephemeral() && track.tracker.is_abandoned(now, &self.timings);
            if is_abandoned != track.is_abandoned {
                tracing::debug!(host = %node_id, is_abandoned, "the removal of an ephemeral host changed");
                track.is_abandoned = is_abandoned;
                self.changed.insert(node_id.clone());
            }

            let is_due = match is_abandoned {
                true => before == Liveness::Expired,
                false => hears_others && track.tracker.is_forgotten(now, &self.timings),
            };
            // After a suspension, chitchat may still store the host. It would come back from there, as a live one.
            let is_stored = track.sample.newest_generation > 0;
            if is_due && !is_stored {
                forgotten.push(node_id.clone());
            }
        }
        for node_id in forgotten {
            tracing::debug!(host = %node_id, "forgetting a host that has been silent for long");
            let track = self.hosts.remove(&node_id);
            self.dropped.extend(track.and_then(|track| track.accepted).map(|accepted| accepted.host));
        }
        self.expire_vanished(now);
        self.expire_forgers(now);
    }

    fn others(&self) -> impl Iterator<Item = &TrackedHost> {
        self.hosts.iter().filter(|(node_id, _)| ***node_id != *self.own_node_id).map(|(_, track)| track)
    }

    /// Whether the initial records of all hosts have arrived. One digest lists all hosts, so two conditions suffice:
    /// another host is live, and the `host` record of the newest generation has arrived for every host that is up.
    fn is_synced(&self) -> bool {
        let complete = |track: &TrackedHost| {
            track.accepted.as_ref().is_some_and(|a| a.generation >= track.sample.newest_generation)
        };
        self.others().any(|track| track.sample.live_generation.is_some())
            && self.others().filter(|of| of.is_awaited && of.tracker.liveness().is_up()).all(complete)
    }

    fn is_alone(&self) -> bool {
        self.others().all(|track| match track.tracker.liveness() {
            Liveness::Expired => true,
            Liveness::Dead if track.is_ephemeral() => true,
            _ => track.is_removed(&self.view),
        })
    }

    /// Whether all other hosts have left or were removed, so that no seed is expected to answer.
    fn is_last_host(&self) -> bool {
        self.others().any(|track| !track.is_ephemeral())
            && self.others().all(|track| track.is_removed(&self.view))
    }
}

/// The fields of a host that `isolated`, `stale` and `reachable` depend on.
fn region_state(host: &Host) -> (Liveness, SocketAddr, bool, bool) {
    (
        host.liveness,
        host.address,
        host.records.host.restart_window_s.is_some(),
        host.source == RecordSource::Disk,
    )
}

/// Gossip addresses of the hosts that are alive or suspect.
fn reachable_hosts(own: &HostId, hosts: &OrdMap<HostId, Host>) -> Vec<SocketAddr> {
    let others = hosts.iter().filter(|(id, _)| *id != own);
    others
        .filter(|(_, host)| matches!(host.liveness, Liveness::Alive | Liveness::Suspect))
        .map(|(_, host)| host.address)
        .collect()
}

/// Whether this host expects at least two other hosts and reaches none. Hosts that are ephemeral, left gracefully or were
/// removed are not expected, so a region may shrink to one host.
fn is_isolated(own: &HostId, view: &View) -> bool {
    let others = view.hosts.iter().filter(|(id, _)| *id != own && !view.removed_hosts.contains_key(id));
    let mut others = others.map(|(_, host)| host);
    let expected = others
        .clone()
        .filter(|host| host.records.host.restart_window_s.is_none() && !host.records.host.ephemeral)
        .count();
    expected >= 2 && !others.any(|host| matches!(host.liveness, Liveness::Alive | Liveness::Suspect))
}

#[cfg(test)]
mod tests;
