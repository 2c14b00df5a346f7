//! Liveness of other hosts, derived from their heartbeats. Pure: the caller passes the local monotonic time.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The state of another host as seen by this agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Liveness {
    /// Its heartbeats are arriving, or it is too new to tell.
    Alive,
    /// Its agent stopped gracefully and is expected back; the containers keep running.
    Restarting,
    /// Its heartbeat is overdue. DNS lists its members last.
    Suspect,
    /// No heartbeats. Its members are in DNS only while its tunnel answers; their tunnels and addresses are kept.
    Dead,
    /// Dead for a long time. Its tunnels are removed unless they have answered lately; its claims are retained.
    Expired,
}

impl Liveness {
    /// Whether the host's agent is heard, or is expected to be soon.
    pub fn is_up(self) -> bool {
        matches!(self, Liveness::Alive | Liveness::Restarting | Liveness::Suspect)
    }

    /// The name in metrics, JSON and the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Liveness::Alive => "alive",
            Liveness::Restarting => "restarting",
            Liveness::Suspect => "suspect",
            Liveness::Dead => "dead",
            Liveness::Expired => "expired",
        }
    }
}

/// Failure detection timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// How long a dead host must send heartbeats before it is alive again. Coordinators wait equally long before they
    /// take over. 5 gossip intervals.
    pub stabilization: Duration,
    /// Time after which a crashed host counts as dead, and by which a new host's heartbeats must arrive. 12 gossip
    /// intervals.
    pub detection: Duration,
    /// The minimum silence before a host can be declared dead. By itself, chitchat declares a host dead after eight
    /// times the mean interval between its recent heartbeats. That is too early if the heartbeats were frequent.
    pub silence_min: Duration,
    /// How long a host is dead before it expires. 15 min.
    pub expiry: Duration,
    /// How long an expired host is remembered. 24 h.
    pub retention: Duration,
    /// Upper limit for the restart window that a host announces. 120 s.
    pub restart_window_max: Duration,
    /// How long the claim of a vanished member is retained. 120 s.
    pub claim_retention: Duration,
    /// How long chitchat keeps a dead generation. It gossips the generation for the first half of that time. 4 min.
    pub grace: Duration,
}

impl Timings {
    /// The defaults for a gossip interval.
    pub fn of(interval: Duration) -> Self {
        // A long interval implies a large region. There, a crashed host's last heartbeats circulate for seconds and
        // delay detection, so fewer intervals of silence are required.
        let silence_min = (8 * interval).min((23 * interval / 4).max(Duration::from_secs(4)));
        Self {
            stabilization: 5 * interval,
            // Measured with chitchat's phi of 8: 6 s at 500 ms, 12 s at 1 s.
            detection: 12 * interval,
            silence_min,
            expiry: Duration::from_secs(15 * 60),
            retention: Duration::from_secs(24 * 3600),
            restart_window_max: Duration::from_secs(120),
            claim_retention: Duration::from_secs(120),
            grace: Duration::from_secs(4 * 60),
        }
    }

    /// The time between a remote host's rounds. Its heartbeats pause for three of these when its relay dies, and it is a
    /// suspect after four. One gossip interval by default.
    pub(crate) fn partner_period(&self) -> Duration {
        self.silence_min / 8
    }

    /// Corrects chitchat's timeout between two hosts of which one is remote. With a single partner, heartbeats come half as
    /// often, which would double the time until a death is noticed.
    pub(crate) fn remote_timeout(&self, timeout: Duration) -> Duration {
        timeout.min(self.silence_min).max(timeout / 2)
    }
}

/// One reading of a host's heartbeat from chitchat, across all of the host's generations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HeartbeatSample {
    /// The newest generation that chitchat's failure detector considers live.
    pub(crate) live_generation: Option<u64>,
    /// The heartbeat of that generation.
    pub(crate) heartbeat: u64,
    /// The failure detector's timeout for that generation.
    pub(crate) timeout: Option<Duration>,
    /// The newest generation, live or not.
    pub(crate) newest_generation: u64,
    /// The restart window from the host's record. Set if its agent stopped gracefully.
    pub(crate) restart_window_s: Option<u32>,
}

