//! `warren forward` and `warren expose`. Each forward is a process, which runs the `relay`. The agent keeps the stored ones
//! running, and follows all of them.

pub mod guards;
mod launch;
mod namesakes;
pub mod probe;
pub mod relay;
mod report;
pub mod status;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gossip::id::{HostId, MemberId};
use node_agent::{AgentState, Handle, Registry, TICK, interval, lost_at_restart};
use node_state::config::Config;
use node_state::error::Error;
use node_state::finding::Finding;
use node_state::host::HostState;
use node_state::host::model::{Forward, ItemFile, ItemId};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::launch::StartedForward;
use self::launch::launch;
use self::probe::{ProbeTargets, TargetState, probe_targets};
pub use self::report::ForwardRow;
use self::status::{ForwardStatus, StatusFile, remove_sockets};
use crate::access::{tracked, wait_until_compared};
use crate::catalog::{LocalCatalog, exposed};
use crate::networks::records::is_removed;

/// The longest pause between two attempts to start a stored forward.
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// The forwards of this host.
pub struct Forwards {
    handle: Handle,
    run_dir: PathBuf,
    socket: PathBuf,
    catalog: Arc<LocalCatalog>,
    /// Held while stored forwards are started, added or removed.
    turn: tokio::sync::Mutex<()>,
    failures: Mutex<BTreeMap<String, FailedStart>>,
}

struct FailedStart {
    error: Error,
    pause: Duration,
    retry_at: Instant,
}

impl Forwards {
    pub(crate) fn start(
        handle: &Handle,
        registry: &mut Registry,
        config: &Config,
        catalog: Arc<LocalCatalog>,
    ) -> Arc<Forwards> {
        let forwards = Arc::new(Forwards {
            handle: handle.clone(),
            run_dir: config.run_dir.clone(),
            socket: config.socket(),
            catalog,
            turn: tokio::sync::Mutex::default(),
            failures: Mutex::default(),
        });

        let source = forwards.clone();
        registry.findings.add(move |state, _| source.findings(state));
        registry.answer(&forwards, Forwards::answer_probe);
        forwards
    }

