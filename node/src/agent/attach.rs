//! Attaching a container. A task opens the container's namespace and tells the event loop to add a member. Once the
//! member's kernel objects exist and other hosts have confirmed the member, the task publishes it as ready. A failure
//! undoes every step.

use std::time::Duration;

use futures::future::join_all;
use gossip::id::{HostId, MemberId};
use netplumb::kernel::{Container, Kernel, NetnsSource};
use tokio::time::Instant;

use super::Handle;
use super::allocate::AllocationDelay;
use super::command::{AddOutcome, Command};
use super::handle::{ATTACH_TIMEOUT, kernel_timeout};
use super::host_requests::{ConfirmationRequest, PublishedClaim};
use super::pending_attaches::PendingAttach;
use crate::attach::{AttachRequest, MemberSpec, Netns, check_ifname, check_naming};
use crate::error::Error;
use crate::model::{Entry, ItemId};
use crate::store::Store;

/// How long an attach waits for a container of the same name to exit. During a restart, the old container may still be
/// exiting while the new one starts.
const NAME_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval for checking whether the container of the same name has exited.
const NAME_INTERVAL: Duration = Duration::from_millis(50);
/// Default time that an attach waits for other hosts to confirm the new member.
pub(super) const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(250);

/// Which other hosts of the network have a new member in their kernels, and how long the attach was delayed.
#[derive(Debug, Clone, Default)]
pub struct Propagation {
    /// Hosts that confirmed the member.
    pub applied: Vec<HostId>,
    /// Hosts that did not confirm the member in time.
    pub missing: Vec<HostId>,
    /// How long the attach waited for its allocation.
    pub delay: AllocationDelay,
}

impl<K: Kernel, S: Store> Handle<K, S> {
    /// Attaches a container. The member is ready, on disk and in the kernel when this returns.
    pub async fn attach(self, request: AttachRequest) -> Result<(Entry, Propagation), Error> {
        let pending = self.pending_attaches.begin(request.network.id(&self.region), &request.container);
        self.run_attach(request, pending).await
    }

    /// Like [`attach`](Self::attach), for a caller that may disconnect. The attach runs in a separate task, which rolls
    /// it back if this future is dropped.
    pub async fn attach_cancellable(self, request: AttachRequest) -> Result<(Entry, Propagation), Error>
    where
        S: 'static,
    {
        let pending = self.pending_attaches.begin(request.network.id(&self.region), &request.container);
        let _disconnected = pending.cancel_on_drop();
        let attached = tokio::spawn(self.run_attach(request, pending)).await;
        attached.unwrap_or_else(|e| Err(Error::failed(format!("the attach task failed: {e}"))))
    }

    async fn run_attach(
        self,
        request: AttachRequest,
        pending: PendingAttach,
    ) -> Result<(Entry, Propagation), Error> {
        let deadline = Instant::now() + ATTACH_TIMEOUT;
        let options = &request.options;
        check_naming(&request.container, options.ordinal, &options.ports)?;
        options.container_id.as_deref().map_or(Ok(()), |id| check_naming(id, None, &[]))?;
        options.ifname.as_deref().map_or(Ok(()), check_ifname)?;
        let mut delay = AllocationDelay::default();
        let (entry, hosts) = match self.add_member(&request, deadline, &pending, &mut delay).await? {
            (entry, Some(hosts)) => (entry, hosts),
            (entry, None) => return Ok((entry, Propagation { delay, ..Propagation::default() })),
        };
        let timeout = options.wait_ms.map_or(CONFIRMATION_TIMEOUT, Duration::from_millis);
        let propagation = tokio::select! {
            propagation = self.build_and_confirm(&entry, hosts, timeout, deadline) => propagation?,
            // After a cancellation, `pending.check()` below returns the error.
            () = pending.cancelled() => Propagation::default(),
        };
        let ready = async {
            pending.check()?;
            self.mark_ready(&entry.member).await
        };
        match ready.await {
            Ok(entry) => Ok((entry, Propagation { delay, ..propagation })),
            Err(error) => {
                self.undo(entry.member).await;
                Err(error)
            }
        }
    }

    /// Opens the container's namespace and checks that it can be attached to a private network.
    async fn open_netns(&self, netns: &Netns) -> Result<Container, Error> {
        let source = match netns {
            Netns::Path(path) => NetnsSource::Path(path.clone()),
            Netns::Pid { id, inode } => NetnsSource::Pid { pid: *id, inode: *inode },
        };
        let container = self.kernel.inspect_container(&source).await.map_err(|e| Error::from(&e))?;
        if container.is_host {
            return Err(Error::conflict(
                "this is the host's own network namespace: a private network is for containers",
            )
            .hint("run the container without --network host"));
        }
        self.check_guard(&container)?;
        Ok(container)
    }

    /// Fails if the kernel lacks nf_tables and so cannot protect private addresses, unless `unguarded` is set.
    pub(super) fn check_guard(&self, container: &Container) -> Result<(), Error> {
        if container.nf_tables || self.unguarded {
            return Ok(());
        }
        Err(Error::failed(
            "this kernel has no nf_tables, so the private address cannot be protected from the container's other \
             networks",
        )
        .hint("load the nf_tables module, or set `unguarded = true` to attach without protection"))
    }

