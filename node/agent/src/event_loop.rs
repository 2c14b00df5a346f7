//! The event loop. After each change of the host's state, it derives the records, the kernel state and the zones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use gossip::Gossip;
use gossip::pause::pausable;
use netplumb::kernel::Kernel;
use node_state::host::allocation::ChangedNetworks;
use node_state::host::model::{Item, ItemId};
use node_state::host::{Event, HostState, KernelStatus, Target};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::handle::{GossipSlot, Handle, Job, Revisions};
use super::persist::{JournalWriter, persist, save_events};
use super::publish::Publisher;
use super::reconcile::reconcile;
use super::snapshot::AgentState;
use crate::dns::{DnsService, ReachableNames};
use crate::store::Store;

/// The interval of periodic work.
pub const TICK: Duration = Duration::from_secs(1);
/// How many changes may wait for the loop. Further callers wait to submit theirs.
const JOBS_MAX: usize = 256;
/// How many of those may belong to a burst: one that runs, and one that keeps the loop from running idle.
const TURNS: usize = 2;
/// How long a stopping agent waits for the last writes of the journal. No caller is waiting for those.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

struct EventLoop {
    local: HostState,
    dns: DnsService,
    gossip: GossipSlot,
    publisher: Publisher,
    journal: JournalWriter,
    events: watch::Sender<Arc<VecDeque<Event>>>,
    targets: watch::Sender<Target>,
    kernel_status: watch::Receiver<Arc<KernelStatus>>,
    state: watch::Sender<AgentState>,
}

/// The event loop, with its tasks for the kernel and the disk. Dropping it ends them at once, and gossip too.
pub struct RunningLoop {
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<(HostState, DnsService)>,
    events: JoinHandle<()>,
    persisting: JoinHandle<()>,
    gossip: GossipSlot,
    _tasks: JoinSet<()>,
}

impl RunningLoop {
    /// Starts the loop. `stored` is what the store has of the journal.
    pub fn start<K: Kernel, S: Store + Clone>(
        mut local: HostState,
        dns: DnsService,
        kernel: Arc<K>,
        (store, stored): (S, BTreeMap<ItemId, Item>),
    ) -> (RunningLoop, Handle) {
        let mut tasks = JoinSet::new();
        let ((targets, wanted), (report, kernel_status)) =
            (watch::channel(Target::default()), watch::channel(Arc::default()));
        tasks.spawn(pausable(reconcile(kernel, wanted, report, local.metrics.clone())));
        let ((journal, journals), (report, journal_status)) =
            (JournalWriter::new(), watch::channel(Arc::default()));
        let persisting =
            tokio::spawn(pausable(persist(store.clone(), stored, journals, report, local.metrics.clone())));
        let (events, logs) = watch::channel(Arc::default());
        // Features may read a snapshot before the loop runs, and need this host's members in its view.
        let restored = local.update();
        let (state, states) = watch::channel(AgentState::of(&local));
        let ((jobs, submitted), (stop, stopped)) = (mpsc::channel(JOBS_MAX), oneshot::channel());
        let gossip = GossipSlot::default();
        let handle = Handle {
            host: local.here.host.clone(),
            region: local.here.region.clone(),
            state: states,
            kernel_status: kernel_status.clone(),
            journal_status,
            metrics: local.metrics.clone(),
            jobs,
            turns: Arc::new(Semaphore::new(TURNS)),
            gossip: gossip.clone(),
        };
        let publisher = Publisher::default();
        let event_loop = EventLoop {
            local,
            dns,
            gossip: gossip.clone(),
            publisher,
            journal,
            events,
            targets,
            kernel_status,
            state,
        };
        let (task, events) = (
            tokio::spawn(pausable(event_loop.run(restored, submitted, stopped))),
            tokio::spawn(save_events(store, logs)),
        );
        (RunningLoop { stop: Some(stop), task, events, persisting, gossip, _tasks: tasks }, handle)
    }

    /// Stops the loop. Returns the last state, and the name service, which answers until dropped.
    pub async fn stop(&mut self) -> Option<(HostState, DnsService)> {
        self.stop.take()?.send(()).ok()?;
        (&mut self.task).await.ok()
    }

    /// Waits until the events and the journal of a stopped loop are saved.
    pub async fn flush(&mut self) {
        let _ = (&mut self.events).await;
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, &mut self.persisting).await;
    }
}

impl Drop for RunningLoop {
    fn drop(&mut self) {
        self.persisting.abort();
        self.task.abort();
        self.events.abort();
        self.gossip.send_replace(None);
    }
}

impl EventLoop {
    async fn run(
        mut self,
        restored: ChangedNetworks,
        mut jobs: mpsc::Receiver<Job>,
        mut stop: oneshot::Receiver<()>,
    ) -> (HostState, DnsService) {
        let mut tick = interval(TICK);
        // Wake often enough to detect a stall before this host acts as a coordinator again.
        let mut stall_check = interval(TICK.min(self.local.settings.timings.stabilization / 2));
        self.pass_on(&restored).await;
        loop {
            let (job, is_tick) = tokio::select! {
                _ = &mut stop => return (self.local, self.dns),
                Some(job) = jobs.recv() => (Some(job), false),
                Ok(()) = self.kernel_status.changed() => (None, false),
                _ = stall_check.tick() => (None, false),
                _ = tick.tick() => (None, true),
            };
            self.local.advance(Instant::now(), self.kernel_status.borrow_and_update().clone());
            if is_tick {
                self.local.tick();
            }
            self.update_if(is_tick && self.dns.is_due(self.local.now)).await;
            if let Some(job) = job {
                let reply = job(&mut self.local, &mut self.dns);
                let has_news = !Arc::ptr_eq(&self.events.borrow(), &self.local.events.log());
                self.update_if(has_news).await;
                let journal = self.journal.write(&self.local.journal);
                reply(Revisions { journal, kernel: self.local.desired().target.revision });
            }
        }
    }

    /// Updates if the host's state has changed, or if there is another reason.
    async fn update_if(&mut self, has_reason: bool) {
        if has_reason || self.local.is_outdated() {
            self.update().await;
        }
    }

    async fn update(&mut self) {
        let changed = self.local.update();
        self.pass_on(&changed).await;
    }

    /// Hands the updated state to the disk, gossip, the kernel, DNS and the features.
    async fn pass_on(&mut self, changed: &ChangedNetworks) {
        let (local, gossip) = (&self.local, self.gossip.borrow().clone());
        self.journal.write(&local.journal);
        if let Some(gossip) = &gossip {
            self.publisher.publish(gossip, local).await;
        }
        if self.targets.borrow().revision != local.desired().target.revision {
            self.targets.send_replace(local.desired().target.clone());
        }
        self.dns.update(
            local.view(),
            &local.resources().ledger,
            &local.journal,
            changed,
            ReachableNames::of(local),
        );
        if !Arc::ptr_eq(&self.events.borrow(), &local.events.log()) {
            self.events.send_replace(local.events.log());
        }
        self.state.send_replace(AgentState {
            zones: self.dns.zones(),
            namespaces: self.dns.namespaces(),
            generation: gossip.as_ref().map_or(0, Gossip::generation),
            unpublished: self.publisher.unpublished.clone(),
            ..AgentState::of(local)
        });
    }
}

/// A timer that does not catch up on missed ticks. It keeps its phase, so timers that start together wake the agent once.
pub fn interval(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}
