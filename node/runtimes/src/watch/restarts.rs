//! Starts the containers with a restart policy whose last start has failed because warren was unavailable. Docker and
//! Podman do not repeat a failed start.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use node_api::ApiState;
use node_state::error::Error;
use node_state::host::EventKind;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::backlog::Backlog;
use super::failed_start::{DownContainer, was_stopped};
use crate::docker::engine::{Container, RuntimeEvent};
use crate::missed_attaches::MissedAttach;
use crate::networks::ContainerRuntime;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For how long containers start one by one. Before version 29, Docker's containers get their former addresses only then.
const IN_TURN: Duration = Duration::from_secs(3);
/// How long one start may take. Starts at the same time share the host's processors, so their timeouts add up. Docker cancels
/// a start whose client has left (moby#46688).
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The first and the longest pause after a failed start.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
/// How often a start is tried whatever its error. The member of the container's last run may still hold its ordinal.
const ATTEMPTS_MIN: u32 = 3;

/// What has become of the agent's starts of one container.
struct Attempts {
    /// The container's last successful start. The next one makes these attempts history.
    started_at: String,
    failures: u32,
    /// None if there is nothing more to do.
    next: Option<Instant>,
}

struct Restarts<'r> {
    api: &'r ApiState,
    runtime: &'r ContainerRuntime,
    backlog: &'r watch::Sender<Backlog>,
    /// By id.
    attempts: BTreeMap<String, Attempts>,
}

/// Follows the watcher's list of the containers that are `down`. Never returns.
pub(super) async fn follow(
    api: &ApiState,
    runtime: &ContainerRuntime,
    backlog: &watch::Sender<Backlog>,
    mut down: watch::Receiver<Vec<DownContainer>>,
) -> Infallible {
    let mut restarts = Restarts { api, runtime, backlog, attempts: BTreeMap::new() };
    loop {
        _ = down.wait_for(|down| !down.is_empty()).await;
        let listed = down.borrow().clone();
        restarts.check(&listed).await;
        sleep(CHECK_INTERVAL).await;
    }
}

impl Restarts<'_> {
    async fn check(&mut self, down: &[DownContainer]) {
        self.attempts.retain(|id, attempts| {
            down.iter()
                .any(|of| of.container.id == *id && of.container.state.started_at == attempts.started_at)
        });
        for of in down.iter().filter(|of| self.may_change_silently(of)) {
            self.inspect_again(&of.container);
        }
        if !self.accepts_members() {
            return;
        }

        let began = Instant::now();
        let mut due: Vec<&DownContainer> = down.iter().filter(|of| self.is_due(of)).collect();
        while !due.is_empty() {
            let count = if began.elapsed() < IN_TURN { 1 } else { due.len() };
            let batch: Vec<&DownContainer> = due.drain(..count).collect();
            let timeout = START_TIMEOUT.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
            let results = join_all(batch.iter().map(|of| self.start(&of.container, timeout))).await;

            for (DownContainer { container, .. }, result) in batch.into_iter().zip(results) {
                if result == Ok(true) {
                    due.extend(down.iter().filter(|of| of.container.has_run() && of.has_missed(container)));
                }
                self.note(container, result.err());
            }
        }
    }

    /// A failed restart causes no event. Nor does `warren up`, when it reconnects a container that is down.
    fn may_change_silently(&self, down: &DownContainer) -> bool {
        if down.is_connected {
            down.container.state.restarting
        } else {
            down.has_met_outage(&self.runtime.driver)
        }
    }

    fn inspect_again(&self, container: &Container) {
        self.backlog.send_modify(|backlog| backlog.push(RuntimeEvent::Changed(container.id.clone())));
    }

    fn accepts_members(&self) -> bool {
        let state = self.api.state.borrow();
        state.not_joined.is_none() && !state.journal.host.draining && !state.is_leaving()
    }

    /// A container that has never run is left to whoever has seen its `docker run` fail.
    fn is_due(&self, down: &DownContainer) -> bool {
        let container = &down.container;
        if container.state.restarting || !container.has_run() {
            return false;
        }

        if let Some(attempts) = self.attempts.get(&container.id) {
            if attempts.next.is_none_or(|next| next > Instant::now()) {
                return false;
            }
            if attempts.failures < ATTEMPTS_MIN {
                return true;
            }
        }
        (down.is_connected && down.has_met_outage(&self.runtime.driver))
            || MissedAttach::new(&self.api.config.socket(), &container.id).exists()
    }

    /// Starts a container, unless a user has dealt with it meanwhile. Returns whether it did.
    async fn start(&self, listed: &Container, timeout: Duration) -> Result<bool, Error> {
        let engine = &self.runtime.engine;
        let container = engine.container(&listed.id).await?;
        let name = container.name();
        if container.state.started_at != listed.state.started_at || !container.has_restart_policy() {
            tracing::debug!(
                container = name,
                "not starting a container that was started or changed meanwhile"
            );
            return Ok(false);
        }

        let events = engine.past_events(&container.id, self.runtime.is_docker).await?;
        if was_stopped(&container, &events, self.runtime.is_docker) {
            tracing::debug!(container = name, "not starting a container that a user has stopped");
            return Ok(false);
        }

        tracing::debug!(container = name, error = container.state.error, "repeating a failed start");
        engine.clone().within(timeout).start(&container.id).await?;

        let tool = self.runtime.tool();
        let what =
            format!("started container {name}, which {tool} could not restart while warren was unavailable");
        tracing::info!("{what}");
        self.api.agent.handle.record(EventKind::ContainerStarted, what).await;
        Ok(true)
    }

    fn note(&mut self, container: &Container, failure: Option<Error>) {
        let started_at = container.state.started_at.clone();
        let none = Attempts { started_at, failures: 0, next: None };
        let attempts = self.attempts.entry(container.id.clone()).or_insert(none);
        attempts.next = None;

        if let Some(error) = failure {
            tracing::warn!(container = container.name(), "cannot start a container again: {error}");
            let pause = RETRY_DELAYS[0].saturating_mul(2_u32.saturating_pow(attempts.failures));
            attempts.next = Some(Instant::now() + pause.min(RETRY_DELAYS[1]));
            attempts.failures += 1;
        }
        self.inspect_again(container);
    }
}
