//! This host as the others know it: starts its generation, and a new one if they ignore it, contacts them, and answers
//! their probes and snapshot requests.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tokio::time::Instant;

use super::GossipTask;
use super::partners::{FAN_OUT, RoutineRounds};
use crate::error::ADMISSION_BYTES_MAX;
use crate::id::HostId;
use crate::membership::probe::{self, ProbeResponse};
use crate::records::liveness::Liveness;
use crate::records::record::Record;
use crate::records::view::{Host, View};
use crate::replication::replica::{DigestForm, States, StoredState};
use crate::replication::snapshot::{self, Snapshot};

/// A seed that is not a live host of the view is contacted every Nth interval, so that parts of a region that are
/// unaware of each other can merge.
const SEED_PERIOD: u64 = 10;
/// Maximum number of seeds that a host contacts per interval while it hears nobody.
const SEEDS_AT_ONCE: usize = 8;
/// What is cached about forgotten hosts is dropped every Nth interval.
const CLEANUP_PERIOD: u64 = 1200;
/// A host that nobody calls contacts this many suspects per interval: `SUSPECT_DIGESTS_BYTES` divided by the size of one
/// digest, but at least `SUSPECTS_MIN`.
const SUSPECTS_MIN: usize = 8;
const SUSPECT_DIGESTS_BYTES: usize = 128 << 10;
const DIGEST_ENTRY_BYTES: usize = 48;
/// Number of hosts to request a snapshot from in one interval.
const SNAPSHOT_SOURCES: usize = 2;

impl GossipTask {
    pub(super) async fn answer_probe(&mut self, from: &HostId, address: SocketAddr) -> ProbeResponse {
        let generation = self.highest_seen(from).await;
        let (node_id, states) = (from.node_id(), self.replica.lock().await);
        let live = states.of_host(&node_id).filter(|state| states.timeout(*state).is_some());
        let duplicate = live.map(StoredState::address).find(|other| *other != address);
        let duplicate = duplicate.filter(|_| self.builder.is_live(&node_id, Instant::now()));
        let bytes = states.digest_bytes();
        let region_full = (generation.is_none() && bytes > ADMISSION_BYTES_MAX).then_some(bytes);
        ProbeResponse { generation, duplicate, region_full }
    }

    /// Returns one page of a snapshot, or why there is none.
    pub(super) async fn serve_snapshot(&mut self, to: SocketAddr, body: &[u8]) -> Vec<u8> {
        let others = self.informants(2 * SNAPSHOT_SOURCES);
        let states = self.replica.lock().await;
        self.read_states(&states);
        self.view_pending = true;
        self.snapshots.answer(to, body, &states, &self.builder, others.into_iter(), Instant::now())
    }

    /// Applies a snapshot that was fetched after gossip started.
    pub(super) async fn apply_snapshot(&mut self, snapshot: Snapshot) {
        let now = Instant::now();
        let mut states = self.replica.lock().await;
        if let Err(error) = snapshot.restore(&mut self.builder, &mut self.seals, now) {
            // Count the invalid seal, but do not treat the sender as a forger: it re-encoded the records, and their
            // owner may have encoded them differently.
            self.context.wire.counters().invalid_seal(snapshot.from, "snapshot", &error);
        }
        snapshot.apply(&mut states, &mut self.seals);
        self.admit(&states);
        self.read_states(&states);
        self.publish_view();
    }

