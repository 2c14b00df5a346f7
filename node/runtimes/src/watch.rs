//! Watches Docker or Podman containers. Subscribes to the runtime's events, and then lists its containers. Updates the
//! names and the health of members, and attaches containers with the label `warren.network`. Such containers are
//! detached when their network namespace is removed.

mod backlog;
mod failed_start;
mod member;
mod restarts;
mod sharing;
mod survey;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::NetworkId;
use node_agent::FindingSlot;
use node_api::ApiState;
use node_features::members::listeners::reports_start_and_stop;
use node_state::error::{Error, ErrorKind};
use node_state::finding::{Finding, Impact};
use node_state::host::model::{Entry, Journal, LabelHashes, RuntimeLabels};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::docker::engine::{Container, Engine, RuntimeEvent};
use super::hints::Caller;
use super::internal::RouteCheck;
use super::networks::ContainerRuntime;
use super::shared_bridge::{self, BridgeMembers};
use backlog::Backlog;
use failed_start::DownContainer;
use member::{NETWORK, current_spec, request};
use sharing::{LabelSharing, label_hash};
use survey::{Survey, Surveyed};

/// The shortest and the usual delay before connecting again to a runtime that does not respond.
const RECONNECT_DELAYS: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(2)];
/// How long the list of containers waits for the subscription. Podman 4 confirms it only with the first event.
const SUBSCRIPTION_TIMEOUT: Duration = Duration::from_millis(200);
/// The initial and maximum delay before a failed attach is retried.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(30)];

/// Watches the runtime at a socket (Docker or Podman). Waits for the runtime if it is not running. Never returns.
pub async fn follow(api: ApiState, socket: PathBuf, route_check: RouteCheck) {
    let runtime = ContainerRuntime::at(&api.config, &socket);
    let is_docker = runtime.is_docker;
    let findings = api.agent.findings.slot();
    let for_restarts = ContainerRuntime::at(&api.config, &socket);
    let mut watcher = Watcher {
        findings,
        on_bridge: shared_bridge::start(&api.agent.findings, is_docker),
        down: watch::Sender::default(),
        api: api.clone(),
        runtime,
        socket,
        route_check,
        survey: Survey::default(),
        failed: BTreeMap::new(),
        stopping: BTreeMap::new(),
    };
    loop {
        let (engine, backlog, subscribed) =
            (watcher.runtime.engine.clone(), watch::Sender::default(), Notify::new());
        // Read events all the time: a runtime drops those that a slow reader does not take.
        let Err(error) = tokio::select! {
            ended = receive(&engine, &backlog, &subscribed) => ended,
            // A stopping Docker waits 5 s for open requests, such as the one for its events.
            () = engine.stopping(), if is_docker => Err(Error::unavailable("Docker is not running, or is stopping")),
            never = restarts::follow(&api, &for_restarts, &backlog, watcher.down.subscribe()) => match never {},
            ended = watcher.work(&backlog, &subscribed) => ended,
        };
        tracing::debug!("cannot watch containers: {error}");
        watcher.findings.clear();
        watcher.down.send_replace(Vec::new());
        watcher.on_bridge.send_replace(BridgeMembers::new());
        watcher.api.agent.catalog.local.report(&watcher.socket, Vec::new());
        // An unidentified member means that Docker is starting. Until it is identified, it has no names, and a restart
        // would lose its address.
        let is_unidentified = |entry: &Entry| entry.endpoint_id().is_some() && !entry.is_identified();
        let mut state = watcher.api.state.clone();
        let starting = state.wait_for(|now| now.journal.live().any(is_unidentified));
        if timeout(RECONNECT_DELAYS[1], starting).await.is_ok() {
            tokio::time::sleep(RECONNECT_DELAYS[0]).await;
        }
    }
}

