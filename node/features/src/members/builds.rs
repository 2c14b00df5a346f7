//! The members whose kernel objects have yet to be built. They are passed to the reconciler in small groups, so one group
//! can become ready while the next is being built.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{MemberId, NetworkId};
use node_agent::{Handle, Registry, kernel_timeout, stopping};
use node_state::error::Error;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

/// Maximum number of members built together. A larger group delays its first members, because all become ready
/// together. Smaller groups cost more, because each group updates every member of the network.
const GROUP: usize = 6;

struct WaitingMember {
    network: Option<NetworkId>,
    member: MemberId,
    /// Takes the kernel revision that contains the member.
    reply: oneshot::Sender<u64>,
}

/// The waiting members of each network. Networks take turns, so that one tenant's large deploy does not hold up the others.
#[derive(Default)]
struct NetworkTurns(VecDeque<VecDeque<WaitingMember>>);

pub(super) struct BuildQueue {
    handle: Handle,
    waiting: mpsc::UnboundedSender<WaitingMember>,
    /// When the kernel has last finished a group.
    progress: watch::Receiver<Instant>,
    /// No new member is built while this is locked.
    pub(super) pause: Arc<Mutex<()>>,
}

impl BuildQueue {
    pub(super) fn start(handle: &Handle, registry: &mut Registry) -> BuildQueue {
        let (waiting, queue) = mpsc::unbounded_channel();
        let pause = Arc::<Mutex<()>>::default();
        let (report, progress) = watch::channel(Instant::now());
        registry.spawn(build_groups(handle.clone(), queue, pause.clone(), report));
        BuildQueue { handle: handle.clone(), waiting, progress, pause }
    }

    /// Queues a member whose entry is on disk, and waits until its kernel objects are built. The time limit starts again
    /// whenever an earlier group is finished, so a long queue fails no member.
    pub(super) async fn build(&self, member: &MemberId, limit: Duration) -> Result<(), Error> {
        let queued = Instant::now();
        let (reply, mut turn) = oneshot::channel();
        let network = self.handle.state.borrow().journal.get(member).map(|entry| entry.network);
        self.waiting
            .send(WaitingMember { network, member: member.clone(), reply })
            .map_err(|_| stopping())?;

        let revision = loop {
            let deadline = self.deadline(queued, limit);
            if Instant::now() >= deadline {
                return Err(kernel_timeout("earlier attaches to be built"));
            }
            if let Ok(revision) = timeout_at(deadline, &mut turn).await {
                break revision.map_err(|_| stopping())?;
            }
        };

        let status = self.handle.wait_for_kernel(revision, self.deadline(queued, limit)).await?;
        status.failed.get(member).map_or(Ok(()), |error| Err(error.clone()))
    }

    fn deadline(&self, queued: Instant, limit: Duration) -> Instant {
        queued.max(*self.progress.borrow()) + limit
    }
}

impl NetworkTurns {
    fn add(&mut self, waiting: WaitingMember) {
        match self.0.iter_mut().find(|line| line[0].network == waiting.network) {
            Some(line) => line.push_back(waiting),
            None => self.0.push_back(VecDeque::from([waiting])),
        }
    }

    /// Skips attaches that have given up.
    fn next_group(&mut self) -> Vec<WaitingMember> {
        let mut group = Vec::new();
        while group.len() < GROUP
            && let Some(mut line) = self.0.pop_front()
        {
            group.extend(line.pop_front().filter(|waiting| !waiting.reply.is_closed()));
            if !line.is_empty() {
                self.0.push_back(line);
            }
        }
        group
    }
}

async fn build_groups(
    handle: Handle,
    mut queue: mpsc::UnboundedReceiver<WaitingMember>,
    pause: Arc<Mutex<()>>,
    progress: watch::Sender<Instant>,
) -> Option<()> {
    let mut turns = NetworkTurns::default();
    let mut status = handle.kernel_status.clone();
    loop {
        while turns.0.is_empty() || !queue.is_empty() {
            turns.add(queue.recv().await?);
        }

        let _building = pause.lock().await;
        let group = turns.next_group();
        let members = Vec::from_iter(group.iter().map(|waiting| waiting.member.clone()));
        let released = handle.change_kernel(move |local| {
            for member in &members {
                local.members_mut().mark_durable(member);
            }
        });
        let ((), revision) = released.await.ok()?;

        for waiting in group {
            _ = waiting.reply.send(revision);
        }
        status.wait_for(|status| status.revision >= revision).await.ok()?;
        progress.send_replace(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_does_not_wait_behind_the_deploy_of_another_network() {
        let busy = Some(NetworkId::random());
        let quiet = Some(NetworkId::random());
        let mut turns = NetworkTurns::default();
        let mut callers = Vec::new();
        for network in [busy; 100].into_iter().chain([quiet]) {
            let (reply, caller) = oneshot::channel();
            callers.push(caller);
            turns.add(WaitingMember { network, member: MemberId::random(), reply });
        }

        let networks = Vec::from_iter(turns.next_group().iter().map(|waiting| waiting.network));
        assert_eq!(networks, [busy, quiet, busy, busy, busy, busy]);
    }
}
