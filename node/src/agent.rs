//! The agent: one event loop that owns the state of this host, and the tasks around it.
//!
//! Any work that waits (for the kernel, the disk, another host or a caller) runs in a task and sends a `Command` to the
//! event loop. State flows one way: the journal holds this host's members, gossip supplies the region's records, and
//! `update` derives this host's records, its kernel state and its DNS zones from both.
//!
//! | to read about | open |
//! | --- | --- |
//! | start, shutdown, leaving the region | `start`, `shutdown`, `leave` |
//! | joining the region, members whose journal entry was lost | `join`, `recover` |
//! | attach | `attach` (the task), `add_member` and `build_queue` (the event loop's part), `confirm` |
//! | detach, containers that have ended | `detach`, `containers` |
//! | new WireGuard keys | `rotate_keys` |
//! | Docker, which asks for an address before the container exists | `runtime_endpoint` |
//! | addresses, ordinals, VNIs, and conflicts over them | `allocate`, `conflicts` |
//! | state derived after a change | `update`, `region` (records), `desired_kernel` |
//! | the kernel, the disk | `reconcile`, `persist` |
//! | changes to the host: underlay, clock, certificate | `host_changes` |
//! | certificates for this host and others | `renewal`, `issue` |
//! | revoked hosts | `trust` |
//! | requests from other hosts | `host_requests`, `diagnose` |

mod add_member;
mod allocate;
mod attach;
mod build_queue;
mod command;
mod confirm;
mod conflicts;
mod containers;
mod desired_kernel;
mod detach;
mod diagnose;
mod drain;
mod event_log;
#[cfg(test)]
pub(crate) mod fixtures;
mod handle;
mod host_changes;
mod host_names;
mod host_requests;
mod issue;
mod join;
mod joining_hosts;
#[cfg(test)]
mod joining_tests;
mod leave;
mod network_change;
mod networks;
mod pending_attaches;
mod persist;
mod port_faults;
mod port_probes;
mod reconcile;
mod recover;
mod region;
mod remove_host;
mod renewal;
mod rotate_keys;
mod runtime_endpoint;
mod saved_hosts;
mod shutdown;
mod start;
#[cfg(test)]
mod tests;
mod trust;
mod tunnels;
mod update;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gossip::{NodeRequest, View};
use netplumb::kernel::Kernel;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep_until};

pub use attach::Propagation;
pub use diagnose::ping;
pub use handle::Handle;
pub use host_requests::DiagnosticRequest;
pub use joining_hosts::answer_joining_hosts;
pub use network_change::NetworkChange;
pub use shutdown::Agent;
pub use start::{Environment, start};

use crate::config::Config;
use crate::dns::DnsService;
use crate::metrics::Metrics;
use crate::model::Journal;
use crate::projection::LocalHost;
use crate::state::{AgentState, HostFacts, KernelStatus};
use crate::store::Store;
use allocate::Resources;
use build_queue::BuildQueue;
use command::Command;
use confirm::Confirmations;
use conflicts::Conflicts;
use containers::ContainerCheck;
use desired_kernel::DesiredKernel;
use event_log::EventLog;
use join::{JoinProgress, Joiner};
use persist::JournalWriter;
use recover::Recovery;
use region::Region;
use rotate_keys::KeyRotation;
use runtime_endpoint::UnusedEndpoints;
use saved_hosts::SavedHosts;
use trust::FollowedTrust;
use tunnels::Tunnels;
use update::OwnRecords;

/// Interval for checking containers, probing tunnels and expiring cool-downs.
const TICK: Duration = Duration::from_secs(1);
/// Interval for saving the other hosts' records to disk.
const SAVE_HOSTS: Duration = Duration::from_secs(5);

/// The event loop and its state.
struct EventLoop<K, S> {
    /// This host as others see it.
    here: LocalHost,
    /// Whether this host leaves the region when this agent stops.
    is_leaving: bool,
    /// The latest reading of this host's underlay, clock and certificate.
    facts: HostFacts,
    trust: FollowedTrust,
    settings: Settings,
    /// This host's members and networks. All other state about them is derived from the journal.
    journal: Arc<Journal>,
    journal_writer: JournalWriter,
    /// This host's records, derived from the journal.
    own: OwnRecords,
    region: Region,
    /// The view, with this host's current records instead of the published ones.
    view: Arc<View>,
    resources: Resources,
    desired: DesiredKernel,
    dns: DnsService,

    /// The handle for tasks that the event loop spawns.
    handle: Handle<K, S>,
    tasks: JoinSet<()>,
    build_queue: BuildQueue,
    confirmations: Confirmations,
    conflicts: Conflicts,
    recovery: Recovery,
    unused_endpoints: UnusedEndpoints,
    container_check: ContainerCheck,
    saved_hosts: SavedHosts<S>,
    tunnels: Tunnels,
    key_rotation: KeyRotation,

    events: EventLog,
    metrics: Arc<Metrics>,
    state: watch::Sender<AgentState>,
}

/// Settings that are fixed while the agent runs.
struct Settings {
    timings: gossip::Timings,
    /// How long a released address is withheld from reuse.
    cool_down: Duration,
    boot_id: String,
    /// The address at which other hosts reach this agent.
    advertise: SocketAddr,
    /// The tunnel endpoint that other hosts send to.
    vtep: SocketAddr,
}