    /// Starts the gossip rounds of one interval: with random reachable hosts, suspects, hosts that are down, and a
    /// seed. Contacting seeds and hosts that are down lets a region recover from a long partition.
    pub(super) fn contact_hosts(&mut self) {
        self.intervals += 1;
        if self.intervals.is_multiple_of(CLEANUP_PERIOD) {
            self.seals.retain_hosts(|node_id| self.builder.generation(node_id).is_some());
            self.removed.retain(|owner| self.builder.generation(&owner.node_id) == Some(owner.generation));
        }

        let view = self.builder.view().clone();
        let activity = self.rounds.take_activity();
        let routine =
            RoutineRounds::plan(&view, self.context.config.advertise, self.builder.reachable(), &activity);
        for address in routine.partners {
            self.rounds.start(address, routine.form);
        }
        for address in silent_hosts(&view) {
            self.rounds.start(address, DigestForm::Whole);
        }

        // Contact suspects directly. When a large region splits into small parts, the three random hosts are rarely
        // in the same part, so hosts that are still connected would declare each other dead.
        let now = Instant::now();
        let is_recovering = |host: &HostId| self.builder.is_live(&host.node_id(), now);
        let suspects = suspects(&view, now, self.context.config.timings.detection, is_recovering);
        let suspects = suspects.map(|address| (address, DigestForm::Whole));
        let late = self.builder.late(self.checked_at).map(|address| (address, routine.form));
        let count = suspects_max(view.hosts.len(), activity.callers.len());
        for (address, form) in suspects.chain(late).sample(&mut rand::rng(), count) {
            self.rounds.start(address, form);
        }

        let alone = self.builder.reachable().is_empty();
        if alone || !view.complete || self.intervals.is_multiple_of(SEED_PERIOD) {
            self.contact_seeds(&view, now);
        }
        if self.intervals.is_multiple_of(SEED_PERIOD)
            && let Some(address) = self.builder.memory().absent_hosts.choose(&mut rand::rng())
        {
            self.rounds.start(*address, DigestForm::Whole);
        }
        // Ask another host for this host's highest generation. chitchat stops spreading a dead generation long before
        // views drop it. A machine that took over a dead host's name during a partition, with a lower generation, would
        // otherwise be ignored and never find out. A host that ignores it cannot expand its short digests.
        let is_in_doubt = self.intervals.is_multiple_of(SEED_PERIOD) && self.rounds.take_disagreement();
        if (is_in_doubt || !self.higher_generations.is_empty())
            && self.generation_request.is_none()
            && let Some(address) = self.informants(1).first()
        {
            let (wire, generation_max) = (self.context.wire.clone(), self.context.config.generation_max());
            self.generation_request =
                Some(Box::pin(probe::highest_generation(wire, *address, generation_max)));
        }
        if !self.builder.is_complete() && self.snapshot_request.is_none() && !alone {
            let wire = self.context.wire.clone();
            let peers = self.informants(SNAPSHOT_SOURCES);
            let generation_max = self.context.config.generation_max();
            self.snapshot_request =
                Some(Box::pin(async move { snapshot::fetch(&*wire, peers, generation_max).await }));
        }
    }

    /// Starts rounds with seeds, and with a known host while the view is incomplete.
    fn contact_seeds(&self, view: &View, now: Instant) {
        let alone = self.builder.reachable().is_empty();
        let mut seeds = self.context.seeds.borrow().addresses.clone();
        // A host that is cut off tries all seeds, because another machine may have a removed host's address by now.
        if !alone || (view.remaining_hosts().count() == 1 && !view.seeds_unreachable) {
            for removed in view.removed_hosts.keys().filter_map(|host| view.hosts.get(host)) {
                seeds.remove(&removed.address);
            }
        }

        // After a restore, a seed may be the only host that runs. Among many known hosts, it would rarely be drawn.
        if !view.complete && !self.builder.hears_others(now) {
            for seed in std::mem::take(&mut seeds).into_iter().sample(&mut rand::rng(), SEEDS_AT_ONCE) {
                self.rounds.start(seed, DigestForm::Whole);
            }
        }

        let known = view.remaining_hosts().map(|(_, host)| host.address).filter(|_| !view.complete);
        // Skip a seed that is known to be alive. Otherwise all hosts of the region would keep contacting it.
        if let Some(address) = seeds.into_iter().chain(known).choose(&mut rand::rng())
            && !(view.complete && self.is_known_alive(address))
        {
            self.rounds.start(address, DigestForm::Whole);
        }
    }

    /// A remote host's seed is the address at which it reaches a relay, which may not be the one that the relay advertises.
    fn is_known_alive(&self, seed: SocketAddr) -> bool {
        let mut alive = self.builder.view().hosts.values().filter(|host| host.liveness == Liveness::Alive);
        self.builder.reachable().contains(&seed) || alive.any(|host| host.relay_addresses().contains(&seed))
    }

    /// Random hosts to ask about the whole region. A limited host is none, because it could leave out other networks' hosts.
    fn informants(&self, count: usize) -> Vec<SocketAddr> {
        let limited = self.builder.view().hosts.values().filter(|host| host.is_limited());
        let limited = BTreeSet::from_iter(limited.map(|host| host.address));
        let drawn = self.builder.reachable().sample(&mut rand::rng(), count + limited.len()).copied();
        drawn.filter(|address| !limited.contains(address)).take(count).collect()
    }

    /// Compares whole digests with a few random hosts, and returns how many were contacted.
    pub(super) fn contact_random_hosts(&self) -> usize {
        let chosen = self.builder.reachable().sample(&mut rand::rng(), FAN_OUT);
        let count = chosen.len();
        for address in chosen {
            self.rounds.start(*address, DigestForm::Whole);
        }
        count
    }
}