/// Adds the runtime's events to the backlog until the runtime stops.
async fn receive(
    engine: &Engine,
    backlog: &watch::Sender<Backlog>,
    subscribed: &Notify,
) -> Result<Infallible, Error> {
    // Ask for past events too, because a runtime confirms a subscription before it takes effect.
    let mut events = engine.changes(gossip::unix_ns() / 1_000_000_000).await?;
    subscribed.notify_one();
    while let Some(event) = events.next().await {
        backlog.send_modify(|backlog| backlog.push(event));
    }
    Err(Error::unavailable("the runtime has stopped"))
}

/// A container that could not be attached or updated.
struct Failed {
    is_new: bool,
    error: Error,
    pause: Duration,
    /// When to try again. None if the error is permanent.
    next: Option<Instant>,
}

struct Watcher {
    api: ApiState,
    runtime: ContainerRuntime,
    socket: PathBuf,
    route_check: RouteCheck,
    survey: Survey,
    findings: FindingSlot,
    on_bridge: watch::Sender<BridgeMembers>,
    down: watch::Sender<Vec<DownContainer>>,
    /// By id.
    failed: BTreeMap<String, Failed>,
    /// The containers that got their stop signal, or have started again, until their members say so.
    stopping: BTreeMap<String, bool>,
}

impl Watcher {
    /// Handles all containers, then those that change.
    async fn work(
        &mut self,
        backlog: &watch::Sender<Backlog>,
        subscribed: &Notify,
    ) -> Result<Infallible, Error> {
        let _ = timeout(SUBSCRIPTION_TIMEOUT, subscribed.notified()).await;
        self.read_networks().await?;
        let listed = self.runtime.engine.containers().await?;
        self.survey.containers.retain(|id, _| listed.iter().any(|container| container.id == *id));
        self.failed.clear();
        for container in listed {
            self.adopt(&container.id, true).await;
        }
        loop {
            let journal = self.api.state.borrow().journal.clone();
            self.report(&journal).await?;
            match self.next(backlog, &journal).await {
                Some(RuntimeEvent::Started(id)) => {
                    self.stopping.insert(id.clone(), false);
                    self.adopt(&id, true).await;
                }
                Some(RuntimeEvent::Signalled(id, signal)) => {
                    if self.survey.containers.get(&id).is_some_and(|of| of.container.is_stopped_by(signal)) {
                        self.stopping.insert(id.clone(), true);
                    }
                    self.adopt(&id, false).await;
                }
                Some(RuntimeEvent::Changed(id)) => self.adopt(&id, false).await,
                Some(RuntimeEvent::Networks) => self.read_networks().await?,
                None => {}
            }
        }
    }

    /// The next change, or the next container that is due for a retry. None if the findings may have changed since the
    /// `reported` journal: the agent can learn an interface's name after the runtime's last event, or lose a member without one.
    async fn next(&self, backlog: &watch::Sender<Backlog>, reported: &Arc<Journal>) -> Option<RuntimeEvent> {
        let due = self.failed.iter().filter_map(|(id, failed)| Some((failed.next?, id))).min();
        let (mut queued, mut event) = (backlog.subscribe(), None);
        let (mut state, is_incomplete) =
            (self.api.state.clone(), reported.live().any(Entry::is_awaiting_runtime));
        let has_changed = |now: &Arc<Journal>| {
            !Arc::ptr_eq(now, reported)
                && (is_incomplete
                    || reported.all().any(|e| e.endpoint.is_some() && now.get(&e.member).is_none()))
        };
        tokio::select! {
            true = async { state.wait_for(|now| has_changed(&now.journal)).await.is_ok() } => None,
            () = async { _ = queued.wait_for(|backlog| !backlog.is_empty()).await } => {
                backlog.send_modify(|backlog| event = backlog.pop());
                event
            }
            () = sleep_until(due.map_or_else(Instant::now, |(at, _)| at)), if due.is_some() => {
                due.map(|(_, id)| RuntimeEvent::Changed(id.clone()))
            }
        }
    }

