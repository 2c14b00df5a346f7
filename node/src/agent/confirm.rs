//! Answers other hosts' requests to confirm a new member. The response is sent once the member is in this host's
//! kernel.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::NodeRequest;
use gossip::id::{HostId, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::MemberState;
use gossip::view::Host;
use netplumb::kernel::Kernel;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::EventLoop;
use super::host_requests::PublishedClaim;
use crate::store::Store;

/// How long a confirmation waits for the kernel.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the member's record before pulling it from the member's host. Eager push reaches a thousand
/// hosts within 30 ms. With a shorter wait, every host of the network would send that host a needless request.
const RECORD_TIMEOUT: Duration = Duration::from_millis(60);

/// Confirmations that are waiting for a record or for the kernel.
#[derive(Default)]
pub(super) struct Confirmations(Vec<Confirmation>);

struct Confirmation {
    from: HostId,
    claim: PublishedClaim,
    deadline: Instant,
    /// The revision of the desired kernel state that includes the member; `None` until the member's record has arrived.
    revision: Option<u64>,
    /// When to pull the record from the member's host; `None` after the pull.
    pull_at: Option<Instant>,
    reply: oneshot::Sender<Vec<u8>>,
}

impl Confirmations {
    /// When the next missing record has to be pulled.
    pub(super) fn next_pull(&self) -> Option<Instant> {
        self.0.iter().filter(|c| c.revision.is_none()).filter_map(|c| c.pull_at).min()
    }

    /// The hosts whose records are late. Each is returned once.
    fn take_late(&mut self, now: Instant) -> BTreeSet<HostId> {
        let waiting = self.0.iter_mut().filter(|c| c.revision.is_none());
        waiting.filter_map(|c| c.pull_at.take_if(|at| *at <= now).map(|_| c.from.clone())).collect()
    }
}

/// Whether the member itself starts the handshake with this host. It does if its host was still waiting for the
/// confirmation, because in that case the container has not been allowed to send anything yet.
fn starts_handshake(state: MemberState, is_awaited: bool) -> bool {
    is_awaited && state == MemberState::Joining
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// The other live hosts with members in a network. These hosts must confirm each new member.
    pub(super) fn hosts_in(&self, network: NetworkId) -> Vec<HostId> {
        let is_reachable = |h: &Host| matches!(h.liveness, Liveness::Alive | Liveness::Suspect);
        let hosts = self.all_hosts_in(network).filter(|(_, h)| is_reachable(h));
        hosts.map(|(host, _)| host.clone()).collect()
    }

    /// The other hosts with members of a network, live or not.
    pub(super) fn all_hosts_in(&self, network: NetworkId) -> impl Iterator<Item = (&HostId, &Host)> {
        let has_members = move |h: &Host| {
            h.records.members.iter().any(|((of, _), r)| *of == network && r.state != MemberState::Released)
        };
        let others = self.region.view.hosts.iter().filter(|(host, _)| **host != self.here.host);
        others.filter(move |(_, h)| has_members(h))
    }

    pub(super) fn confirm_member(&mut self, request: NodeRequest, claim: PublishedClaim) {
        let now = Instant::now();
        self.confirmations.0.push(Confirmation {
            from: request.from,
            claim,
            deadline: now + TIMEOUT,
            revision: None,
            pull_at: Some(now + RECORD_TIMEOUT),
            reply: request.reply,
        });
        self.answer_confirmations();
    }

    /// Requests overdue records from their hosts.
    pub(super) fn pull_missing_records(&mut self) {
        // Call `take_late` even if gossip is not running, as on a revoked host. Otherwise an overdue pull would keep
        // waking the event loop.
        let late = self.confirmations.take_late(Instant::now());
        let Some(gossip) = &self.region.gossip else { return };
        for host in late {
            gossip.pull(&host);
        }
    }

    /// Answers the pending confirmations whose member is now in the kernel, or whose network has no members here.
    pub(super) fn answer_confirmations(&mut self) {
        let built = self.handle.kernel_status.borrow().revision;
        let now = Instant::now();
        for mut waiting in std::mem::take(&mut self.confirmations.0) {
            let PublishedClaim { network, member, counter, key } = waiting.claim.clone();
            let is_concerned = self.journal.durable().any(|e| e.network == network);
            let host = self.region.view.hosts.get(&waiting.from);
            let record = host.and_then(|h| h.records.members.get(&(network, member.clone())));
            let record = record.filter(|r| r.counter >= counter && r.key == key);
            if record.is_some() && waiting.revision.is_none() {
                waiting.revision = Some(self.desired.revision);
            }
            if !is_concerned || waiting.revision.is_some_and(|revision| built >= revision) {
                let is_awaited = waiting.reply.send(b"true".to_vec()).is_ok();
                if is_concerned && record.is_some_and(|record| starts_handshake(record.state, is_awaited)) {
                    self.desired.remove_recent_member(&(waiting.from, network, member));
                }
            } else if now < waiting.deadline {
                self.confirmations.0.push(waiting);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use gossip::record::PublicKey;

    use super::*;
    use crate::allocation::fixtures::{self, pn};

    /// A record is pulled only when it is overdue. Otherwise, every host in the network would send the attaching host a
    /// needless request.
    #[tokio::test(start_paused = true)]
    async fn only_late_records_are_pulled_and_once_from_each_host() {
        let start = Instant::now();
        let of = |host: &str, member: u64, revision| Confirmation {
            from: host.parse().unwrap(),
            claim: PublishedClaim {
                network: pn(),
                member: fixtures::member(member),
                counter: 1,
                key: PublicKey([1; 32]),
            },
            deadline: start + TIMEOUT,
            revision,
            pull_at: Some(start + RECORD_TIMEOUT),
            reply: oneshot::channel().0,
        };
        let mut waiting = Confirmations(vec![of("a", 1, None), of("a", 2, None), of("b", 3, Some(7))]);
        assert!(waiting.take_late(start).is_empty());
        let then = waiting.next_pull().unwrap();
        assert_eq!(waiting.take_late(then), BTreeSet::from(["a".parse().unwrap()]));
        assert!(waiting.take_late(then + RECORD_TIMEOUT).is_empty());
        assert_eq!(waiting.next_pull(), None);
    }

    /// A container may send as soon as it is ready. A packet that arrives before this host has built the member is
    /// lost, and WireGuard repeats the handshake only after 5 s.
    #[test]
    fn this_host_starts_the_handshake_with_members_that_it_confirmed_late() {
        for (state, is_awaited, expected) in [
            (MemberState::Joining, true, true),
            (MemberState::Joining, false, false),
            (MemberState::Ready, true, false),
            (MemberState::Ready, false, false),
        ] {
            assert_eq!(starts_handshake(state, is_awaited), expected, "{state:?}, awaited {is_awaited}");
        }
    }
}