impl Settings {
    fn new(config: &Config, timings: gossip::Timings, boot_id: String) -> Self {
        Self {
            timings,
            cool_down: config.cool_down(),
            boot_id,
            advertise: config.gossip.advertise,
            vtep: config.underlay.published(),
        }
    }
}

/// The channels on which the event loop receives messages from its background tasks.
struct Receivers {
    join: mpsc::Receiver<JoinProgress>,
    commands: mpsc::Receiver<Command>,
    kernel_status: watch::Receiver<Arc<KernelStatus>>,
    facts: watch::Receiver<HostFacts>,
    stop: oneshot::Receiver<()>,
}

/// The channels on which the event loop receives views and requests from gossip, once the host has joined.
#[derive(Default)]
struct GossipReceivers {
    views: Option<watch::Receiver<Arc<View>>>,
    requests: Option<mpsc::Receiver<NodeRequest>>,
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    async fn run<W: gossip::Wire + Clone>(
        mut self,
        joiner: Joiner<S, W>,
        join_delay: Duration,
        mut receive: Receivers,
    ) {
        let mut gossip = GossipReceivers::default();
        let mut trust = self.trust.subscribe();
        if !self.leave_if_revoked() {
            self.start_join(&joiner, join_delay);
        }
        let mut tick = interval(TICK);
        let mut save_hosts = interval(SAVE_HOSTS);
        // Check often enough to detect a stall before this host acts as a coordinator again.
        let mut stall_check = interval(self.settings.timings.stabilization / 2);
        self.update().await;
        loop {
            // Start queued builds first, because callers and other hosts are waiting for those members.
            self.build_next_members().await;
            if self.events.is_save_due() {
                self.tasks.spawn(self.events.save(self.handle.store.clone()));
            }
            let pull_at = self.confirmations.next_pull();
            tokio::select! {
                _ = &mut receive.stop => break,
                Some(progress) = receive.join.recv() => {
                    self.detect_stall();
                    if let Some(joined) = self.on_join_progress(progress, &joiner).await {
                        gossip = joined;
                    }
                }
                Some(view) = next_view(&mut gossip.views) => {
                    self.detect_stall();
                    self.region.view = view;
                    self.update().await;
                }
                Some(request) = next_request(&mut gossip.requests) => {
                    self.detect_stall();
                    self.handle_request(request);
                }
                Some(command) = receive.commands.recv() => {
                    self.detect_stall();
                    self.handle_command(command).await;
                }
                Ok(()) = receive.kernel_status.changed() => {
                    let status = receive.kernel_status.borrow_and_update().clone();
                    self.on_kernel_status(&status).await;
                }
                Ok(()) = receive.facts.changed() => {
                    let facts = receive.facts.borrow_and_update().clone();
                    self.apply_host_facts(facts).await;
                }
                Ok(()) = trust.changed() => {
                    let trust = trust.borrow_and_update().clone();
                    if self.apply_trust(trust).await {
                        gossip = GossipReceivers::default();
                    }
                }
                _ = stall_check.tick() => self.detect_stall(),
                () = sleep_until(pull_at.unwrap_or_else(Instant::now)), if pull_at.is_some() => {
                    self.pull_missing_records();
                }
                _ = tick.tick() => {
                    // Releasing a member that was never built does not produce a new kernel status.
                    let status = receive.kernel_status.borrow().clone();
                    self.finish_teardown(&status).await;
                    self.on_tick().await;
                }
                _ = save_hosts.tick() => self.save_hosts(),
                Some(_) = self.tasks.join_next(), if !self.tasks.is_empty() => {}
            }
        }
        self.shut_down().await;
    }

    /// Checks whether the event loop has stalled. After a stall, this host does not act as a coordinator until its view
    /// is current again.
    fn detect_stall(&mut self) {
        self.resources.coordinators.detect_stall(Instant::now());
    }

    async fn on_tick(&mut self) {
        self.detect_stall();
        self.region.warn_if_isolated(self.settings.timings.stabilization);
        self.probe_tunnels();
        self.save_hosts_that_died();
        self.desired.expire_recent_members();
        self.conflicts.begin_interval();
        if self.conflicts.is_pending {
            self.resolve_conflicts();
        }
        self.request_own_members();
        self.release_unused_endpoints();
        self.rotate_old_keys();
        if self.release_names()
            | self.note_issuers()
            | self.expire_removed_hosts()
            | self.expire_removed_networks()
            | self.resources.disputes.tick(Instant::now())
        {
            self.update().await;
        }
        self.expire_cool_downs().await;
        if self.dns.is_due(Instant::now()) {
            self.update().await;
        }
        self.check_containers();
    }

    async fn on_kernel_status(&mut self, status: &KernelStatus) {
        self.remove_refused_ipv6(status).await;
        self.finish_teardown(status).await;
        if self.publish_keys() {
            self.update().await;
        }
        self.answer_confirmations();
    }
}

fn interval(period: Duration) -> tokio::time::Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}

/// Waits for the next view. Never completes if this host has not joined yet.
async fn next_view(views: &mut Option<watch::Receiver<Arc<View>>>) -> Option<Arc<View>> {
    match views {
        Some(views) => {
            views.changed().await.ok()?;
            Some(views.borrow_and_update().clone())
        }
        None => std::future::pending().await,
    }
}

/// Waits for the next request from another host. Never completes if this host has not joined yet.
async fn next_request(requests: &mut Option<mpsc::Receiver<NodeRequest>>) -> Option<NodeRequest> {
    match requests {
        Some(requests) => requests.recv().await,
        None => std::future::pending().await,
    }
}