    async fn read_networks(&mut self) -> Result<(), Error> {
        let networks = self.runtime.engine.networks().await?;
        self.survey.has_open_bridge = networks.iter().any(shared_bridge::is_open_default);

        let ours = networks
            .into_iter()
            .filter_map(|network| self.runtime.private_network(&network).map(|of| (network, of)));
        self.survey.networks = ours.collect();
        self.api.runtime_networks.update_soon();
        Ok(())
    }

    /// Passes the inventory and the findings to the agent.
    async fn report(&self, journal: &Journal) -> Result<(), Error> {
        let mut findings = self.survey.findings(journal, self.runtime.is_docker, &self.api.config.host);
        // Give the first two retries a chance: Docker does not describe a container until it has started.
        let lasting =
            self.failed.iter().filter(|(_, of)| of.next.is_none() || of.pause > 2 * RETRY_DELAYS[0]);
        findings.extend(lasting.filter_map(|(id, Failed { error, .. })| {
            let name =
                self.survey.containers.get(id).filter(|of| of.container.state.pid != 0)?.container.name();
            let what = format!("cannot attach or update container {name}: {error}");
            let fix = error.hint.as_deref().unwrap_or("see the agent's log");
            let finding = Finding::problem("attach-failed", Impact::Containers, name, what, fix);
            Some(if error.hint.is_some() {
                finding.with_semicolon()
            } else {
                finding.without_fix_in_message()
            })
        }));
        self.findings.set(findings);
        self.on_bridge.send_replace(self.survey.on_open_bridge());
        self.down.send_replace(self.survey.down());
        let running = self.survey.containers.values().filter_map(|surveyed| surveyed.running.clone());
        self.api.agent.catalog.local.report(&self.socket, running.collect());
        self.route_check.report(&self.socket, self.survey.bridge_choices());
        let (mut inventory, before) =
            (self.survey.inventory(&self.api.config.region), journal.host.inventories.get(&self.socket));
        // A container that could not be inspected may be the last one of an image that cannot be read again.
        if self.failed.keys().any(|id| !self.survey.containers.contains_key(id)) {
            inventory.image_labels.extend(before.image_labels.clone());
            inventory.image_label_hashes.extend(before.image_label_hashes.clone());
        }
        if inventory == before {
            return Ok(());
        }
        let socket = self.socket.clone();
        self.api.agent.handle.change(|local| local.inventories_mut().set(socket, inventory)).await
    }

    async fn adopt(&mut self, id: &str, is_new: bool) {
        let is_new = is_new || self.failed.get(id).is_some_and(|failed| failed.is_new);
        match self.update(id, is_new).await {
            Ok(()) => {
                self.failed.remove(id);
            }
            Err(error) => self.note(id, is_new, error),
        }
        self.stopping.retain(|other, _| self.failed.contains_key(other));
    }

    /// Schedules a retry unless the error is permanent, and logs each error once.
    fn note(&mut self, id: &str, is_new: bool, error: Error) {
        let before = self.failed.remove(id);
        if error.kind == ErrorKind::NotFound {
            return;
        }
        let error = Caller::Docker.reword(error);
        let why = error.one_line();
        if before.as_ref().is_none_or(|failed| failed.error != error) {
            tracing::warn!(container = id, "cannot attach or update a container: {why}");
        }
        let pause = before.map_or(RETRY_DELAYS[0], |failed| (failed.pause * 2).min(RETRY_DELAYS[1]));
        let next = (error.kind != ErrorKind::Invalid).then(|| Instant::now() + pause);
        self.failed.insert(id.to_owned(), Failed { is_new, error, pause, next });
    }

    /// Updates the names and health of a container's members. Attaches a labelled container only if it is new, so that
    /// a container that was detached by hand stays detached.
    async fn update(&mut self, id: &str, is_new: bool) -> Result<(), Error> {
        let surveyed = self.inspect(id).await?;
        let (container, labels) = (&surveyed.container, surveyed.own_labels());
        let has_label = container.config.labels.contains_key(NETWORK);
        let joins = is_new && has_label && self.api.config.watch.contains(&self.socket);
        let attached = if joins { self.attach(container, &labels).await } else { Ok(()) };
        for entry in self.members(container) {
            let mut spec = current_spec(&entry, container, &labels)?;
            let state = self.api.agent.handle.snapshot();
            let is_reported = reports_start_and_stop(&state.stable, &state.view, &entry);
            let of = &mut spec.discovery;
            of.stopping = self.stopping.get(id).copied().unwrap_or(of.stopping) && is_reported;
            of.starting &= is_reported;
            if (&spec.container, &spec.discovery) != (&entry.container, &entry.discovery) {
                self.api.agent.members.identify_member(&entry.member, spec).await?;
            }
        }
        attached
    }

