//! Attaching a container: open its namespace and add a member. Once the member's kernel objects exist and other hosts
//! have confirmed it, publish it as ready. A failure undoes every step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{MemberId, NetworkId};
use gossip::record::MemberState;
use netplumb::kernel::{Container, Kernel, NetnsSource};
use node_agent::dns::DnsService;
use node_agent::stopping;
use node_state::error::Error;
use node_state::host::HostState;
use node_state::host::model::{Entry, ItemId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::Members;
use super::add::{self, AddOutcome};
use super::attach::{AttachRequest, MemberSpec, Netns, check_ifname, check_naming};
use super::confirm::{CONFIRMATION_TIMEOUT, Propagation, confirm, live_hosts_in};
use super::cut_off;
use super::listeners::Starts;
use crate::networks::allocate::{ATTACH_TIMEOUT, AllocationDelay, RETRY, TimeLimit, run_rounds_until};

/// Time limit for building a member in the kernel. It is long, because a booting machine can be very slow, and Docker and
/// Podman never repeat a start that has failed.
const BUILD_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an attach waits for a container of the same name to exit. During a restart, the old container may still be
/// exiting while the new one starts.
const NAME_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval for checking whether the container of the same name has exited.
const NAME_INTERVAL: Duration = Duration::from_millis(50);
/// How long a stopping agent waits until its attaches are undone. The disk may hang.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

impl<K: Kernel> Members<K> {
    /// Attaches a container. The member is ready, on disk and in the kernel when this returns.
    pub async fn attach(self: Arc<Self>, request: AttachRequest) -> Result<(Entry, Propagation), Error> {
        let pending = self.pending.begin(request.network.id(&self.handle.region), &request.container);
        self.run_attach(request, pending).await
    }

    /// Like [`attach`](Self::attach), for a caller that may disconnect. The attach runs in a separate task, which rolls
    /// it back if this future is dropped.
    pub async fn attach_cancellable(
        self: Arc<Self>,
        request: AttachRequest,
    ) -> Result<(Entry, Propagation), Error> {
        let pending = self.pending.begin(request.network.id(&self.handle.region), &request.container);
        let _disconnected = pending.cancel_on_drop();
        match node_agent::caller::spawn(self.run_attach(request, pending)).await {
            Ok(attached) => attached,
            Err(error) if error.is_cancelled() => Err(stopping()),
            Err(error) => Err(Error::failed(format!("the attach task failed: {error}"))),
        }
    }

    /// Undoes the attaches in progress, and refuses new ones. Otherwise the next agent would keep a ready member whose
    /// caller has seen an error.
    pub async fn stop(&self) {
        if timeout_at(Instant::now() + STOP_TIMEOUT, self.pending.stop()).await.is_err() {
            tracing::warn!("an interrupted attach was not undone in time: its container may stay attached");
        }
    }

    async fn run_attach(
        self: Arc<Self>,
        request: AttachRequest,
        pending: PendingAttach,
    ) -> Result<(Entry, Propagation), Error> {
        let options = &request.options;
        check_naming(&request.container, options.ordinal, &options.ports)?;
        options.container_id.as_deref().map_or(Ok(()), |id| check_naming(id, None, &[]))?;
        options.ifname.as_deref().map_or(Ok(()), check_ifname)?;
        if options.takeover && options.ordinal.is_none() {
            return Err(Error::invalid("a takeover needs an ordinal")
                .hint("set --ordinal to that of the container to replace"));
        }

        let mut delay = AllocationDelay::default();
        let entry = match self.add_member(&request, &pending, &mut delay).await? {
            (entry, true) => entry,
            (entry, false) => {
                cut_off::check(&self.handle, &entry.member, &entry.container)?;
                // This is the only setting that a repeated attach changes.
                if options.forward.is_some() {
                    self.handle.wait_for_disk(ItemId::Member(entry.member.clone())).await?;
                }
                return Ok((entry, Propagation { delay, ..Propagation::default() }));
            }
        };
        let timeout = options.wait_ms.map_or(CONFIRMATION_TIMEOUT, Duration::from_millis);
        let propagation = tokio::select! {
            propagation = self.build_and_confirm(&entry, timeout) => propagation?,
            // After a cancellation, `pending.check()` below returns the error.
            _ = pending.cancelled() => Propagation::default(),
        };
        let ready = async {
            pending.check()?;
            cut_off::check(&self.handle, &entry.member, &entry.container)?;
            let entry = self.mark_ready(&entry.member).await?;
            pending.check().map(|()| entry)
        };
        match ready.await {
            Ok(entry) => Ok((entry, Propagation { delay, ..propagation })),
            Err(error) => {
                self.undo(entry.member.clone()).await;
                if pending.check().is_err() {
                    // The disk may have the member as ready, and the agent may be about to stop.
                    let _ = self.handle.wait_for_disk(ItemId::Member(entry.member)).await;
                }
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

    /// Allocates the member's resources and publishes it as joining. Returns the entry, and whether it is new.
    async fn add_member(
        &self,
        request: &AttachRequest,
        pending: &PendingAttach,
        delay: &mut AllocationDelay,
    ) -> Result<(Entry, bool), Error> {
        let mut limit = TimeLimit::for_caller();
        let name_deadline = Instant::now() + NAME_TIMEOUT;
        loop {
            let container = self.open_netns(&request.options.netns).await?;
            let (asked, netns) = (request.clone(), container.netns.clone());
            let round = move |local: &mut HostState, attempt: &mut _| {
                add::add_member(local, asked, container, attempt)
            };
            match run_rounds_until(&self.handle, &mut limit, pending.cancelled(), delay, round).await? {
                AddOutcome::Existing(entry) => return Ok((*entry, false)),
                AddOutcome::New(entry) => return Ok((*entry, true)),
                // While a lost journal is being recovered, the leftovers may turn out to be a member.
                AddOutcome::Leftovers if let Ok(_alone) = self.recovery.running.try_lock() => {
                    self.kernel.clean_container(&netns).await.map_err(|e| Error::from(&e))?;
                }
                AddOutcome::Leftovers | AddOutcome::Leaving => {
                    if !limit.put_off(Instant::now() + RETRY) {
                        return Err(Error::timeout(
                            "an earlier member is still being removed from the container",
                        )
                        .hint("see the agent's log for the operation that is stuck"));
                    }
                    tokio::time::sleep(RETRY).await;
                }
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
        timeout: Duration,
    ) -> Result<Propagation, Error> {
        let built = async {
            self.handle.wait_for_disk(ItemId::Member(entry.member.clone())).await?;
            self.builds.build(&entry.member, BUILD_TIMEOUT).await
        };
        let hosts = live_hosts_in(&self.handle, entry.network);
        let (built, propagation) =
            tokio::join!(built, confirm(&self.handle, entry, hosts, timeout, Some(&self.handle.metrics)));
        if let Err(error) = built {
            self.undo(entry.member.clone()).await;
            return Err(error);
        }
        Ok(propagation)
    }

    /// Publishes the member as ready, and waits for the disk.
    pub(super) async fn mark_ready(&self, member: &MemberId) -> Result<Entry, Error> {
        let (built, starts) = (member.clone(), self.starts.clone());
        let entry =
            self.handle.change_with_dns(move |local, dns| mark_ready(local, dns, &starts, &built)).await??;
        self.handle.wait_for_disk(ItemId::Member(member.clone())).await?;
        Ok(entry)
    }

    /// Removes the member of a failed attach, and waits until its kernel objects are gone.
    async fn undo(&self, member: MemberId) {
        if let Ok(revision) = self.release(member).await {
            let _ = self.handle.wait_for_kernel(revision, Instant::now() + ATTACH_TIMEOUT).await;
        }
    }
}

/// Publishes a member as ready once its kernel objects exist, and opens its DNS listener.
fn mark_ready(
    local: &mut HostState,
    dns: &mut DnsService,
    starts: &Starts,
    member: &MemberId,
) -> Result<Entry, Error> {
    let was_joining = local.journal.get(member).is_some_and(|e| e.state == MemberState::Joining);
    let has_refused_ipv6 = local.kernel().without_ipv6.contains(member);
    let entry = local.members_mut().change(member, |e| {
        if e.is_identified() {
            e.state = MemberState::Ready;
        }
        e.ipv6 &= !has_refused_ipv6;
        e.address6 = e.address6.filter(|_| !has_refused_ipv6);
    });
    let detached = || Error::conflict("the member was detached while it was being attached");
    let entry = entry.cloned().ok_or_else(detached)?;
    if was_joining && entry.state == MemberState::Ready {
        starts.follow(local, &entry);
    }
    // Listen only after the member is built: a socket that is bound while `lo` is down responds from another
    // address.
    dns.listen(&entry, &local.journal)?;
    Ok(entry)
}

/// Attaches in progress, by network and container name. A detach cancels the container's attaches and waits for them to
/// finish, so that an earlier attach cannot complete after the detach. This matters because runtimes kill a plugin that
/// takes too long, and then detach the container.
#[derive(Debug, Clone, Default)]
pub(super) struct PendingAttaches(Arc<watch::Sender<Attaches>>);

/// Network, container name and sequence number of an attach.
type Key = (NetworkId, String, u64);

#[derive(Debug, Default)]
struct Attaches {
    /// The sequence number of the latest attach.
    last: u64,
    /// Whether each attach is cancelled.
    cancelled: BTreeMap<Key, bool>,
    is_stopping: bool,
}

/// One attach in progress. It ends when dropped.
#[derive(Debug)]
struct PendingAttach {
    all: PendingAttaches,
    key: Key,
}

/// Cancels an attach when dropped, unless it has ended.
#[derive(Debug)]
struct CancelOnDrop {
    all: PendingAttaches,
    key: Key,
}

impl PendingAttaches {
    /// Registers an attach.
    fn begin(&self, network: NetworkId, container: &str) -> PendingAttach {
        let mut key = (network, container.to_owned(), 0);
        self.0.send_modify(|attaches| {
            attaches.last += 1;
            key.2 = attaches.last;
            attaches.cancelled.insert(key.clone(), attaches.is_stopping);
        });
        PendingAttach { all: self.clone(), key }
    }

    /// Cancels all attaches, later ones included, and waits until none is in progress.
    async fn stop(&self) {
        self.0.send_modify(|attaches| {
            attaches.is_stopping = true;
            attaches.cancelled.values_mut().for_each(|cancelled| *cancelled = true);
        });
        // `self` owns the sender, so this cannot fail.
        let _ = self.0.subscribe().wait_for(|now| now.cancelled.is_empty()).await;
    }

    /// Cancels the attaches of a container, and waits until each has either completed or been undone.
    pub(super) async fn cancel(&self, network: NetworkId, container: &str) {
        let all = (network, container.to_owned(), 0)..=(network, container.to_owned(), u64::MAX);
        self.0.send_if_modified(|attaches| {
            let ours = attaches.cancelled.range_mut(all.clone());
            ours.map(|(_, cancelled)| *cancelled = true).count() > 0
        });
        // `self` owns the sender, so this cannot fail.
        let _ = self.0.subscribe().wait_for(|now| now.cancelled.range(all.clone()).next().is_none()).await;
    }
}

impl PendingAttach {
    /// Fails once the attach is cancelled.
    fn check(&self) -> Result<(), Error> {
        if self.all.0.borrow().cancelled.get(&self.key) == Some(&true) { Err(self.error()) } else { Ok(()) }
    }

    /// Returns the error once the attach is cancelled.
    async fn cancelled(&self) -> Error {
        let is_cancelled = |attaches: &Attaches| attaches.cancelled.get(&self.key) == Some(&true);
        // `self` owns the sender, so this cannot fail.
        let _ = self.all.0.subscribe().wait_for(is_cancelled).await;
        self.error()
    }

    fn error(&self) -> Error {
        if self.all.0.borrow().is_stopping {
            return stopping();
        }
        let message = format!("container {} was detached while it was being attached", self.key.1);
        Error::unavailable(message).hint("attach it again")
    }

    /// Returns a guard that cancels this attach when dropped.
    fn cancel_on_drop(&self) -> CancelOnDrop {
        CancelOnDrop { all: self.all.clone(), key: self.key.clone() }
    }
}

impl Drop for PendingAttach {
    fn drop(&mut self) {
        self.all.0.send_modify(|attaches| _ = attaches.cancelled.remove(&self.key));
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.all.0.send_if_modified(|attaches| {
            attaches.cancelled.get_mut(&self.key).map(|cancelled| *cancelled = true).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use node_state::error::ErrorKind;

    use super::*;

    #[tokio::test]
    async fn a_detach_cancels_the_attaches_of_its_container_and_waits_for_them() {
        let (all, network) = (PendingAttaches::default(), NetworkId::random());
        let [first, second, other] = ["c1", "c1", "c2"].map(|container| all.begin(network, container));
        let mut detach = std::pin::pin!(all.cancel(network, "c1"));
        assert!(detach.as_mut().now_or_never().is_none(), "two attaches are in progress");
        assert_eq!(first.check().unwrap_err().kind, ErrorKind::Unavailable);
        assert!(second.check().is_err() && other.check().is_ok());
        drop(first);
        assert!(detach.as_mut().now_or_never().is_none(), "one attach is in progress");
        drop(second);
        detach.await;
        assert!(all.begin(network, "c1").check().is_ok(), "the next attach is not cancelled");
        all.cancel(network, "c3").await;
    }

    #[test]
    fn an_attach_is_cancelled_when_its_caller_disconnects() {
        let (all, network) = (PendingAttaches::default(), NetworkId::random());
        let [abandoned, other] = ["c1", "c1"].map(|container| all.begin(network, container));
        drop(abandoned.cancel_on_drop());
        assert!(abandoned.check().is_err() && other.check().is_ok());
    }
}
