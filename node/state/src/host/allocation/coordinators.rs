//! Which host coordinates a resource, and whether this host is ready to be a coordinator. Pure.
//!
//! A host hands a resource over at once, and takes one over only after a delay. It stops coordinating the resource as
//! soon as it sees a live host that ranks higher. It takes over only after the previous coordinator has been down for
//! the stabilization period: by then, everything that coordinator granted is in every view.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use gossip::Limit;
use gossip::id::HostId;
use gossip::liveness::Liveness;
use gossip::view::{Host, RecordSource};
use tokio::time::Instant;

use super::resource::{Resource, hash, rank};
use super::view_changes::ViewChanges;

/// This host suspends its grants when another host returns, but at most once per host in this period. Without this
/// limit, a flapping host could keep the others from coordinating.
const SUSPENSION_PERIOD: Duration = Duration::from_secs(60);
/// So many stabilization periods after this host has joined, every stored host that is off has been declared dead, and
/// its successor has taken over.
const STARTUP_PERIODS: u32 = 4;

/// The hosts that can coordinate resources.
#[derive(Debug, Clone)]
pub struct Coordinators {
    local: HostId,
    local_hash: u64,
    local_limit: Limit,
    stabilization_period: Duration,
    others: BTreeMap<HostId, Candidate>,
    /// The hosts that are known only from this host's disk.
    unheard: BTreeSet<HostId>,
    /// Whether the agent has started with hosts from its disk.
    has_stored_hosts: bool,
    /// When the agent started.
    started: Instant,
    /// When this host published its record.
    published: Option<Instant>,
    /// Whether the view is complete, or there is no live host to supply the missing records.
    complete: bool,
    /// Whether all other hosts look dead because this host is isolated.
    isolated: bool,
    /// Whether this host has no seeds and knows no other host.
    alone: bool,
    /// The address of another machine that uses this host's name.
    duplicate: Option<SocketAddr>,
    /// When the current suspension ends. Until then this host grants nothing, because it may have missed other hosts'
    /// grants.
    suspended: Option<Instant>,
    /// When another host last became a candidate, or ceased to be one.
    last_handover: Option<Instant>,
    /// When the event loop last ran.
    last_run: Instant,
    /// When the suspension after the event loop's last stall ends.
    stall_recovery: Option<Instant>,
}

#[derive(Debug, Clone)]
struct Candidate {
    hash: u64,
    limit: Limit,
    generation: u64,
    eligible: bool,
    down_since: Option<Instant>,
    /// When this host last suspended its grants because the candidate came back.
    suspended: Option<Instant>,
}

/// Why this host cannot grant resources at the moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotReady {
    /// When the host will be ready, if that is known.
    pub until: Option<Instant>,
    /// A human-readable reason.
    pub reason: String,
}

impl Coordinators {
    /// Creates the initial state: this host has published nothing and has seen no other host.
    pub fn new(local: HostId, stabilization_period: Duration, now: Instant) -> Coordinators {
        let local_hash = hash(local.as_str().as_bytes());
        Coordinators {
            local,
            local_hash,
            local_limit: Limit::default(),
            stabilization_period,
            others: BTreeMap::new(),
            unheard: BTreeSet::new(),
            has_stored_hosts: false,
            started: now,
            published: None,
            complete: false,
            isolated: false,
            alone: false,
            duplicate: None,
            suspended: None,
            last_handover: None,
            last_run: now,
            stall_recovery: None,
        }
    }

    /// Sets this host's limit.
    #[must_use]
    pub fn within(self, local_limit: Limit) -> Coordinators {
        Coordinators { local_limit, ..self }
    }

    /// This host.
    pub fn local(&self) -> &HostId {
        &self.local
    }

    /// How long a coordinator must be down before another host takes over.
    pub fn stabilization_period(&self) -> Duration {
        self.stabilization_period
    }

    /// Records that this host has published its record.
    pub fn set_published(&mut self, now: Instant) {
        self.published = Some(now);
    }

    /// Suspends this host's grants if the event loop has not run for longer than the stabilization period, because the
    /// view may then be stale.
    pub fn detect_stall(&mut self, now: Instant) {
        if now > self.last_run + self.stabilization_period {
            self.suspended = Some(now + self.stabilization_period);
            self.stall_recovery = self.suspended;
        }
        self.last_run = now;
    }

