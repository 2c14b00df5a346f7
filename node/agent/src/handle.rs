//! What a feature can do: read snapshots, submit changes, wait until they reach the kernel and the disk, and ask other
//! hosts.

use std::sync::Arc;
use std::time::Duration;

use gossip::Gossip;
use gossip::id::{HostId, Region};
use node_state::error::Error;
use node_state::host::model::ItemId;
use node_state::host::{EventKind, HostState, KernelStatus};
use node_state::metrics::Metrics;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::persist::JournalStatus;
use super::requests::{HostRequest, encode};
use super::snapshot::AgentState;
use crate::caller;
use crate::dns::DnsService;

/// Time limit for a write to disk.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// A change for the event loop. It returns its reply, which the loop sends once the change has taken effect.
pub(super) type Job =
    Box<dyn FnOnce(&mut HostState, &mut DnsService) -> Box<dyn FnOnce(Revisions) + Send> + Send>;

/// The revisions that contain a change.
pub(super) struct Revisions {
    pub(super) journal: u64,
    pub(super) kernel: u64,
}

/// This host's membership of the region, while it has one.
pub(super) type GossipSlot = watch::Sender<Option<Gossip>>;

/// A connection to the agent's event loop. Clones refer to the same agent.
#[derive(Clone)]
pub struct Handle {
    /// This host's name.
    pub host: HostId,
    /// The region's name, used to derive network ids from network names.
    pub region: Region,
    /// The agent's latest state.
    pub state: watch::Receiver<AgentState>,
    /// The reconciler's latest status.
    pub kernel_status: watch::Receiver<Arc<KernelStatus>>,
    /// How much of the journal is on disk.
    pub journal_status: watch::Receiver<Arc<JournalStatus>>,
    /// The agent's metrics.
    pub metrics: Arc<Metrics>,
    pub(super) jobs: mpsc::Sender<Job>,
    pub(super) turns: Arc<Semaphore>,
    pub(super) gossip: GossipSlot,
}

impl Handle {
    /// The agent's state at this moment.
    pub fn snapshot(&self) -> AgentState {
        self.state.borrow().clone()
    }

    /// Whether the event loop responds within the time limit.
    pub async fn is_responsive(&self, timeout: Duration) -> bool {
        matches!(tokio::time::timeout(timeout, self.change(|_| ())).await, Ok(Ok(())))
    }

