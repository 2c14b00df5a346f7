//! The queue of members whose kernel objects have yet to be built. Members are built in small groups, so one group can
//! become ready while the next is being built.

use std::sync::Arc;

use gossip::id::MemberId;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::agent::{Handle, Registry, kernel_timeout, stopping};
use crate::error::Error;
use crate::host::HostState;

/// Maximum number of members built together. A larger group delays its first members, because all become ready
/// together. Smaller groups cost more, because each group updates every member of the network.
const GROUP: usize = 6;

/// A member to build, and where to send the kernel revision that contains it.
type Waiting = (MemberId, oneshot::Sender<u64>);

/// Passes members to the reconciler.
pub(super) struct BuildQueue {
    handle: Handle,
    waiting: mpsc::UnboundedSender<Waiting>,
    /// No new member is built while this is locked.
    pub(super) pause: Arc<Mutex<()>>,
}

impl BuildQueue {
    pub(super) fn start(handle: &Handle, registry: &mut Registry) -> BuildQueue {
        let ((waiting, queue), pause) = (mpsc::unbounded_channel(), Arc::<Mutex<()>>::default());
        registry.spawn(build_groups(handle.clone(), queue, pause.clone()));
        BuildQueue { handle: handle.clone(), waiting, pause }
    }

    /// Queues a member whose entry is on disk, and waits until its kernel objects are built.
    pub(super) async fn build(&self, member: &MemberId, deadline: Instant) -> Result<(), Error> {
        let (reply, revision) = oneshot::channel();
        self.waiting.send((member.clone(), reply)).map_err(|_| stopping())?;
        let revision =
            timeout_at(deadline, revision).await.map_err(|_| kernel_timeout())?.map_err(|_| stopping())?;
        let status = self.handle.wait_for_kernel(revision, deadline).await?;
        status.failed.get(member).map_or(Ok(()), |error| Err(error.clone()))
    }
}

async fn build_groups(
    handle: Handle,
    mut queue: mpsc::UnboundedReceiver<Waiting>,
    pause: Arc<Mutex<()>>,
) -> Option<()> {
    let (mut group, mut status) = (Vec::new(), handle.kernel_status.clone());
    while queue.recv_many(&mut group, GROUP).await > 0 {
        let _building = pause.lock().await;
        // Skip attaches that have given up.
        let (members, replies): (Vec<_>, Vec<_>) =
            group.drain(..).filter(|(_, reply)| !reply.is_closed()).unzip();
        let release = move |local: &mut HostState| {
            members.iter().for_each(|member| local.journal_mut().mark_durable(member))
        };
        let ((), revision) = handle.change_kernel(release).await.ok()?;
        replies.into_iter().for_each(|reply| _ = reply.send(revision));
        status.wait_for(|status| status.revision >= revision).await.ok()?;
    }
    Some(())
}
