//! Reads the members' connections, and adds what has failed to the streaks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use gossip::id::MemberId;
use gossip::record::MemberState;
use netplumb::nft::flows;
use netplumb::traffic::{TcpStatistics, tcp_sockets, tcp_statistics};
use node_agent::AgentState;
use node_state::finding::Finding;
use node_state::host::model::Entry;
use node_state::host::policy::Denials;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use super::sightings::{ConnectionReading, Sightings};
use super::streaks::{PAUSE_MAX, Streaks};

/// How many members a short round reads. Listing one member's sockets scans the socket table of the whole host.
const RETRYING_MAX: usize = 4;

/// What one round of readings leaves for the next.
#[derive(Default)]
pub(super) struct FailureRounds {
    members: BTreeMap<MemberId, WatchedMember>,
    denials: Denials,
    pub streaks: Streaks,
}

#[derive(Default)]
struct WatchedMember {
    /// None before the first reading.
    statistics: Option<TcpStatistics>,
    /// When it last repeated a SYN, if that was recently.
    retried_at: Option<Instant>,
    reading: ConnectionReading,
}

impl FailureRounds {
    /// Some of the members that have recently repeated a SYN.
    pub fn retrying(&self) -> Vec<MemberId> {
        let retrying = self.members.iter().filter(|(_, watched)| watched.retried_at.is_some());
        retrying.map(|(member, _)| member.clone()).sample(&mut rand::rng(), RETRYING_MAX)
    }

    /// Reads the members that are due. Returns a finding if one of them cannot be read.
    pub fn next(&mut self, state: &AgentState, is_due: impl Fn(&MemberId) -> bool) -> Option<Finding> {
        self.next_with(state, is_due, |entry, watched, is_refusing| {
            entry.netns.enter(|| watched.read(state, &entry.member, is_refusing)).ok()
        })
    }

    /// `read` returns None for a container that has exited.
    fn next_with(
        &mut self,
        state: &AgentState,
        is_due: impl Fn(&MemberId) -> bool,
        read: impl Fn(&Entry, &WatchedMember, bool) -> Option<io::Result<WatchedMember>>,
    ) -> Option<Finding> {
        let ready: Vec<_> =
            state.journal.active().filter(|entry| entry.state == MemberState::Ready).collect();
        let ids: BTreeSet<_> = ready.iter().map(|entry| &entry.member).collect();
        self.members.retain(|member, _| ids.contains(member));
        let refusing = self.streaks.refusing_members();
        let (mut sightings, mut unobserved) = (Sightings::new(state), None);
        for entry in ready.into_iter().filter(|entry| is_due(&entry.member)) {
            let watched = self.members.entry(entry.member.clone()).or_default();
            match read(entry, watched, refusing.contains(&entry.member)) {
                Some(Ok(now)) => {
                    sightings.add_member(entry, &watched.reading, &now.reading);
                    *watched = now;
                }
                Some(Err(error)) => {
                    let container = &entry.container;
                    let what =
                        format!("cannot see whether the connections of container {container} fail: {error}");
                    let fix = "Load the modules nf_tables and tcp_diag on this host";
                    unobserved = Some(Finding::warning("connections-unobserved", container, what, fix));
                }
                None => {}
            }
        }
        sightings.add_denials(&self.denials);
        self.denials = state.journal.host.denials.clone();
        let now = Instant::now();
        self.streaks.add(sightings.failed, &sightings.succeeded, now);
        self.streaks.prolong(&sightings.waiting, now);
        unobserved
    }
}

impl WatchedMember {
    /// Reads the calling thread's namespace. The costly parts are left out unless connections may have failed.
    fn read(&self, state: &AgentState, member: &MemberId, is_refusing: bool) -> io::Result<WatchedMember> {
        let (now, mut reading) = (tcp_statistics()?, ConnectionReading::default());
        let before = self.statistics.unwrap_or(now);
        if (is_refusing || now.resets != before.resets) && state.here.guard.is_some() {
            reading.flows = flows::read(member.as_str())?;
        }
        let mut retried_at = self.retried_at.filter(|at| at.elapsed() < PAUSE_MAX);
        if now.repeated_syns != before.repeated_syns {
            retried_at = Some(Instant::now());
        }
        if retried_at.is_some() {
            reading.sockets = Some(tcp_sockets()?.0);
        }
        Ok(WatchedMember { statistics: Some(now), retried_at, reading })
    }
}

#[cfg(test)]
mod tests {
    use gossip::id::NetworkId;
    use gossip::testing::MemoryNetwork;
    use node_agent::store::MemoryStore;

    use super::*;
    use crate::assembly::fixtures::{agent, call, kernel};

    #[tokio::test(start_paused = true)]
    async fn a_container_is_reported_for_as_long_as_its_connections_cannot_be_read() {
        let kernel = kernel(1);
        let agent = agent(&MemoryNetwork::new(), 1, &kernel, MemoryStore::default(), gossip::unix_ns).await;
        agent.members.clone().attach(call(&kernel, NetworkId::random(), "db")).await.unwrap();
        let state = agent.handle.snapshot();
        let mut rounds = FailureRounds::default();

        let without_modules = rounds
            .next_with(&state, |_| true, |_, _, _| Some(Err(io::ErrorKind::Unsupported.into())))
            .unwrap();
        assert_eq!(without_modules.code, "connections-unobserved");
        assert_eq!(without_modules.subject, "db");

        assert_eq!(rounds.next_with(&state, |_| true, |_, _, _| Some(Ok(WatchedMember::default()))), None);
    }
}
