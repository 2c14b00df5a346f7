//! Reports connections between two apps that keep failing, whatever the cause (docs/design/traffic.md).
//!
//! The server's host sees refused and denied connections, and the client's host unanswered ones. Each tells the other.

mod failure;
mod rounds;
mod sightings;
mod streaks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use gossip::Limit;
use gossip::id::HostId;
use netplumb::netns;
use node_agent::{Handle, HostRequest, Registry};
use node_state::finding::Finding;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use self::failure::FailedConnection;
use self::rounds::FailureRounds;

/// The pause between two full rounds. It grows with the members, so that a large host spends no larger share of its time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(50);
/// The pause for members that repeat SYNs. A client that gives up after 2 s is visible for one of them.
const SHORT_PAUSE: Duration = Duration::from_millis(700);
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a host's failures are shown unless it repeats them. Longer than the longest pause.
const NOTICE_LIFETIME: Duration = Duration::from_secs(40);
/// How many failures of one host are shown.
const FAILURES_MAX: usize = 32;

/// These connections between your members and mine keep failing. Replaces my last notice.
#[derive(Serialize, Deserialize)]
struct FailureNotice(Vec<FailedConnection>);

impl HostRequest for FailureNotice {
    const NAME: &'static [&'static str] = &["traffic", "failures"];
    type Response = ();

    fn is_within(&self, limit: &Limit) -> bool {
        self.0.iter().all(|failure| limit.allows(failure.network))
    }
}

/// Watches the connections of this host's members. Clones share their state.
#[derive(Clone)]
pub struct FailureWatch {
    handle: Handle,
    /// The lasting failures by the host that has seen them, which may be this one, and when it last did.
    lasting: watch::Sender<BTreeMap<HostId, (Instant, Vec<FailedConnection>)>>,
    /// A member whose connections cannot be read.
    unobserved: watch::Sender<Option<Finding>>,
}

impl FailureWatch {
    /// It sees no connections of its own until it [runs](Self::run).
    pub(crate) fn start(handle: &Handle, registry: &mut Registry) -> FailureWatch {
        let watch = FailureWatch {
            handle: handle.clone(),
            lasting: watch::Sender::default(),
            unobserved: watch::Sender::default(),
        };
        registry.answer(&watch, async |watch: FailureWatch, from, FailureNotice(failures)| {
            watch.keep(from, failures);
            Some(())
        });
        let reporting = watch.clone();
        registry.findings.add(move |state, ledger| {
            let lasting = reporting.lasting.borrow();
            let recent = lasting.values().filter(|(at, _)| at.elapsed() < NOTICE_LIFETIME);
            let mut findings = failure::findings(recent.flat_map(|(_, failures)| failures), state, ledger);
            findings.extend(reporting.unobserved.borrow().clone());
            findings
        });
        watch
    }

    fn keep(&self, seen_by: HostId, mut failures: Vec<FailedConnection>) {
        // A host can speak only of connections between its own members and those here.
        failures.retain(|failure| failure.involves(&seen_by) && failure.involves(&self.handle.host));
        failures.truncate(FAILURES_MAX);
        self.lasting.send_modify(|lasting| {
            lasting.retain(|_, (at, _)| at.elapsed() < NOTICE_LIFETIME);
            lasting.insert(seen_by, (Instant::now(), failures));
        });
    }

    /// Returns when the agent stops.
    pub async fn run(self) {
        let (mut rounds, mut told) = (FailureRounds::default(), BTreeSet::new());
        let mut due = Instant::now() + PAUSE_MIN;
        loop {
            // A client with a short timeout can fail between any two full rounds.
            let retrying = rounds.retrying();
            let is_full = retrying.is_empty() || Instant::now() + SHORT_PAUSE >= due;
            sleep_until(if is_full { due } else { Instant::now() + SHORT_PAUSE }).await;
            let state = self.handle.snapshot();
            let round = spawn_blocking(move || {
                let unobserved =
                    netns::batch(|| rounds.next(&state, |member| is_full || retrying.contains(member)));
                (unobserved.ok().flatten(), rounds)
            });
            let Ok((unobserved, after)) = round.await else { return };
            rounds = after;
            if !is_full {
                continue;
            }
            let members = self.handle.state.borrow().journal.live().count();
            due = Instant::now() + PAUSE_MIN.max(PAUSE_PER_MEMBER * members as u32);
            self.unobserved.send_replace(unobserved);
            let lasting = rounds.streaks.lasting(Instant::now());
            self.keep(self.handle.host.clone(), lasting.clone());
            told = self.tell(&lasting, &told).await;
        }
    }

    /// Tells the hosts at the other ends of the failures, and those that were told `before`. Returns the former.
    async fn tell(&self, failures: &[FailedConnection], before: &BTreeSet<HostId>) -> BTreeSet<HostId> {
        let ends = failures.iter().flat_map(|failure| [&failure.client.host, &failure.server.host]);
        let hosts: BTreeSet<HostId> = ends.filter(|host| **host != self.handle.host).cloned().collect();
        let mut notices = Vec::new();
        for host in hosts.union(before) {
            let theirs = failures.iter().filter(|failure| failure.involves(host));
            let notice = FailureNotice(theirs.take(FAILURES_MAX).cloned().collect());
            // Agents before 0.4.0 do not respond. A lost notice is repeated, or expires.
            notices.push(async move { _ = self.handle.ask(host, &notice, NOTICE_TIMEOUT).await });
        }
        join_all(notices).await;
        hosts
    }
}
