//! The queue of members whose kernel objects have yet to be built. Members are built in small groups, so one group can
//! become ready while the next is being built.

use std::collections::VecDeque;

use gossip::id::MemberId;
use netplumb::kernel::Kernel;
use tokio::sync::oneshot;

use super::EventLoop;
use crate::store::Store;

/// Maximum number of members built together. A larger group delays its first members, because all become ready
/// together. Smaller groups cost more, because each group updates every member of the network.
const GROUP: usize = 6;

/// The members that are waiting to be built.
#[derive(Default)]
pub(super) struct BuildQueue {
    waiting: VecDeque<(MemberId, oneshot::Sender<u64>)>,
    /// The kernel revision of the last group. The next group waits until this revision is applied.
    revision: u64,
}

impl BuildQueue {
    /// Adds a member whose entry is on disk. The reply is the kernel revision that contains the member.
    pub(super) fn push(&mut self, member: MemberId, reply: oneshot::Sender<u64>) {
        self.waiting.push_back((member, reply));
    }

    /// Dequeues the next group, unless the previous group is still being built. Skips abandoned attaches.
    fn next(&mut self, built: u64) -> Vec<(MemberId, oneshot::Sender<u64>)> {
        if built < self.revision {
            return Vec::new();
        }
        self.waiting.retain(|(_, reply)| !reply.is_closed());
        self.waiting.drain(..self.waiting.len().min(GROUP)).collect()
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Passes the next group to the reconciler.
    pub(super) async fn build_next_members(&mut self) {
        let built = self.handle.kernel_status.borrow().revision;
        let group = self.build_queue.next(built);
        if group.is_empty() {
            return;
        }
        for (member, _) in &group {
            self.journal_mut().mark_durable(member);
        }
        self.update().await;
        self.build_queue.revision = self.desired.revision;
        for (_, reply) in group {
            let _ = reply.send(self.desired.revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_group_is_built_while_the_others_wait() {
        let mut queue = BuildQueue::default();
        let ids: Vec<MemberId> = (0..GROUP + 4).map(|_| MemberId::random()).collect();
        let mut responses = Vec::new();
        let mut push = |queue: &mut BuildQueue, ids: &[MemberId]| {
            for id in ids {
                let (reply, response) = oneshot::channel();
                queue.push(id.clone(), reply);
                responses.push(Some(response));
            }
        };
        let next = |queue: &mut BuildQueue, built| -> Vec<MemberId> {
            queue.next(built).into_iter().map(|(member, _)| member).collect()
        };
        push(&mut queue, &ids[..1]);
        assert_eq!(next(&mut queue, 0), ids[..1], "the first member does not wait");
        queue.revision = 1;
        push(&mut queue, &ids[1..]);
        assert_eq!(next(&mut queue, 0), [], "the first group is being built");
        responses[2] = None;
        let group: Vec<MemberId> = next(&mut queue, 1);
        assert_eq!(group[0], ids[1]);
        assert_eq!(group[1..], ids[3..GROUP + 2], "an attach that gave up is skipped");
        queue.revision = 2;
        assert_eq!(next(&mut queue, 1), []);
        assert_eq!(next(&mut queue, 2), ids[GROUP + 2..]);
        assert_eq!(next(&mut queue, 2), []);
    }
}