    /// Reads or changes the host's state in the event loop. A change is published and in DNS when this returns.
    ///
    /// # Errors
    /// The agent is stopping.
    pub async fn change<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut HostState) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.change_with_dns(|local, _| change(local)).await
    }

    /// Waits for a turn to submit a change that may come in a burst. Hold the turn until the change has returned. The burst
    /// then waits here, and other changes pass it.
    pub async fn turn(&self) -> SemaphorePermit<'_> {
        self.turns.acquire().await.expect("the semaphore is never closed")
    }

    /// Like [`change`](Self::change), for a change that opens a container's name server.
    pub async fn change_with_dns<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut HostState, &mut DnsService) -> T + Send + 'static,
    ) -> Result<T, Error> {
        Ok(self.submit(change).await?.0)
    }

    /// Like [`change`](Self::change), but also returns the revision of the desired kernel state that has the change.
    pub async fn change_kernel<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut HostState) -> T + Send + 'static,
    ) -> Result<(T, u64), Error> {
        let (result, revisions) = self.submit(|local, _| change(local)).await?;
        Ok((result, revisions.kernel))
    }

    /// Adds an event, unless the agent is stopping.
    pub async fn record(&self, kind: EventKind, detail: String) {
        _ = self.change(move |local| local.events.add(kind, detail)).await;
    }

    async fn submit<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut HostState, &mut DnsService) -> T + Send + 'static,
    ) -> Result<(T, Revisions), Error> {
        let (reply, response) = oneshot::channel();
        let user = caller::user();
        let job: Job = Box::new(|local, dns| {
            local.events.set_user(&local.here.host, user);
            let result = change(local, dns);
            local.events.set_user(&local.here.host, None);
            Box::new(|revisions| drop(reply.send((result, revisions))))
        });
        self.jobs.send(job).await.map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())
    }

    /// Waits until the current version of this item is on disk.
    pub async fn wait_for_disk(&self, item: ItemId) -> Result<(), Error> {
        let revision = self.submit(|_, _| ()).await?.1.journal;
        let mut status = self.journal_status.clone();
        let saved = status.wait_for(|status| status.revision >= revision);
        let error = match tokio::time::timeout(WRITE_TIMEOUT, saved).await {
            Ok(status) => status.map_err(|_| stopping())?.failed.get(&item).cloned(),
            Err(_) => Some(format!("the disk has not responded for {} s", WRITE_TIMEOUT.as_secs())),
        };
        error.map_or(Ok(()), |error| {
            Err(Error::failed(format!("the journal cannot be written: {error}"))
                .hint("free up space in state_dir, or make it writable"))
        })
    }

    /// Waits until the kernel has reached this revision.
    pub async fn wait_for_kernel(
        &self,
        revision: u64,
        deadline: Instant,
    ) -> Result<Arc<KernelStatus>, Error> {
        let mut status = self.kernel_status.clone();
        let reached = status.wait_for(|status| status.revision >= revision);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(status)) => Ok(status.clone()),
            Ok(Err(_)) => Err(stopping()),
            Err(_) => Err(kernel_timeout("this change to be applied")),
        }
    }

    /// Sends a request to a host, which may be this one. Fails with a reason if the host does not respond.
    pub async fn ask<R: HostRequest>(
        &self,
        host: &HostId,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Response, String> {
        self.ask_within(host, request, timeout + self.allowance(host)).await
    }

    /// What to add to a timeout, because this host is far away.
    pub fn allowance(&self, host: &HostId) -> Duration {
        self.gossip().map(|gossip| gossip.allowance(host)).unwrap_or_default()
    }

    /// Like [`ask`](Self::ask), but gives a distant host no more time. It must not slow every attach of the region.
    pub async fn ask_within<R: HostRequest>(
        &self,
        host: &HostId,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Response, String> {
        let gossip = self.gossip().ok_or("this host has not joined the region yet")?;
        let limit = self.state.borrow().here.limit.clone();
        if limit.is_set() && *host != self.host && !request.is_within(&limit) {
            return Err(format!("{} is a limited host, and may not ask for that", self.host));
        }
        let body = encode(request).map_err(|error| error.to_string())?;
        let response = tokio::select! {
            response = gossip.request(host, body, timeout) => response.map_err(|error| error.to_string())?,
            // A waiting request must not keep the gossip of a stopped agent alive.
            () = self.jobs.closed() => return Err(stopping().message),
        };
        serde_json::from_slice(&response).map_err(|_| "it runs an incompatible version of warren".to_owned())
    }

    /// None unless this host has joined the region.
    pub fn gossip(&self) -> Option<Gossip> {
        self.gossip.borrow().clone()
    }

    /// Sets where this host's records and requests go, and returns where they went before.
    pub fn replace_gossip(&self, gossip: Option<Gossip>) -> Option<Gossip> {
        self.gossip.send_replace(gossip)
    }
}

/// The error for work that the agent's stop has ended.
pub fn stopping() -> Error {
    Error::stopping()
}

/// The error for a change that the kernel has not made in time.
pub fn kernel_timeout(awaited: &str) -> Error {
    Error::timeout(format!("the kernel was not ready in time: still waiting for {awaited}"))
        .hint("see the agent's log for the operation that is stuck")
}

/// The error for a change that took effect but could not be saved.
pub fn lost_at_restart(error: Error) -> Error {
    let message = format!("applied but not saved, so a restart of the agent undoes it: {}", error.message);
    Error { message, ..error }
}
