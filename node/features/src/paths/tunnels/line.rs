//! The loss and the outages of the line to one host, and when to measure them. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use netplumb::kernel::{BurstReplies, ProbePair, TunnelAnswer};
use tokio::time::Instant;

use crate::paths::report::LineFault;

/// The pings of a burst, and the time between them.
pub(super) const BURST_PINGS: u16 = 50;
pub(super) const PING_PAUSE: Duration = Duration::from_millis(20);

/// The share of lost round trips that makes a line bad. A loss of 2 % in each direction gives 4 %, and one of 10 % gives 19 %.
const LOSS_MIN: f64 = 0.11;
/// The same if round trips have become longer, but steady. That may be a detour, or a queue that never drains.
const DELAYED_LOSS_MIN: f64 = 0.3;
/// How long a lost packet starts no burst, after one that could tell nothing.
const REST: Duration = Duration::from_secs(20);
/// How many pings must be lost, so that chance does not make a line bad.
const LOST_PINGS_MIN: u32 = 30;
/// How many bursts count.
const BURSTS_MAX: usize = 6;
/// How many pings must show that a line is better than a bad one.
const WITNESS_PINGS_MIN: u32 = 2 * BURST_PINGS as u32;

/// So many pings that are lost in a row are an outage, and no loss.
const OUTAGE_PINGS: usize = 20;
/// The same for the attempts of a probe.
const OUTAGE_ATTEMPTS: u32 = 2;
/// So many outages within [`MEMORY`] make a line bad.
const OUTAGES_MIN: usize = 3;
/// How long a line is measured after an outage, because probes would miss the next short one.
const WATCH: Duration = Duration::from_secs(10);
/// After an outage of this length, the host was down, and its line has no history.
const OUTAGE_MAX: Duration = Duration::from_secs(60);
/// How far apart the lines to two hosts may notice the same outage.
const OUTAGE_SKEW: Duration = Duration::from_secs(3);
/// How long bursts and outages count.
const MEMORY: Duration = Duration::from_secs(120);

/// How long a bad line must be steady. Each relapse doubles this, up to [`DOUBLINGS_MAX`] times.
const STEADY_MIN: Duration = Duration::from_secs(20);
const DOUBLINGS_MAX: u32 = 4;
/// A fault within this time after the last one is a relapse.
const RELAPSE_WINDOW: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Line {
    /// The members between which the latest probe was answered. None if it was lost.
    pair: Option<ProbePair>,
    has_answered: bool,
    /// How many probes in a row were answered only by a ping.
    pings_only: u32,
    shortest_round_trip: Option<Duration>,
    /// The latest bursts, oldest first.
    bursts: VecDeque<BurstResult>,
    bursts_due: u32,
    /// Whether the last ping of a burst was lost, and no probe has followed yet. An outage may have begun.
    ends_in_loss: bool,
    /// When each outage was noticed.
    outages: VecDeque<Instant>,
    /// When the outage was noticed that has not ended.
    out_since: Option<Instant>,
    /// Whether gossip has listed the host as dead since the last answered probe.
    pub(super) was_dead: bool,
    watched_until: Option<Instant>,
    rests_until: Option<Instant>,
    /// When a burst last found the line full.
    full_at: Option<Instant>,
    pub(super) spell: Option<BadSpell>,
    relapses: u32,
    recovered_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct BurstResult {
    at: Instant,
    count: PingCount,
    delay: AddedDelay,
}

/// How the round trips of a burst compare with the shortest of its line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddedDelay {
    None,
    Steady,
    /// The packets wait in a queue, so the line is full. Bulk transfers can make it drop half of the pings, and moving its
    /// calls would only fill the next line.
    Varying,
}

#[derive(Clone, Copy, Default)]
struct PingCount {
    sent: u32,
    lost: u32,
}

/// What an answered probe has lost.
pub(super) struct ProbeLoss {
    /// Whether the line may have lost a packet.
    pub(super) is_suspicious: bool,
    /// How many attempts the line has lost.
    pub(super) lost_attempts: u32,
}

