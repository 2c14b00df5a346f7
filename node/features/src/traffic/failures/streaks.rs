//! Tells failures that last from slow starts, port scans and single attempts. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::id::{HostId, MemberId, NetworkId};
use node_state::host::policy::{AllowRule, AppSelector};
use tokio::time::Instant;

use super::failure::{FailedConnection, FailureKind};

/// How long connections must have failed, and how many rounds must have seen a new attempt.
const LASTING: Duration = Duration::from_secs(60);
const ROUNDS_MIN: u32 = 3;
/// The longest pause within a streak. It allows for a client that tries once a minute.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(90);
/// A streak is shown after its last failure for twice its longest pause, and at least for this long.
const SHOWN_MIN: Duration = Duration::from_secs(15);
/// A client that fails on more ports of one app is scanning it.
const PORTS_MAX: usize = 8;
const STREAKS_MAX: usize = 4096;

/// The runs of failures that no success has interrupted.
#[derive(Default)]
pub(super) struct Streaks(BTreeMap<StreakKey, Streak>);

/// It has the hosts but not the members, so that a streak outlives a container that keeps crashing.
type StreakKey = (NetworkId, AllowRule, FailureKind, [HostId; 2]);

struct Streak {
    latest: FailedConnection,
    first_at: Instant,
    last_at: Instant,
    longest_pause: Duration,
    rounds: u32,
}

impl Streaks {
    /// Adds a round.
    pub fn add(
        &mut self,
        failed: BTreeSet<FailedConnection>,
        succeeded: &BTreeSet<FailedConnection>,
        now: Instant,
    ) {
        self.0.retain(|_, streak| now - streak.last_at <= PAUSE_MAX && !succeeded.contains(&streak.latest));
        let scans = scans(failed.iter());
        for failure in failed.difference(succeeded).filter(|failure| !scans.contains(&pair(failure))) {
            let hosts = [failure.client.host.clone(), failure.server.host.clone()];
            let key = (failure.network, failure.traffic.clone(), failure.kind, hosts);
            let latest = failure.clone();
            if let Some(streak) = self.0.get_mut(&key) {
                streak.rounds += u32::from(now > streak.last_at);
                streak.longest_pause = streak.longest_pause.max(now - streak.last_at);
                streak.last_at = now;
                streak.latest = latest;
            } else if self.0.len() < STREAKS_MAX {
                self.0.insert(
                    key,
                    Streak { latest, first_at: now, last_at: now, longest_pause: Duration::ZERO, rounds: 1 },
                );
            }
        }
    }

    /// Notes attempts that are still waiting for an answer. They do not count again.
    pub fn prolong(&mut self, waiting: &BTreeSet<FailedConnection>, now: Instant) {
        for streak in self.0.values_mut().filter(|streak| waiting.contains(&streak.latest)) {
            streak.longest_pause = streak.longest_pause.max(now - streak.last_at);
            streak.last_at = now;
        }
    }

    /// The members that have refused connections, and not accepted them since.
    pub fn refusing_members(&self) -> BTreeSet<MemberId> {
        let refused = self.0.values().filter(|streak| streak.latest.kind == FailureKind::Refused);
        refused.map(|streak| streak.latest.server.member.clone()).collect()
    }

    /// The connections that keep failing.
    pub fn lasting(&self, now: Instant) -> Vec<FailedConnection> {
        // A slow scan tries few ports in each round.
        let scans = scans(self.0.values().filter(|streak| streak.rounds > 1).map(|streak| &streak.latest));
        let lasting = self.0.values().filter(|streak| {
            streak.last_at - streak.first_at >= LASTING
                && streak.rounds >= ROUNDS_MIN
                && now - streak.last_at <= SHOWN_MIN.max(2 * streak.longest_pause)
                && !scans.contains(&pair(&streak.latest))
        });
        lasting.map(|streak| streak.latest.clone()).collect()
    }
}

type AppPair<'f> = (NetworkId, &'f AppSelector, &'f AppSelector);

fn pair(failure: &FailedConnection) -> AppPair<'_> {
    (failure.network, &failure.traffic.from, &failure.traffic.to)
}

/// The pairs of apps between which too many ports fail.
fn scans<'f>(failures: impl Iterator<Item = &'f FailedConnection>) -> BTreeSet<AppPair<'f>> {
    let mut ports: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for failure in failures {
        ports.entry(pair(failure)).or_default().insert(failure.traffic.ports);
    }
    ports.into_iter().filter(|(_, ports)| ports.len() > PORTS_MAX).map(|(pair, _)| pair).collect()
}
