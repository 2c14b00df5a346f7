//! The gossip task: it publishes this host's records, builds the view and checks liveness.

mod contact;
mod exchange;
mod partners;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{self, Instant, MissedTickBehavior};

use super::seeds::Seeds;
use crate::config::Config;
use crate::error::{JoinError, PublishErrors};
use crate::id::HostId;
use crate::records::owner::{Owner, shared_node_id};
use crate::records::record::{HostRecord, Record};
use crate::records::seal::SealVerifier;
use crate::records::stand_in::is_stand_in;
use crate::records::view::{RecordSource, RegionMemory, View};
use crate::replication::eager::{EagerPush, Pull};
use crate::replication::merge::{GenerationHeartbeat, ViewBuilder};
use crate::replication::own::{Change, OwnRecords};
use crate::replication::replica::{Repair, Replica, Rounds, States, StoredState};
use crate::replication::snapshot::{Snapshot, SnapshotServer};
use crate::transport::wire::Wire;
use crate::trust::identity::OwnCertificate;
use crate::trust::{Trust, TrustStore};
use exchange::Pulled;

/// Interval between liveness checks. It grows with the number of hosts.
const CHECK_PAUSE: Duration = Duration::from_millis(250);
const CHECK_PAUSE_PER_HOST: Duration = Duration::from_millis(5);
/// Minimum time between views, per host in the region. It batches the changes of a busy region.
const VIEW_PAUSE_PER_HOST: Duration = Duration::from_micros(30);
/// How long a leaving agent waits for its last record to be sent, and for the transport to close.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);
const CLOSE_TIMEOUT: Duration = Duration::from_millis(400);

/// Stores a generation before it is used.
pub(crate) type Persist = Box<dyn Fn(u64) -> io::Result<()> + Send + Sync>;

/// Commands from the handles and from other hosts.
pub(crate) enum Command {
    Publish { changes: Vec<Change>, done: oneshot::Sender<Result<(), PublishErrors>> },
    Pull { node_id: String, address: SocketAddr },
    AnswerPull { body: Vec<u8>, reply: oneshot::Sender<Vec<u8>> },
    AnswerProbe { from: HostId, address: SocketAddr, reply: oneshot::Sender<Vec<u8>> },
    ServeSnapshot { to: SocketAddr, body: Vec<u8>, reply: oneshot::Sender<Vec<u8>> },
    Remember(RegionMemory),
    Leave { restart_window_s: Option<u32>, done: oneshot::Sender<()> },
}

/// The configuration and dependencies of the gossip task, which stay the same until the agent leaves.
pub(crate) struct Context {
    pub(crate) config: Config,
    pub(crate) wire: Arc<dyn Wire>,
    pub(crate) persist: Persist,
    pub(crate) seeds: watch::Receiver<Seeds>,
}

impl Context {
    async fn start_replica(
        &self,
        rounds: &Arc<Rounds>,
        generation: u64,
        records: &OwnRecords,
    ) -> anyhow::Result<Replica> {
        let Self { config, wire, .. } = self;
        let own = Owner::new(shared_node_id(&config.identity.host.node_id()), generation, config.advertise);
        let records = records.initial(&own);
        Replica::start(config, wire, rounds, own, records).await
    }
}