/// The time for which a line is bad.
#[derive(Clone, Copy)]
pub(super) struct BadSpell {
    pub(super) fault: LineFault,
    pub(super) since: Instant,
    /// The loss when the fault last showed.
    loss: f64,
    last_seen: Instant,
    /// Whether the line is known to be worse than another, so that calls avoid its host.
    pub(super) is_singled_out: bool,
}

impl PingCount {
    fn loss(self) -> f64 {
        f64::from(self.lost) / f64::from(self.sent.max(1))
    }
}

impl BurstResult {
    /// The loss that is too much for this line.
    fn loss_min(&self) -> f64 {
        match self.delay {
            AddedDelay::None => LOSS_MIN,
            AddedDelay::Steady => DELAYED_LOSS_MIN,
            AddedDelay::Varying => f64::INFINITY,
        }
    }

    /// Whether the line may be bad. The bar is lower than for the verdict, because one burst is a small sample.
    fn is_doubtful(&self) -> bool {
        self.count.loss() >= self.loss_min() * 2.0 / 3.0
    }

    fn is_lossy(&self) -> bool {
        self.count.loss() >= self.loss_min()
    }
}

fn is_delayed(round_trip: Duration, shortest: Duration) -> bool {
    round_trip > shortest * 5 / 4 + Duration::from_millis(5)
}

impl Line {
    pub(super) fn record_answer(&mut self, answer: &TunnelAnswer, loss: ProbeLoss, now: Instant) {
        self.forget_old(now);
        let shortest = self.note_round_trip(answer.round_trip);

        self.ends_in_loss = false;
        // A full line loses a few packets in a row by chance, and the answer may find its queue drained.
        let was_full = self.full_at.is_some_and(|at| now < at + MEMORY);
        if loss.lost_attempts >= OUTAGE_ATTEMPTS && !was_full && !is_delayed(answer.round_trip, shortest) {
            self.begin_outage(now);
        }

        // When a partition heals, all its lines end their first outage. They need no bursts: gossip would notice the next.
        let ends_partition = self.was_dead && self.out_since.is_some() && self.outages.len() == 1;
        self.was_dead = false;
        if ends_partition {
            self.out_since = None;
        } else {
            self.end_outage(now);
        }

        // A datagram that is never answered is no chance loss.
        let lacks_udp_again = self.pings_only > 0 && !answer.has_udp && answer.lost_attempts == 0;
        let is_resting = self.rests_until.is_some_and(|until| now < until);
        let has_loss = loss.is_suspicious && !ends_partition && !lacks_udp_again && !is_resting;
        if has_loss || self.spell.is_some() {
            self.measure(1);
        }
        self.pings_only = if answer.has_udp { 0 } else { self.pings_only.saturating_add(1) };
        self.has_answered = true;
        self.pair = Some(answer.pair.clone());
    }

    pub(super) fn record_lost_probe(&mut self, now: Instant) {
        self.forget_old(now);
        self.pair = None;
        self.ends_in_loss = false;
        if self.has_answered {
            self.begin_outage(now);
        }
        if self.out_since.is_some_and(|since| now >= since + OUTAGE_MAX) {
            *self = Line::default();
        }
    }

    pub(super) fn record_burst(&mut self, replies: &BurstReplies, now: Instant) {
        self.ends_in_loss = replies.last().is_some_and(Option::is_none);
        let mut round_trips = Vec::from_iter(replies.iter().flatten().copied());
        round_trips.sort();
        let Some(median) = round_trips.get(round_trips.len() / 2).copied() else {
            // Something may drop only pings. If the line is down, the next probe finds that.
            self.rests_until = Some(now + REST);
            self.ends_in_loss &= self.spell.is_none();
            self.end_spell_if_steady(now);
            return;
        };

        let mut count = PingCount::default();
        for run in replies.chunk_by(|one, next| one.is_some() == next.is_some()) {
            let length = run.len() as u32;
            if run[0].is_some() {
                self.end_outage(now);
                count.sent += length;
            } else if run.len() >= OUTAGE_PINGS {
                self.begin_outage(now);
            } else {
                count.sent += length;
                count.lost += length;
            }
        }

        let shortest = self.note_round_trip(round_trips[0]);
        let delay = if !is_delayed(median, shortest) {
            AddedDelay::None
        } else if median - round_trips[0] < (median - shortest) / 100 {
            AddedDelay::Steady
        } else {
            self.rests_until = Some(now + REST);
            self.full_at = Some(now);
            AddedDelay::Varying
        };
        self.add_burst(BurstResult { at: now, count, delay });
    }