impl HeartbeatSample {
    /// Adds one generation. It is live if it has a `timeout`.
    pub(crate) fn add(&mut self, generation: u64, heartbeat: u64, timeout: Option<Duration>) {
        if timeout.is_some() && self.live_generation.is_none_or(|live| live < generation) {
            (self.live_generation, self.heartbeat, self.timeout) = (Some(generation), heartbeat, timeout);
        }
        self.newest_generation = self.newest_generation.max(generation);
    }
}

/// Tracks one host's heartbeats.
#[derive(Debug, Clone)]
pub(crate) struct LivenessTracker {
    liveness: Liveness,
    generation: u64,
    /// When the host or this agent started. No heartbeats are required until the detection time has passed.
    started_at: Instant,
    /// The last heartbeat, as (generation, heartbeat).
    heartbeat: Option<(u64, u64)>,
    heartbeat_at: Instant,
    /// The failure detector's timeout in the last sample.
    timeout: Option<Duration>,
    /// When the host itself last sent something. That counts as a heartbeat, because a forged heartbeat can mask the
    /// real ones.
    contact_at: Option<Instant>,
    /// Start of the current run of heartbeats: chitchat has considered the host live ever since, and heartbeats have
    /// never paused for half a stabilization period.
    live_since: Option<Instant>,
    /// When its agent stopped gracefully.
    stopped_at: Option<Instant>,
    down_since: Option<Instant>,
}

impl LivenessTracker {
    /// Creates a tracker for a host that is alive.
    pub(crate) fn new(generation: u64, now: Instant) -> Self {
        Self {
            liveness: Liveness::Alive,
            generation,
            started_at: now,
            heartbeat: None,
            heartbeat_at: now,
            timeout: None,
            contact_at: None,
            live_since: None,
            stopped_at: None,
            down_since: None,
        }
    }

    /// Creates a tracker for a host that another agent, or a previous run of this agent, declared dead.
    pub(crate) fn down(generation: u64, since: Instant, now: Instant, timings: &Timings) -> Self {
        let mut tracker = Self { down_since: Some(since), heartbeat_at: since, ..Self::new(generation, now) };
        // Any restart window ended before the host was declared dead.
        tracker.stopped_at = since.checked_sub(timings.restart_window_max);
        tracker.liveness = tracker.dead_or_expired(now, timings);
        tracker
    }

    /// Restarts the detection time of a host that is up, because this agent could not receive heartbeats until now.
    pub(crate) fn restart_detection(&mut self, now: Instant) {
        if self.down_since.is_none() {
            self.started_at = now;
        }
    }

    /// Call when a message arrives directly from the host.
    pub(crate) fn record_contact(&mut self, now: Instant) {
        self.contact_at = Some(now);
    }

    /// The result of the last [`update`](Self::update).
    pub(crate) fn liveness(&self) -> Liveness {
        self.liveness
    }

    /// The newest generation seen.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// When the host went down.
    pub(crate) fn down_since(&self) -> Option<Instant> {
        self.down_since
    }

    /// When the host fell silent, if it is down. Each heartbeat postpones the host's expiry.
    pub(crate) fn silent_since(&self) -> Option<Instant> {
        self.down_since.map(|since| since.max(self.heartbeat_at))
    }

    /// Whether any heartbeat has arrived.
    pub(crate) fn has_heartbeat(&self) -> bool {
        self.heartbeat.is_some()
    }

    /// Whether heartbeats are arriving, even if the host does not count as alive yet.
    ///
    /// Checks chitchat's timeout here, because chitchat checks it only every five intervals. Caps the timeout at the
    /// detection time: infrequent heartbeats would otherwise make it too long.
    pub(crate) fn is_live(&self, now: Instant, timings: &Timings) -> bool {
        let timeout = self.timeout.map_or(timings.detection, |timeout| timeout.min(timings.detection));
        self.live_since.is_some() && now < self.heartbeat_at + timeout
    }

    /// Whether the host is still alive, but half of chitchat's timeout has passed, or two and a half partner periods. Gossip
    /// is random, so that happens to healthy hosts too. A direct contact then keeps them from being suspected.
    pub(crate) fn is_late(&self, now: Instant, timings: &Timings) -> bool {
        let Some(timeout) = self.timeout else { return false };
        let silence = (timeout / 2).min(timings.partner_period() * 5 / 2);
        self.liveness == Liveness::Alive && now >= self.heartbeat_at + silence
    }

    /// Whether the host has been dead for long enough to be removed if it is ephemeral: by default, for 5 min.
    pub(crate) fn is_abandoned(&self, now: Instant, timings: &Timings) -> bool {
        self.silent_since().is_some_and(|since| now >= since + timings.expiry / 3)
    }