pub(crate) struct GossipTask {
    context: Context,
    rounds: Arc<Rounds>,
    replica: Replica,
    /// The current generation, shared with the handles.
    generation: Arc<AtomicU64>,
    own: OwnRecords,
    eager: EagerPush,
    /// The region's statements that this task has processed.
    trust: Arc<Trust>,
    seals: SealVerifier,
    builder: ViewBuilder,
    /// Verified generations that chitchat has removed, and that are waiting for a heartbeat.
    removed: BTreeSet<Owner>,
    /// Pending repairs: records to send to the hosts that lack them.
    repairs: mpsc::Receiver<Repair>,
    views: watch::Sender<Arc<View>>,
    /// When the last view was published, and whether an update is pending.
    view_published_at: Instant,
    view_pending: bool,
    /// When liveness was last checked.
    checked_at: Instant,
    snapshots: SnapshotServer,
    /// The snapshot request in flight. It is retried until this host has all records of the region.
    snapshot_request: Option<BoxFuture<'static, Option<Snapshot>>>,
    /// The pulls in flight, each for one host's missing records.
    pulls: FuturesUnordered<BoxFuture<'static, Pulled>>,
    /// A pending request to another host for this host's highest known generation.
    generation_request: Option<BoxFuture<'static, Option<u64>>>,
    /// The higher generations reported by the latest consecutive responses.
    higher_generations: Vec<u64>,
    /// When chitchat first saw a newer generation of this host that is not live.
    superseded: Option<Instant>,
    ended: bool,
    last_restart: Option<Instant>,
    intervals: u64,
    /// Notifies when this host's certificate is renewed.
    certificate: watch::Receiver<Arc<OwnCertificate>>,
}

impl GossipTask {
    /// Publishes the records in a new generation, higher than any known generation of this host.
    pub(crate) async fn start(
        context: Context,
        own: OwnRecords,
        builder: ViewBuilder,
        seals: SealVerifier,
        snapshot: Option<Snapshot>,
        seen: Option<u64>,
    ) -> Result<Self, JoinError> {
        let config = &context.config;
        // Subscribe before building the first records, so that no renewal is missed.
        let certificate = config.identity.subscribe();
        let generation = config.generation_after([config.generation_floor.checked_sub(1), seen]);
        (context.persist)(generation).map_err(JoinError::Persist)?;
        let (rounds, repairs) = Rounds::new();
        let replica = context.start_replica(&rounds, generation, &own).await.map_err(JoinError::Start)?;
        let eager = EagerPush::new(config.interval);
        let trust = config.identity.trust.current();
        let mut task = Self {
            context,
            rounds,
            replica,
            generation: Arc::new(AtomicU64::new(generation)),
            own,
            eager,
            trust,
            seals,
            builder,
            removed: BTreeSet::new(),
            repairs,
            views: watch::Sender::default(),
            view_published_at: Instant::now(),
            view_pending: false,
            checked_at: Instant::now(),
            snapshots: SnapshotServer::default(),
            snapshot_request: None,
            pulls: FuturesUnordered::new(),
            generation_request: None,
            higher_generations: Vec::new(),
            superseded: None,
            ended: false,
            last_restart: None,
            intervals: 0,
            certificate,
        };
        if let Some(snapshot) = snapshot {
            snapshot.apply(&mut task.replica.lock().await, &mut task.seals);
        }
        task.begin_generation(generation).await;
        Ok(task)
    }

    pub(crate) fn views(&self) -> watch::Receiver<Arc<View>> {
        self.views.subscribe()
    }

    pub(crate) fn generation(&self) -> Arc<AtomicU64> {
        self.generation.clone()
    }

    pub(crate) fn trust(&self) -> TrustStore {
        self.context.config.identity.trust.clone()
    }

    pub(crate) fn interval(&self) -> Duration {
        self.context.config.interval
    }