/// Picks one random host that is dead or restarting, and one that has expired. Picks them separately, so that many
/// decommissioned hosts do not delay the recovery from a short partition.
fn silent_hosts(view: &View) -> impl Iterator<Item = SocketAddr> {
    let groups: [&[Liveness]; 2] = [&[Liveness::Dead, Liveness::Restarting], &[Liveness::Expired]];
    groups.into_iter().filter_map(|group| {
        let hosts = view.hosts.iter().filter(|(_, host)| group.contains(&host.liveness));
        hosts
            .filter(|(id, _)| !view.removed_hosts.contains_key(id))
            .map(|(_, host)| host.address)
            .choose(&mut rand::rng())
    })
}

/// Number of suspects to contact in one interval. A host with several `callers` in the last one is not in a small part of the
/// region, and gets the heartbeats through them. Without this, overload causes suspicions, and those cause more load.
fn suspects_max(hosts: usize, callers: usize) -> usize {
    let alone = (SUSPECT_DIGESTS_BYTES / (DIGEST_ENTRY_BYTES * hosts.max(1))).max(SUSPECTS_MIN);
    (alone / (1 + callers).pow(2)).max(FAN_OUT)
}

/// Suspects, hosts that have been dead for less than `bound`, and dead hosts whose heartbeats have resumed.
fn suspects(
    view: &View,
    now: Instant,
    bound: Duration,
    is_recovering: impl Fn(&HostId) -> bool,
) -> impl Iterator<Item = SocketAddr> {
    let suspects = move |(id, host): &(&HostId, &Host)| match host.liveness {
        Liveness::Suspect => true,
        Liveness::Dead => host.down_since.is_some_and(|since| now < since + bound) || is_recovering(id),
        Liveness::Alive | Liveness::Restarting | Liveness::Expired => false,
    };
    view.hosts.iter().filter(suspects).map(|(_, host)| host.address)
}

/// Minimum time between new generations caused by forged heartbeats, in multiples of the maximum detection time.
const OUTRUN_PERIODS: u32 = 10;

/// Number of consecutive responses that must report a higher generation. A single report may be false.
const REPORTS_MIN: usize = 3;

impl GossipTask {
    /// Records the generation that another host reports for this host.
    pub(super) fn note_generation(&mut self, reported: Option<u64>) {
        match reported.filter(|reported| *reported > self.generation.load(Ordering::Relaxed)) {
            Some(higher) => self.higher_generations.push(higher),
            None => self.higher_generations.clear(),
        }
    }

    /// Whether other hosts report a higher generation of this host that is not live.
    pub(super) fn is_outdated(&self) -> bool {
        self.higher_generations.len() >= REPORTS_MIN
    }

    /// Whether this host uses or has accepted a generation that is invalid now, because its clock was set back.
    pub(super) fn has_future_generations(&self) -> bool {
        let newest = self.builder.newest_generation().max(self.generation.load(Ordering::Relaxed));
        newest > self.context.config.generation_max()
    }

    /// Adds a new generation to the view and pushes it to other hosts. Call after chitchat has started with that
    /// generation.
    pub(super) async fn begin_generation(&mut self, generation: u64) {
        self.generation.store(generation, Ordering::Relaxed);
        let now = Instant::now();
        self.builder.begin_generation(generation, self.context.config.advertise, now);
        self.eager.begin(now);
        self.removed.clear();
        let states = self.replica.lock().await;
        self.admit(&states);
        drop(states);
        self.check().await;
        self.push_own().await;
    }

    /// Publishes all records again in a higher generation, unless that happened recently.
    pub(super) async fn restart(&mut self) -> bool {
        let (now, detection) = (Instant::now(), self.context.config.timings.detection);
        // Other hosts keep each generation for a few minutes. Rate-limit restarts, so that an attacker who keeps
        // forging heartbeats cannot bloat the region's digests.
        let is_outrun = !self.ended && self.superseded.is_none() && !self.has_future_generations();
        let pause = if is_outrun { OUTRUN_PERIODS * detection } else { detection };
        if self.last_restart.is_some_and(|last| now < last + pause) {
            return false;
        }
        self.last_restart = Some(now);
        let previous = self.generation.load(Ordering::Relaxed);
        let own = self.context.config.identity.host.clone();
        let seen = self.highest_seen(&own).await;
        let reported = self.higher_generations.drain(..).min();
        let generation = self.context.config.generation_after([seen, reported, Some(previous)]);
        tracing::warn!(
            previous,
            generation,
            ended = self.ended,
            "restarting gossip with a new generation: other hosts are ignoring the current one, the clock was set back, or chitchat has stopped"
        );
        if let Err(error) = (self.context.persist)(generation) {
            tracing::error!(%error, "cannot store the new generation; retrying");
            return false;
        }
        self.replica.abort();
        match self.context.start_replica(&self.rounds, generation, &self.own).await {
            Ok(replica) => self.replica = replica,
            Err(error) => {
                tracing::error!(%error, "cannot start gossip; retrying");
                self.ended = true;
                return false;
            }
        }
        (self.ended, self.superseded) = (false, None);
        self.builder.void_generations_above(self.context.config.generation_max(), now);
        self.begin_generation(generation).await;
        true
    }