    /// When this host may grant again after its last stall, if it has ever stalled.
    pub fn stall_recovery(&self) -> Option<Instant> {
        self.stall_recovery
    }

    /// Applies the changes of a new view.
    pub fn apply(&mut self, changes: &ViewChanges, now: Instant) {
        for change in &changes.hosts {
            if *change.host != self.local {
                self.update_host(change.host, change.new, now);
            }
        }

        // A host whose stored records have merely been confirmed is not among the changes.
        for id in self.unheard.clone() {
            let host = changes.view.hosts.get(&id);
            if !host.is_some_and(is_unheard) {
                self.update_host(&id, host, now);
            }
        }

        // Treat the view as complete if no other host is alive. Otherwise attaches would keep failing until the dead
        // hosts expire.
        self.complete = changes.view.complete
            || !self.others.values().any(|other| other.eligible && !other.limit.is_set());
        self.alone = changes.view.complete && !changes.view.seeds_unreachable && self.others.is_empty();
        self.duplicate = changes.view.duplicate_host;
        self.isolated = changes.view.isolated;
    }

    /// Adds, updates or removes a candidate. `host` is None if the view has forgotten it.
    fn update_host(&mut self, id: &HostId, host: Option<&Host>, now: Instant) {
        self.unheard.remove(id);
        let Some(host) = host else {
            self.others.remove(id);
            return;
        };

        if is_unheard(host) {
            self.unheard.insert(id.clone());
            self.has_stored_hosts = true;
        }

        if is_eligible(host) != self.others.get(id).is_some_and(|candidate| candidate.eligible) {
            self.last_handover = Some(now);
        }

        match self.others.get_mut(id) {
            // Before the join there are no grants to suspend.
            Some(candidate) if self.published.is_some() || !is_eligible(host) => {
                if candidate.update(host, self.stabilization_period, now) {
                    self.suspended = Some(now + self.stabilization_period);
                }
            }
            _ => _ = self.others.insert(id.clone(), Candidate::new(id, host, self.started)),
        }
    }

    /// Whether this host cannot reach any other host, in a region of three or more hosts.
    pub fn is_isolated(&self) -> bool {
        self.isolated
    }

    /// Checks whether this host may grant resources.
    pub fn check_ready(&self, now: Instant) -> Result<(), NotReady> {
        let not_ready = |until, reason: &str| Err(NotReady { until, reason: reason.to_owned() });
        if let Some(address) = self.duplicate {
            return not_ready(None, &format!("another machine at {address} is using this host's name"));
        }
        let Some(published) = self.published else {
            return not_ready(None, "this host has not joined the region");
        };
        if !self.complete {
            return not_ready(None, "this host does not have all records of the region; check its seeds");
        }
        let stable = self.stable_at(published);
        match self.suspended.filter(|until| *until > stable).unwrap_or(stable) {
            until if until <= now => Ok(()),
            until if until == stable => not_ready(Some(until), "this host has just joined the region"),
            until => not_ready(Some(until), "a partition has just healed, or this host stalled"),
        }
    }

    /// When the grants that other hosts made before this one joined have arrived, if they can arrive at all.
    fn stable_at(&self, published: Instant) -> Instant {
        // The only host of a region cannot have missed any grants, so it does not need to wait.
        if self.alone {
            return published;
        }

        if self.has_stored_hosts && self.unheard.len() == self.others.len() {
            // The unanswered probes before the join count as waiting. Hosts that start at the same time still get one
            // round of gossip to find each other.
            let gossip_interval = self.stabilization_period / 5;
            return (self.started + self.stabilization_period).max(published + gossip_interval);
        }

        published + self.stabilization_period
    }

    /// Whether a coordinator may have been off since before this agent started. Agents that start together confirm each
    /// other's stored hosts, so only the failure detector can tell.
    pub fn is_starting_up(&self, now: Instant) -> bool {
        let startup = STARTUP_PERIODS * self.stabilization_period;
        self.has_stored_hosts && self.published.is_some_and(|published| now < published + startup)
    }

    /// Whether resources have changed their coordinator so recently that the new one may not grant them yet. It may have
    /// learned of the change later than this host.
    pub fn is_handing_over(&self, now: Instant) -> bool {
        self.last_handover.is_some_and(|at| now < at + 2 * self.stabilization_period)
    }