    /// Whether the host expired so long ago that it is forgotten.
    pub(crate) fn is_forgotten(&self, now: Instant, timings: &Timings) -> bool {
        self.silent_since().is_some_and(|since| now >= since + timings.expiry + timings.retention)
    }

    /// Adds a sample and returns the new liveness.
    pub(crate) fn update(&mut self, sample: &HeartbeatSample, now: Instant, timings: &Timings) -> Liveness {
        self.record(sample, now, timings);
        self.liveness = self.evaluate(sample, now, timings);
        self.down_since = if self.liveness.is_up() { None } else { self.down_since.or(Some(now)) };
        self.liveness
    }

    fn record(&mut self, sample: &HeartbeatSample, now: Instant, timings: &Timings) {
        if sample.newest_generation > self.generation {
            self.generation = sample.newest_generation;
            // chitchat lists each new generation as dead at first, so a host that was up stays up meanwhile. A host
            // that was down has to send heartbeats first.
            self.restart_detection(now);
        }
        self.timeout = sample.timeout;
        let heartbeat = sample.live_generation.map(|generation| (generation, sample.heartbeat));
        let has_new_contact = self.contact_at.is_some_and(|at| at > self.heartbeat_at);
        // The sample can be lower than the stored heartbeat if chitchat still considers an older generation live.
        if heartbeat > self.heartbeat || has_new_contact {
            // A single old heartbeat that arrives late, as after a partition, does not extend the previous run.
            if now >= self.heartbeat_at + timings.stabilization / 2 {
                self.live_since = None;
            }
            (self.heartbeat, self.heartbeat_at) = (heartbeat.max(self.heartbeat), now);
        }
        let has_recent_contact = self.contact_at.is_some_and(|at| now < at + timings.stabilization / 2);
        let is_live = heartbeat.is_some() || has_recent_contact;
        self.live_since = is_live.then(|| self.live_since.unwrap_or(now));
        self.stopped_at = sample.restart_window_s.and_then(|_| self.stopped_at.or(Some(now)));
    }

    fn evaluate(&self, sample: &HeartbeatSample, now: Instant, timings: &Timings) -> Liveness {
        if let (Some(seconds), Some(stopped_at)) = (sample.restart_window_s, self.stopped_at) {
            // The agent has stopped, so ignore any heartbeats that are still circulating.
            let window = Duration::from_secs(seconds.into()).min(timings.restart_window_max);
            let is_open = now < stopped_at + window;
            return if is_open { Liveness::Restarting } else { self.dead_or_expired(now, timings) };
        }
        // A suspect's members get no new connections, so a short timeout only makes the host `is_late`.
        let is_overdue = now >= self.heartbeat_at + timings.silence_min / 2;
        if self.sends_heartbeats(now, timings) {
            return if is_overdue { Liveness::Suspect } else { Liveness::Alive };
        }
        if self.down_since.is_none() && now < self.started_at + timings.detection {
            // Detection has just started, so the host is not dead yet. A suspect stays suspect until it is heard
            // from.
            let has_fallen_silent = is_overdue && self.heartbeat_at > self.started_at;
            return if has_fallen_silent || self.liveness == Liveness::Suspect {
                Liveness::Suspect
            } else {
                Liveness::Alive
            };
        }
        if self.down_since.is_none() && self.has_heartbeat() && now < self.heartbeat_at + timings.silence_min
        {
            return Liveness::Suspect;
        }
        self.dead_or_expired(now, timings)
    }

    fn sends_heartbeats(&self, now: Instant, timings: &Timings) -> bool {
        match (self.down_since, self.live_since) {
            // A host that is down must keep sending heartbeats for a whole stabilization period. This filters out the
            // old heartbeats of dead hosts, which circulate briefly after a partition.
            (Some(_), Some(since)) => {
                now >= since + timings.stabilization && now < self.heartbeat_at + timings.stabilization / 2
            }
            (None, _) => self.is_live(now, timings),
            (_, None) => false,
        }
    }

    fn dead_or_expired(&self, now: Instant, timings: &Timings) -> Liveness {
        match self.silent_since() {
            Some(since) if now >= since + timings.expiry => Liveness::Expired,
            _ => Liveness::Dead,
        }
    }
}

#[cfg(test)]
mod tests;