    /// Never returns.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.keep_running(), self.follow_processes());
    }

    fn stored(&self) -> Arc<BTreeMap<String, Forward>> {
        self.handle.state.borrow().journal.host.forwards.clone()
    }

    async fn answer_probe(self: Arc<Self>, _: HostId, request: ProbeTargets) -> Option<Vec<TargetState>> {
        let journal = self.handle.snapshot().journal;
        let entry = journal
            .get(&request.member)
            .filter(|entry| entry.network == request.network && entry.discovery.exposed)?;
        let row = self.rows().into_iter().find(|row| row.id == entry.container)?;
        let ports = request.ports.map(|text| text.parse()).transpose().ok()?;
        Some(probe_targets(&row, ports).await)
    }

    fn findings(&self, state: &AgentState) -> Vec<Finding> {
        let mut findings = Vec::new();
        for row in self.rows() {
            findings.extend(row.findings());
            findings.extend(namesakes::split_service(state, &row));
        }
        findings
    }

    /// The status of a process that is attached. It does not know the options that only the agent uses.
    fn status(&self, id: &str, file: &StatusFile) -> Option<ForwardStatus> {
        let mut status = file.read().filter(|status| status.member.is_some())?;
        if let Some(stored) = self.stored().get(id) {
            status.forward.clone_from(stored);
        }
        Some(status)
    }

    /// The forwards that are stored or running.
    pub fn rows(&self) -> Vec<ForwardRow> {
        let mut rows = BTreeMap::new();
        for (id, forward) in self.stored().iter() {
            let error = self.failures.lock().get(id).map(|failure| failure.error.one_line());
            rows.insert(id.clone(), ForwardRow::stopped(id, forward, error));
        }
        for (id, file) in StatusFile::all(&self.run_dir) {
            if let Some(status) = self.status(&id, &file).filter(|_| file.is_running()) {
                rows.insert(id.clone(), ForwardRow::running(id, status));
            }
        }
        rows.into_values().collect()
    }

    /// Starts a forward, and stores it if that works.
    pub async fn add(self: Arc<Self>, forward: Forward) -> Result<StartedForward, Error> {
        if let Some(field) = forward.unknown.keys().next() {
            return Err(Error::invalid(format!("unknown field `{field}` in the forward"))
                .hint("correct it, or restart the agent if it is older than this command"));
        }
        exposed::check_labels(&forward)?;
        let _turn = self.turn.lock().await;
        let id = forward.id();
        if let Some(other) = self.stored().get(&id).filter(|other| !other.is_same_as(&forward)) {
            let command = other.command;
            let message =
                format!("{} is stored already, with other ports, labels or options", report::summary(other));
            return Err(Error::conflict(message)
                .hint(format!("run `warren {command} rm {id}`, and then name all ports in one command")));
        }

        let is_new = !self.stored().contains_key(&id);
        if !is_new && let Some(row) = self.rows().into_iter().find(|row| row.id == id && row.running) {
            let notes = row.findings().into_iter().map(|finding| finding.message).collect();
            let changed = row.forward.per_host != forward.per_host
                || row.forward.beside_containers != forward.beside_containers;
            if changed {
                self.store(id.clone(), Some(forward)).await?;
            }
            return Ok(StartedForward { id, changed, notes });
        }

        let started = self.launch(&forward, is_new).await?;
        self.failures.lock().remove(&id);
        self.store(id, Some(forward)).await?;
        Ok(started)
    }

    /// Ends a forward, whether it is stored or not.
    pub async fn remove(self: Arc<Self>, id: String) -> Result<(), Error> {
        let _turn = self.turn.lock().await;
        let stored = self.stored().get(&id).cloned();
        let file = StatusFile::all(&self.run_dir).remove(&id);
        if stored.is_none() && file.is_none() {
            return Err(Error::not_found(format!("this host has no forward {id}"))
                .hint("GET /v1/forwards lists them"));
        }

        self.failures.lock().remove(&id);
        self.store(id.clone(), None).await?;
        if let Some(file) = file {
            file.end().await.map_err(|error| Error::failed(format!("cannot end {id}: {error}")))?;
        }
        if let Some(forward) = stored {
            remove_sockets(&forward);
        }
        Ok(())
    }

    /// Replaces the process of a stored forward with one of the agent's version.
    pub async fn replace_process(self: Arc<Self>, id: String) -> Result<StartedForward, Error> {
        let _turn = self.turn.lock().await;
        let Some(forward) = self.stored().get(&id).cloned() else {
            return Err(Error::not_found(format!("this host has no stored forward {id}"))
                .hint("GET /v1/forwards lists them"));
        };

        if let Some(file) = StatusFile::all(&self.run_dir).remove(&id) {
            file.end().await.map_err(|error| Error::failed(format!("cannot end {id}: {error}")))?;
        }
        self.failures.lock().remove(&id);
        self.launch(&forward, false).await
    }

    async fn launch(&self, forward: &Forward, is_new: bool) -> Result<StartedForward, Error> {
        // The attach would create the network again, without its settings.
        let state = self.handle.snapshot();
        let network = &forward.network;
        if is_removed(&state.view, &state.journal, network.id(&state.here.region)) {
            return Err(Error::not_found(format!("the network {network} was removed"))
                .hint(format!("create it again with `warren network create {network}`")));
        }
        launch(&self.socket, forward, is_new).await
    }

    async fn store(&self, id: String, forward: Option<Forward>) -> Result<(), Error> {
        self.handle.change(|local| tracked(local, |local| set_forward(local, id, forward))).await?;
        self.handle.wait_for_disk(ItemId::Host(ItemFile::FORWARDS)).await.map_err(lost_at_restart)
    }

    async fn keep_running(&self) {
        // This fails only while the agent stops.
        _ = wait_until_compared(&self.handle).await;

        let mut tick = interval(TICK);
        loop {
            tick.tick().await;
            let _turn = self.turn.lock().await;
            let stored = self.stored();

            let mut missing = BTreeMap::from_iter(stored.iter());
            for (id, file) in StatusFile::all(&self.run_dir) {
                // An agent may have died before it could store what it had started.
                let is_stray =
                    !stored.contains_key(&id) && file.read().is_some_and(|status| status.is_stored);
                if is_stray || !file.is_running() {
                    _ = file.remove();
                } else {
                    missing.remove(&id);
                }
            }

            missing.retain(|id, _| {
                self.failures.lock().get(*id).is_none_or(|failure| failure.retry_at <= Instant::now())
            });
            join_all(missing.into_iter().map(|(id, forward)| self.restart(id, forward))).await;
        }
    }

    async fn restart(&self, id: &str, forward: &Forward) {
        let result = self.launch(forward, false).await;
        let before = self.failures.lock().remove(id);
        let Err(error) = result else {
            tracing::info!(id, "started a stored forward");
            return;
        };

        if before.as_ref().is_none_or(|failure| failure.error != error) {
            tracing::warn!(id, "cannot start a stored forward, will retry: {error}");
        }
        let pause = before.map_or(TICK, |failure| (2 * failure.pause).min(PAUSE_MAX));
        self.failures
            .lock()
            .insert(id.to_owned(), FailedStart { error, pause, retry_at: Instant::now() + pause });
    }

    /// Publishes the labels and whether the targets are up, and ends the processes whose member was detached.
    async fn follow_processes(&self) {
        let mut tick = interval(TICK);
        loop {
            tick.tick().await;
            let mut labelled = Vec::new();
            for (id, file) in StatusFile::all(&self.run_dir) {
                let Some(status) = self.status(&id, &file) else { continue };
                let journal = self.handle.state.borrow().journal.clone();
                let Some(entry) = journal.live().find(|entry| Some(&entry.member) == status.member.as_ref())
                else {
                    tracing::debug!(id, "ending a forward that is no member any more");
                    _ = file.remove();
                    continue;
                };

                labelled.extend(exposed::describe(entry, &status.forward));

                let is_unhealthy = has_closed_port(&status);
                if entry.discovery.exposed && entry.discovery.unhealthy != is_unhealthy {
                    tracing::info!(id, down_targets = ?status.down_targets, "the targets of an exposed service have changed");
                    let member = entry.member.clone();
                    // This fails only while the agent stops.
                    _ = self.handle.change(move |local| set_unhealthy(local, &member, is_unhealthy)).await;
                }
            }
            self.catalog.report(&self.socket, labelled);
        }
    }
}

/// A UDP port does not count: only its clients could show that its target is back.
fn has_closed_port(status: &ForwardStatus) -> bool {
    status.forward.ports.iter().any(|port| !port.udp && status.down_targets.contains_key(&port.target_text()))
}

fn set_unhealthy(local: &mut HostState, member: &MemberId, is_unhealthy: bool) {
    local.members_mut().change(member, |entry| entry.discovery.unhealthy = is_unhealthy);
}

fn set_forward(local: &mut HostState, id: String, forward: Option<Forward>) {
    let stored = local.forwards_mut();
    match forward {
        Some(forward) => stored.insert(id, forward),
        None => stored.remove(&id),
    };
}