    /// Returns the shortest round trip so far.
    fn note_round_trip(&mut self, round_trip: Duration) -> Duration {
        let shortest = self.shortest_round_trip.map_or(round_trip, |shortest| shortest.min(round_trip));
        *self.shortest_round_trip.insert(shortest)
    }

    fn add_burst(&mut self, burst: BurstResult) {
        // The bursts from before a fault would hide it, and understate its loss.
        if self.spell.is_none() && burst.is_doubtful() && !self.is_doubtful() {
            self.bursts.clear();
        }
        if self.bursts.len() == BURSTS_MAX {
            self.bursts.pop_front();
        }
        self.bursts.push_back(burst);

        let total = self.count_since(None);
        let is_new_fault =
            self.bursts.len() >= 2 && total.lost >= LOST_PINGS_MIN && total.loss() >= burst.loss_min();
        let is_lasting_fault = self.spell.is_some() && total.loss() >= burst.loss_min() * 2.0 / 3.0;
        if burst.is_doubtful() && (is_new_fault || is_lasting_fault) {
            self.note_fault(burst.at);
        }

        self.end_spell_if_steady(burst.at);
        if self.spell.is_none() && (burst.is_doubtful() || self.is_watched(burst.at)) {
            self.measure(1);
        }
    }

    fn end_spell_if_steady(&mut self, now: Instant) {
        let steady_min = STEADY_MIN * 2_u32.pow(self.relapses);
        let Some(ended) = self.spell.take_if(|spell| now >= spell.last_seen + steady_min) else { return };

        self.recovered_at = Some(now);
        // The loss has caused them, and they would cast doubt on a line that is well again.
        if ended.fault == LineFault::Loss {
            self.outages.clear();
        }
    }

    fn begin_outage(&mut self, now: Instant) {
        if self.out_since.is_none() {
            self.out_since = Some(now);
            self.outages.push_back(now);
        }
        if self.outages.len() >= OUTAGES_MIN || self.spell.is_some() {
            self.note_fault(now);
        }
    }

    fn end_outage(&mut self, now: Instant) {
        if self.out_since.take().is_some() {
            self.watched_until = Some(now + WATCH);
            self.measure(1);
        }
    }

    fn note_fault(&mut self, now: Instant) {
        let loss = self.count_since(None).loss();
        // Heavy loss causes short outages too.
        let is_lossy = self.bursts.len() >= 2 && self.bursts.iter().all(BurstResult::is_doubtful);
        let is_flapping = self.outages.len() >= OUTAGES_MIN && !is_lossy;
        let fault = if is_flapping { LineFault::Flapping } else { LineFault::Loss };

        let Some(spell) = &mut self.spell else {
            let is_relapse = self.recovered_at.is_some_and(|at| now < at + RELAPSE_WINDOW);
            self.relapses = if is_relapse { DOUBLINGS_MAX.min(self.relapses + 1) } else { 0 };
            self.spell = Some(BadSpell { fault, since: now, loss, last_seen: now, is_singled_out: false });
            return;
        };
        spell.last_seen = now;
        // The spell keeps the name and the figure of what was last seen to be bad.
        if is_flapping || self.bursts.back().is_some_and(BurstResult::is_lossy) {
            spell.fault = fault;
            spell.loss = loss;
        }
    }