    /// The coordinator of a resource: the live host with the highest rank.
    pub fn coordinator_of(&self, resource: &Resource) -> &HostId {
        let hash = resource.hash();
        let others =
            self.others.iter().filter(|(_, other)| other.eligible && resource.is_within(&other.limit));
        let others = others.map(|(host, candidate)| (rank(hash, candidate.hash), host));
        others.chain(self.local_rank(resource, hash)).max().map_or(&self.local, |(_, host)| host)
    }

    /// None if this host's limit excludes the resource.
    fn local_rank(&self, resource: &Resource, hash: u64) -> Option<(u64, &HostId)> {
        resource.is_within(&self.local_limit).then(|| (rank(hash, self.local_hash), &self.local))
    }

    /// Whether this host coordinates a resource now: it outranks every host that is live or was live within the
    /// stabilization period.
    pub fn coordinates(&self, resource: &Resource, now: Instant) -> bool {
        let recently = |down: Instant| now < down + self.stabilization_period;
        let blocks = |other: &Candidate| other.eligible || other.down_since.is_some_and(recently);
        self.check_ready(now).is_ok() && !self.ranked_higher(resource).any(blocks)
    }

    /// How long until this host takes a resource over from the hosts that outrank it and went down recently. Zero if
    /// there are none.
    pub fn time_until_takeover(&self, resource: &Resource, now: Instant) -> Duration {
        let down = self.ranked_higher(resource).filter(|other| !other.eligible);
        let last_down = down.filter_map(|other| other.down_since).max();
        last_down.map_or(Duration::ZERO, |at| (at + self.stabilization_period).saturating_duration_since(now))
    }

    /// Whether this host outranks all known hosts, dead or alive, for a resource. If so, no host across a
    /// partition prefers the same resource.
    pub fn outranks_all(&self, resource: &Resource) -> bool {
        self.ranked_higher(resource).next().is_none()
    }

    /// The hosts, dead or alive, that outrank this host for a resource.
    fn ranked_higher(&self, resource: &Resource) -> impl Iterator<Item = &Candidate> {
        let hash = resource.hash();
        let local = self.local_rank(resource, hash);
        let higher = self.others.iter().filter(move |(host, other)| {
            Some((rank(hash, other.hash), *host)) > local && resource.is_within(&other.limit)
        });
        higher.map(|(_, candidate)| candidate)
    }
}

impl Candidate {
    fn new(id: &HostId, host: &Host, agent_started: Instant) -> Candidate {
        Candidate {
            hash: hash(id.as_str().as_bytes()),
            limit: host.records.limit.clone(),
            generation: host.generation,
            eligible: is_eligible(host),
            // A host that was dead before this agent started may still be acting as a coordinator on the other side of
            // a partition.
            down_since: host.down_since.or(is_unheard(host).then_some(agent_started)),
            suspended: None,
        }
    }

    /// Updates the candidate. Returns whether this host must suspend its grants because the candidate has returned from
    /// a partition, during which it may have granted resources. A partition is assumed if the candidate was down for
    /// the stabilization period and did not restart.
    fn update(&mut self, host: &Host, stabilization_period: Duration, now: Instant) -> bool {
        let eligible = is_eligible(host);
        let was_down_long = self.down_since.is_some_and(|since| now >= since + stabilization_period);
        let returns = eligible && !self.eligible && host.generation == self.generation && was_down_long;
        self.limit = host.records.limit.clone();
        // A suspension delays all networks, so a limited host causes none.
        let suspends =
            returns && !host.is_limited() && self.suspended.is_none_or(|at| now >= at + SUSPENSION_PERIOD);
        if suspends {
            self.suspended = Some(now);
        }
        if self.eligible && !eligible {
            self.down_since = Some(now);
        }
        if eligible {
            self.generation = host.generation;
        }
        self.eligible = eligible;
        suspends
    }
}

/// Whether a host can be a coordinator. A restarting host cannot: its agent has stopped.
fn is_eligible(host: &Host) -> bool {
    matches!(host.liveness, Liveness::Alive | Liveness::Suspect) && !is_unheard(host)
}

/// Whether no news about a host has arrived since this agent started. The host may be off, whatever its liveness says.
fn is_unheard(host: &Host) -> bool {
    host.source == RecordSource::Disk
}