    /// Reads a container into the survey, or removes it from there if it no longer exists.
    async fn inspect(&mut self, id: &str) -> Result<Surveyed, Error> {
        let container = self.runtime.engine.unlocked_container(id).await;
        if container.as_ref().is_err_and(|error| error.kind == ErrorKind::NotFound) {
            self.survey.containers.remove(id);
        }
        let container = container?;
        let known = self.api.state.borrow().journal.host.inventories.image_labels(&container.image).cloned();
        let of_image =
            self.runtime.engine.image_labels(&container.image, &container.config.labels, known).await?;
        let image_hashes = self.image_hashes(&container).await?;

        let mut surveyed = Surveyed { container, of_image, image_hashes, running: None };
        if let Some(inode) = netplumb::netns::inode_of_process(surveyed.container.state.pid) {
            let own = surveyed.own_labels();
            let sharing = LabelSharing {
                settings: &self.api.config.catalog,
                own: &own,
                of_image: surveyed.image_hashes.as_ref(),
            };
            surveyed.running = Some(Arc::new(sharing.describe(&surveyed.container, inode)));
        }
        self.survey.containers.insert(id.to_owned(), surveyed.clone());
        Ok(surveyed)
    }

    /// The labels of a container's image. None if the image is missing, or if the container has no label for the catalog.
    async fn image_hashes(&self, container: &Container) -> Result<Option<LabelHashes>, Error> {
        if !container.config.labels.keys().any(|key| self.api.config.catalog.shares(key)) {
            return Ok(None);
        }
        let known =
            self.api.state.borrow().journal.host.inventories.image_label_hashes(&container.image).cloned();
        if known.is_some() {
            return Ok(known);
        }

        let labels = self.runtime.engine.all_image_labels(&container.image).await?;
        Ok(labels.map(|labels| labels.iter().map(|(key, value)| label_hash(key, value)).collect()))
    }

    /// The members of a container. A container that shares another container's namespace has no members of its own.
    fn members(&self, container: &Container) -> Vec<Entry> {
        let inode = netplumb::netns::inode_of_process(container.state.pid);
        let inode = inode.filter(|_| !container.host_config.network_mode.starts_with("container:"));
        let is_its = |entry: &&Entry| match &entry.endpoint {
            Some(_) => entry.endpoint_id().is_some_and(|id| container.settings(id).is_some()),
            // Nomad knows more about an allocation than Docker does.
            None => entry.placement.is_none() && inode == Some(entry.inode),
        };
        self.api.state.borrow().journal.live().filter(is_its).cloned().collect()
    }

    async fn attach(&self, container: &Container, labels: &RuntimeLabels) -> Result<(), Error> {
        let Some(call) = request(container, labels)? else { return Ok(()) };
        if self.is_member(call.network.id(&self.api.config.region), container.state.pid) {
            return Ok(());
        }
        let started = Instant::now();
        let attached = self.api.agent.members.clone().attach(call).await;
        self.api.metrics.attached("label", started.elapsed(), attached.is_ok());
        attached.map(|_| ())
    }

    /// Whether the container of this process has joined the network already. Compares namespaces, because the container
    /// may have been renamed since.
    fn is_member(&self, network: NetworkId, pid: u32) -> bool {
        let Some(inode) = netplumb::netns::inode_of_process(pid) else { return false };
        let state = self.api.state.borrow();
        state.journal.durable().any(|e| (e.network, e.inode) == (network, inode))
    }
}