    pub(super) async fn highest_seen(&mut self, host: &HostId) -> Option<u64> {
        let node_id = host.node_id();
        let stored = self.replica.lock().await.of_host(&node_id).map(StoredState::generation).max();
        stored.max(self.builder.generation(&node_id))
    }
}

/// Whether a newer generation of this host exists that has a `host` record but is not live. Other hosts would use that
/// generation and ignore the current one.
pub(super) fn is_superseded(states: &States) -> bool {
    let own = states.own();
    let newer = states.of_host(own.node_id()).filter(|state| state.generation() > own.generation());
    let has_host_record = |state: &StoredState<'_>| {
        state.get("host").is_some_and(|value| Record::decode(own.node_id(), "host", value).is_ok())
    };
    newer.filter(has_host_record).last().is_some_and(|state| states.timeout(state).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::host;
    use crate::records::record::Record;
    use crate::records::view::{HostRecords, RecordSource};
    use std::sync::Arc;

    /// A view with one host per state. Each host's port is its position.
    fn view_of(states: impl IntoIterator<Item = Liveness>, down_since: Option<Instant>) -> View {
        let hosts = (0..).zip(states).map(|(port, liveness): (u16, _)| {
            let name = format!("h{port}");
            let Record::Host(record) = host(&name) else { unreachable!("expected a host record") };
            let records = HostRecords {
                host: record,
                networks: Default::default(),
                members: Default::default(),
                seal: None,
                limit: Default::default(),
            };
            let host = Host {
                generation: 1,
                version: 1,
                address: ([192, 0, 2, 2], port).into(),
                liveness,
                down_since,
                tunnel: crate::view::TunnelState::Unknown,
                line: None,
                source: RecordSource::Gossip,
                records: Arc::new(records),
            };
            (name.parse::<HostId>().unwrap(), host)
        });
        View { hosts: hosts.collect(), ..View::default() }
    }

    #[test]
    fn hosts_that_all_suspect_each_other_at_most_double_their_rounds() {
        for hosts in [20, 50, 200, 1000] {
            let mut rounds = 0;
            for _ in 0..3 {
                // On average, a host is called as often as it calls.
                rounds = FAN_OUT + suspects_max(hosts, rounds).min(hosts - 1);
            }
            assert!(rounds <= 2 * FAN_OUT, "{hosts} hosts: {rounds}");
            assert!(suspects_max(hosts, 0) >= SUSPECTS_MIN);
        }
    }

    #[test]
    fn a_dead_or_restarting_host_is_contacted_however_many_have_expired() {
        for liveness in [Liveness::Dead, Liveness::Restarting] {
            let view = view_of([Liveness::Alive, liveness].into_iter().chain([Liveness::Expired; 100]), None);
            let ports: Vec<u16> = silent_hosts(&view).map(|address| address.port()).collect();
            assert!(matches!(ports[..], [1, expired] if expired > 1), "{liveness:?}: {ports:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn suspects_and_recently_dead_or_recovering_hosts_are_contacted() {
        let (start, bound) = (Instant::now(), Duration::from_secs(6));
        let check = |liveness, silent_s: Option<u64>, expected: bool| {
            let view = view_of([liveness], silent_s.map(|ago| start - Duration::from_secs(ago)));
            let is_contacted = |is_recovering| suspects(&view, start, bound, |_| is_recovering).count() == 1;
            assert_eq!(is_contacted(false), expected, "{liveness:?} {silent_s:?}");
            assert_eq!(
                is_contacted(true),
                expected || liveness == Liveness::Dead,
                "{liveness:?} {silent_s:?}"
            );
        };
        check(Liveness::Alive, None, false);
        check(Liveness::Restarting, None, false);
        check(Liveness::Suspect, None, true);
        check(Liveness::Dead, Some(0), true);
        check(Liveness::Dead, Some(5), true);
        check(Liveness::Dead, Some(6), false);
        check(Liveness::Expired, Some(1000), false);
    }
}