    /// Runs until the agent leaves or the last handle is dropped.
    pub(crate) async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let wire = self.context.wire.clone();
        let mut check = Box::pin(time::sleep_until(Instant::now()));
        let mut intervals = ticks(self.round_period());
        let mut ended = Box::pin(self.replica.ended());
        let mut trust = self.trust().subscribe();
        // The trust store may have changed since the view was built.
        trust.mark_changed();
        loop {
            let (push_at, publish_at) = (self.eager.due(), self.view_pending.then(|| self.view_due()));
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => if self.handle(command).await.is_break() { return },
                    None => return,
                },
                Some(pushed) = wire.recv_frame() => self.receive_frames(pushed).await,
                Some(repair) = self.repairs.recv() => self.repair(repair).await,
                Ok(()) = trust.changed() => {
                    let trust = trust.borrow_and_update().clone();
                    self.apply_trust(trust);
                }
                () = at(push_at) => self.push_own().await,
                () = at(publish_at) => self.publish_view(),
                Ok(()) = self.certificate.changed() => self.publish_certificate().await,
                () = &mut check => {
                    let is_followed = self.check().await;
                    if !is_followed && self.restart().await {
                        ended = Box::pin(self.replica.ended());
                    }
                    check.as_mut().reset(Instant::now() + self.check_pause());
                }
                _ = intervals.tick() => self.contact_hosts(),
                Some(snapshot) = response(&mut self.snapshot_request) => self.apply_snapshot(snapshot).await,
                reported = response(&mut self.generation_request) => self.note_generation(reported),
                Some(pulled) = self.pulls.next() => self.apply_pulled(pulled).await,
                result = &mut ended, if !self.ended => {
                    tracing::error!(?result, "chitchat stopped; restarting it");
                    self.ended = true;
                }
            }
        }
    }

    async fn handle(&mut self, command: Command) -> ControlFlow<()> {
        // Ignore errors when replying: they mean that the caller has stopped waiting. The command still takes effect.
        match command {
            Command::Publish { changes, done } => {
                let published = self.publish(changes).await;
                _ = done.send(published);
            }
            Command::Pull { node_id, address } => self.pull(&node_id, Pull::Missing, address).await,
            Command::AnswerPull { body, reply } => {
                // Without a reply, the other host gets the records by gossip.
                if let Some(answer) = self.answer_pull(&body).await {
                    _ = reply.send(answer);
                }
            }
            Command::AnswerProbe { from, address, reply } => {
                let response = self.answer_probe(&from, address).await;
                _ = reply.send(response.encode());
            }
            Command::ServeSnapshot { to, body, reply } => {
                let answer = self.serve_snapshot(to, &body).await;
                _ = reply.send(answer);
            }
            Command::Remember(memory) => {
                self.builder.remember(memory);
                self.publish_view();
            }
            Command::Leave { restart_window_s, done } => {
                self.leave(restart_window_s).await;
                _ = done.send(());
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    async fn publish(&mut self, changes: Vec<Change>) -> Result<(), PublishErrors> {
        let mut states = self.replica.lock().await;
        let before = states.own().version();
        let published = self.own.change(changes, Some(&mut states));
        if states.own().version() > before {
            self.eager.changed(before, Instant::now());
        }
        self.read_states(&states);
        self.publish_view();
        published
    }

    /// Publishes this host's renewed certificate.
    async fn publish_certificate(&mut self) {
        let mut states = self.replica.lock().await;
        let before = states.own().version();
        self.own.publish_certificate(&mut states);
        self.eager.changed(before, Instant::now());
        self.read_states(&states);
    }

    /// Updates the view and the liveness of all hosts. Returns false if this host needs a new generation.
    async fn check(&mut self) -> bool {
        let now = Instant::now();
        let states = self.replica.lock().await;
        let generation = self.generation.load(Ordering::Relaxed);
        let is_outrun = self.rounds.is_outrun(generation, states.own().heartbeat());
        self.read_states(&states);
        let still = now - std::mem::replace(&mut self.checked_at, now);
        if still > self.context.config.timings.stabilization {
            // This host could not receive heartbeats, so their absence says nothing about the other hosts.
            tracing::warn!(stalled_for = ?still, "gossip loop stalled (suspended, or starved of CPU)");
            self.builder.restart_detection(now);
        }
        self.builder.set_has_seeds(self.context.seeds.borrow().any());
        self.builder.record_contact(self.rounds.take_contacts(), now);
        let config = &self.context.config;
        self.builder.update_liveness(states.iter().map(|state| heartbeat(config, &states, state)), now);
        self.superseded = match contact::is_superseded(&states) {
            true => self.superseded.or(Some(now)),
            false => None,
        };
        self.publish_view();
        let settled = self.superseded.is_none_or(|since| now < since + self.context.config.timings.detection);
        !is_outrun && !self.is_outdated() && settled && !self.ended && !self.has_future_generations()
    }

    fn read_states(&mut self, states: &States) {
        let now = Instant::now();
        for state in self.builder.changed_states(states.iter()) {
            if self.is_trusted(state) {
                self.builder.read_state(state, RecordSource::Gossip, now);
            }
        }
    }

    /// Publishes the view as soon as the minimum time between views has passed.
    fn publish_view_soon(&mut self) {
        self.view_pending = true;
        if Instant::now() >= self.view_due() {
            self.publish_view();
        }
    }

    fn view_due(&self) -> Instant {
        self.view_published_at + VIEW_PAUSE_PER_HOST * self.hosts()
    }

    fn publish_view(&mut self) {
        self.view_pending = false;
        if let Some(view) = self.builder.build() {
            self.view_published_at = Instant::now();
            self.views.send_replace(view);
        }
    }

    fn round_period(&self) -> Duration {
        let config = &self.context.config;
        if is_stand_in(config.advertise) { config.timings.partner_period() } else { config.interval }
    }

    fn check_pause(&self) -> Duration {
        let interval = self.context.config.interval;
        let stabilization = self.context.config.timings.stabilization;
        CHECK_PAUSE.min(stabilization / 10).max(CHECK_PAUSE_PER_HOST * self.hosts()).min(interval)
    }

    fn hosts(&self) -> u32 {
        u32::try_from(self.builder.view().hosts.len()).unwrap_or(u32::MAX)
    }

    async fn leave(&mut self, restart_window_s: Option<u32>) {
        // Forward a revocation that was just added here. Otherwise it would not spread until this agent returns.
        let trust = self.trust().current();
        if !Arc::ptr_eq(&trust, &self.trust) {
            self.apply_trust(trust);
        }
        if let Some(host) = self.own.host() {
            let mut compared = self.rounds.compared();
            let before = *compared.borrow_and_update();
            let last_record = HostRecord { restart_window_s: Some(restart_window_s.unwrap_or(0)), ..host };
            if let Err(error) = self.publish(vec![Change::Put(Record::Host(last_record))]).await {
                tracing::warn!(%error, "cannot announce that this host is leaving");
            }
            self.push_own().await;
            // Pushed frames may be lost, so also run a gossip round with a few hosts.
            let expected = before + self.contact_random_hosts() as u64;
            let deadline = Instant::now() + ANNOUNCE_TIMEOUT;
            while *compared.borrow_and_update() < expected || !self.repairs.is_empty() {
                tokio::select! {
                    Some(repair) = self.repairs.recv() => self.repair(repair).await,
                    Ok(()) = compared.changed() => {}
                    // Give up at the deadline. The other hosts will notice the departure through failure detection.
                    () = time::sleep_until(deadline) => break,
                }
            }
        }
        self.replica.abort();
        if time::timeout(CLOSE_TIMEOUT, self.context.wire.close()).await.is_err() {
            tracing::debug!("not all connections were closed in time");
        }
    }
}

/// What chitchat's failure detector says about one generation.
fn heartbeat<'a>(config: &Config, states: &States, state: StoredState<'a>) -> GenerationHeartbeat<'a> {
    let mut timeout = states.timeout(state);
    if is_stand_in(config.advertise) || is_stand_in(state.address()) {
        timeout = timeout.map(|timeout| config.timings.remote_timeout(timeout));
    }
    GenerationHeartbeat { state, heartbeat: state.heartbeat(), timeout }
}

fn ticks(period: Duration) -> time::Interval {
    let mut ticks = time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Sleeps until `moment`, or forever if it is `None`.
async fn at(moment: Option<Instant>) {
    match moment {
        Some(moment) => time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}

/// Waits for the response, or forever if no request is pending.
async fn response<T>(request: &mut Option<BoxFuture<'static, Option<T>>>) -> Option<T> {
    let Some(response) = request else { return std::future::pending().await };
    let response = response.await;
    *request = None;
    response
}

#[cfg(test)]
mod tests;