    /// Tells the event loop to allocate the member's resources and publish it as joining. Returns the entry and the
    /// hosts that must confirm the member; the hosts are `None` if the container was already a member.
    async fn add_member(
        &self,
        request: &AttachRequest,
        deadline: Instant,
        pending: &PendingAttach,
        delay: &mut AllocationDelay,
    ) -> Result<(Entry, Option<Vec<HostId>>), Error> {
        let name_deadline = deadline.min(Instant::now() + NAME_TIMEOUT);
        loop {
            let container = self.open_netns(&request.options.netns).await?;
            let asked = Box::new((request.clone(), container));
            let command = |attempt, reply| Command::AddMember(asked.clone(), attempt, reply);
            match self.allocate_for(Some(pending), Some(deadline), delay, command).await? {
                AddOutcome::Existing(entry) => return Ok((*entry, None)),
                AddOutcome::New(entry, hosts) => return Ok((*entry, Some(hosts))),
                AddOutcome::Leftovers => {
                    self.kernel.clean_container(&asked.1.netns).await.map_err(|e| Error::from(&e))?;
                }
                AddOutcome::Leaving(until) if until > deadline => {
                    return Err(Error::timeout(
                        "an earlier member is still being removed from the container",
                    )
                    .hint("see the agent's log for the operation that is stuck"));
                }
                AddOutcome::Leaving(until) => tokio::time::sleep_until(until).await,
                AddOutcome::NameTaken(entry) => {
                    self.release_name(*entry, request.options.container_id.as_deref(), name_deadline).await?;
                }
            }
        }
    }

    /// Frees the container name that `entry` uses, for the container with the id `new_id`. Detaches the member if its
    /// container has exited. Otherwise sleeps briefly so that the caller can retry, or fails if the deadline has passed.
    async fn release_name(&self, entry: Entry, new_id: Option<&str>, deadline: Instant) -> Result<(), Error> {
        if !self.kernel.netns_exists(&entry.netns, entry.inode).await {
            tracing::info!(member = %entry.member, container = %entry.container, "container restarted: detaching its previous member");
            return self.end(entry.member).await.map(|_| ());
        }
        // A runtime's names are unique, so the member's container has been renamed.
        let is_other = |id: &&str| new_id.is_some_and(|new| new != *id) && *id != entry.container;
        if let Some(id) = entry.container_id().filter(is_other).map(str::to_owned) {
            return self
                .identify_member(&entry.member, MemberSpec { container: id, ..MemberSpec::of(&entry) })
                .await;
        }
        if Instant::now() < deadline {
            tokio::time::sleep(NAME_INTERVAL).await;
            return Ok(());
        }
        let network = entry.network();
        let Entry { container, member, .. } = entry;
        let message =
            format!("{container} is already attached to {network} as {member}, in another network namespace");
        Err(Error::conflict(message).hint("detach it first, or choose another --id"))
    }

    /// Saves the entry and builds the member's kernel objects, while collecting confirmations from other hosts. Removes
    /// the member if saving or building fails.
    pub(super) async fn build_and_confirm(
        &self,
        entry: &Entry,
        hosts: Vec<HostId>,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<Propagation, Error> {
        let built = async {
            self.wait_for_disk(ItemId::Member(entry.member.clone())).await?;
            self.build(&entry.member, deadline).await
        };
        let (built, propagation) = tokio::join!(built, self.confirm(entry, hosts, timeout, true));
        if let Err(error) = built {
            self.undo(entry.member.clone()).await;
            return Err(error);
        }
        Ok(propagation)
    }

    /// Queues the member for the reconciler, and waits until its kernel objects are built.
    pub(super) async fn build(&self, member: &MemberId, deadline: Instant) -> Result<(), Error> {
        let revision = self.send(|reply| Command::BuildMember(member.clone(), reply));
        let revision = tokio::time::timeout_at(deadline, revision).await.map_err(|_| kernel_timeout())??;
        let status = self.wait_for_kernel(revision, deadline).await?;
        status.failed.get(member).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Asks other hosts to confirm that they have the member in their kernels. `is_new` says whether the member has
    /// just been published.
    pub(super) async fn confirm(
        &self,
        entry: &Entry,
        hosts: Vec<HostId>,
        timeout: Duration,
        is_new: bool,
    ) -> Propagation {
        let deadline = Instant::now() + timeout;
        let requests = hosts.into_iter().map(|host| {
            let request = ConfirmationRequest {
                host: host.clone(),
                claim: PublishedClaim {
                    network: entry.network,
                    member: entry.member.clone(),
                    counter: entry.counter,
                    key: entry.public_key,
                },
                timeout,
                is_new,
            };
            async move {
                let confirmed = self.send(|reply| Command::ConfirmMember(request, reply));
                (host, matches!(tokio::time::timeout_at(deadline, confirmed).await, Ok(Ok(true))))
            }
        });
        let mut propagation = Propagation::default();
        for (host, is_confirmed) in join_all(requests).await {
            if is_confirmed { propagation.applied.push(host) } else { propagation.missing.push(host) }
        }
        propagation
    }

    /// Publishes the member as ready.
    pub(super) async fn mark_ready(&self, member: &MemberId) -> Result<Entry, Error> {
        let entry = self.send(|reply| Command::MarkReady(member.clone(), reply)).await??;
        // The event loop publishes the member before it handles the next command, so this call waits for the
        // publication as well as for the disk.
        self.wait_for_disk(ItemId::Member(member.clone())).await?;
        Ok(entry)
    }

    /// Removes the member of a failed attach, and waits until its kernel objects are gone.
    async fn undo(&self, member: MemberId) {
        if let Ok(revision) = self.send(|reply| Command::RemoveMember(member, reply)).await {
            let _ = self.wait_for_kernel(revision, Instant::now() + ATTACH_TIMEOUT).await;
        }
    }
}
