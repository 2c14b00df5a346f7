//! Reports connections between two apps that keep failing, whatever the cause (docs/design/traffic.md).
//!
//! The server's host sees refused and denied connections, and the client's host unanswered ones. Each tells the other.

mod failure;
mod sightings;
mod streaks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::{HostId, MemberId};
use gossip::record::MemberState;
use netplumb::netns;
use netplumb::nft::flows;
use netplumb::traffic::{TcpStatistics, tcp_sockets, tcp_statistics};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use self::failure::FailedConnection;
use self::sightings::{ConnectionReading, Sightings};
use self::streaks::Streaks;
use crate::agent::{AgentState, Handle, HostRequest, Registry};
use crate::finding::Finding;
use crate::host::model::Entry;
use crate::host::policy::Denials;

/// The pause between two rounds. It grows with the members, so that a full host spends no larger share of its time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(50);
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
}

/// Watches the connections of this host's members. Clones share their state.
#[derive(Clone)]
pub(crate) struct FailureWatch {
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
    pub(crate) async fn run(self) {
        let (mut rounds, mut told) = (FailureRounds::default(), BTreeSet::new());
        loop {
            let members = self.handle.state.borrow().journal.live().count();
            sleep(PAUSE_MIN.max(PAUSE_PER_MEMBER * members as u32)).await;
            let state = self.handle.snapshot();
            let round = spawn_blocking(move || (netns::batch(|| rounds.next(&state)).ok().flatten(), rounds));
            let Ok((unobserved, after)) = round.await else { return };
            rounds = after;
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

/// What one round of readings leaves for the next.
#[derive(Default)]
struct FailureRounds {
    members: BTreeMap<MemberId, (TcpStatistics, ConnectionReading)>,
    denials: Denials,
    streaks: Streaks,
}

impl FailureRounds {
    /// Reads all members. Returns a finding if one of them cannot be read.
    fn next(&mut self, state: &AgentState) -> Option<Finding> {
        let (mut earlier, suspects) = (std::mem::take(&mut self.members), self.streaks.members());
        let (mut sightings, mut unobserved) = (Sightings::new(state), None);
        for entry in state.journal.active().filter(|entry| entry.state == MemberState::Ready) {
            let (statistics, before) = earlier.remove(&entry.member).unwrap_or_default();
            let is_suspect = suspects.contains(&entry.member);
            match entry.netns.enter(|| read(state, entry, statistics, is_suspect)) {
                Ok(Ok((statistics, reading))) => {
                    sightings.add_member(entry, &before, &reading);
                    self.members.insert(entry.member.clone(), (statistics, reading));
                }
                Ok(Err(error)) => {
                    let what = format!(
                        "cannot see whether the connections of container {} fail: {error}",
                        entry.container
                    );
                    let fix = "Load the modules nf_tables and tcp_diag on this host";
                    unobserved =
                        Some(Finding::warning("connections-unobserved", &entry.container, what, fix));
                }
                // The container has exited.
                Err(_) => {}
            }
        }
        sightings.add_denials(&self.denials);
        self.denials = state.journal.host.denials.clone();
        self.streaks.add(sightings.failed, &sightings.succeeded, Instant::now());
        unobserved
    }
}

/// Reads the calling thread's namespace. The costly parts are left out unless connections may have failed.
fn read(
    state: &AgentState,
    entry: &Entry,
    before: TcpStatistics,
    is_suspect: bool,
) -> io::Result<(TcpStatistics, ConnectionReading)> {
    let (statistics, mut reading) = (tcp_statistics()?, ConnectionReading::default());
    if (is_suspect || statistics.resets != before.resets) && state.here.guard.is_some() {
        reading.flows = flows::read(entry.member.as_str())?;
    }
    if is_suspect || statistics.repeated_syns != before.repeated_syns {
        reading.sockets = Some(tcp_sockets()?.0);
    }
    Ok((statistics, reading))
}