    fn forget_old(&mut self, now: Instant) {
        self.bursts.retain(|burst| now < burst.at + MEMORY);
        self.outages.retain(|at| now < *at + MEMORY);
    }

    fn count_since(&self, since: Option<Instant>) -> PingCount {
        let mut total = PingCount::default();
        for burst in self.bursts.iter().filter(|burst| Some(burst.at) >= since) {
            total.sent += burst.count.sent;
            total.lost += burst.count.lost;
        }
        total
    }

    /// Asks for at least so many more bursts.
    pub(super) fn measure(&mut self, bursts: u32) {
        self.bursts_due = self.bursts_due.max(bursts);
    }

    pub(super) fn wants_burst(&self) -> bool {
        self.bursts_due > 0 && self.pair.is_some()
    }

    /// Returns the members between which to send it.
    pub(super) fn start_burst(&mut self) -> Option<ProbePair> {
        self.bursts_due = self.bursts_due.saturating_sub(1);
        self.pair.clone()
    }

    pub(super) fn measured_at(&self) -> Option<Instant> {
        self.bursts.back().map(|burst| burst.at)
    }

    /// Whether the next probe should follow the burst at once.
    pub(super) fn is_under_study(&self) -> bool {
        self.bursts_due > 0 || self.ends_in_loss
    }

    fn is_doubtful(&self) -> bool {
        self.bursts.back().is_some_and(BurstResult::is_doubtful)
    }

    fn is_watched(&self, now: Instant) -> bool {
        self.watched_until.is_some_and(|until| now < until)
    }

    /// Whether the line has answered lately, and so can be compared with others.
    pub(super) fn is_in_use(&self) -> bool {
        self.has_answered
    }

    /// Whether pings pass, but datagrams are not answered. Loss would explain that too.
    pub(super) fn lacks_udp(&self) -> bool {
        self.pings_only >= 2 && self.loss() < LOSS_MIN
    }

    pub(super) fn is_avoided(&self) -> bool {
        self.spell.is_some_and(|spell| spell.is_singled_out)
    }

    /// Whether other lines have to be measured too, to tell whose fault this one's is.
    pub(super) fn needs_witnesses(&self, now: Instant) -> bool {
        // A comparison covers the last two outages, so the first needs no witnesses.
        let may_flap = self.is_watched(now) && self.outages.len() > 1;
        !self.is_avoided() && (self.bursts.back().is_some_and(BurstResult::is_lossy) || may_flap)
    }

    /// Whether the line looks bad, and the next bursts will tell.
    pub(super) fn awaits_verdict(&self) -> bool {
        self.spell.is_none() && self.pair.is_some() && self.bursts.back().is_some_and(BurstResult::is_lossy)
    }

    /// Whether this line was clearly better than the `bad` one while that one's fault last showed.
    pub(super) fn is_better_than(&self, bad: &Line) -> bool {
        let Some(spell) = bad.spell else { return false };
        let is_flapping = spell.fault == LineFault::Flapping;
        let since = if is_flapping {
            bad.outages.iter().rev().nth(1).copied()
        } else {
            bad.bursts.front().map(|burst| burst.at).filter(|_| bad.is_doubtful())
        };
        let Some(since) = since else { return false };
        let loss_max = if is_flapping { LOSS_MIN } else { spell.loss / 4.0 };

        let count = self.count_since(Some(since));
        let had_outage = self.out_since.is_some() || self.outages.iter().any(|at| *at + OUTAGE_SKEW >= since);
        !had_outage && count.sent >= WITNESS_PINGS_MIN && count.loss() <= loss_max
    }

    /// The share of round trips that the latest bursts have lost.
    pub(super) fn loss(&self) -> f64 {
        match self.spell {
            Some(spell) if spell.fault == LineFault::Loss => spell.loss,
            _ => self.count_since(None).loss(),
        }
    }

    pub(super) fn outages(&self) -> u32 {
        self.outages.len() as u32
    }
}
