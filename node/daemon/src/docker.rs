//! Docker's driver, and the tasks that only a host with a driver needs.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use node_agent::FindingSlot;
use node_api::ApiState;
use node_runtimes::docker::{Plugin, slow_starts};
use node_runtimes::internal::RouteCheck;
use node_runtimes::watch;
use node_state::finding::Finding;
use tokio::task::JoinSet;

use super::service::Inherited;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The rest of the agent works without the driver, so a failure to start it is only reported.
pub(super) struct DockerDriver {
    api: ApiState,
    route_check: RouteCheck,
    findings: FindingSlot,
    plugin: Option<Plugin>,
    /// Whether the last start has failed for a reason that may pass.
    should_retry: bool,
    tasks: JoinSet<()>,
}

impl DockerDriver {
    /// Starts the driver if it is configured, on an inherited socket if there is one.
    pub(super) fn start(api: &ApiState, route_check: RouteCheck, inherited: &mut Inherited) -> DockerDriver {
        let mut driver = DockerDriver {
            api: api.clone(),
            route_check,
            findings: api.agent.findings.slot(),
            plugin: None,
            should_retry: false,
            tasks: JoinSet::new(),
        };
        if let Some(path) = &api.config.docker.plugin {
            driver.note_start(Plugin::serve(api.clone(), inherited.listener(path), path), path);
        }
        driver
    }

    /// Repeats a failed start until it succeeds.
    pub(super) async fn retry(&mut self) -> Infallible {
        while self.should_retry
            && let Some(path) = self.api.config.docker.plugin.clone()
        {
            tokio::time::sleep(RETRY_INTERVAL).await;
            self.note_start(Plugin::serve(self.api.clone(), None, &path), &path);
        }
        std::future::pending().await
    }

    /// Lets the calls in progress finish, and ends the tasks. Returns the plugin, which still has its socket.
    pub(super) async fn stop(mut self) -> Option<Plugin> {
        let mut plugin = self.plugin.take()?;
        plugin.stop().await;
        Some(plugin)
    }

    fn note_start(&mut self, started: anyhow::Result<Plugin>, path: &Path) {
        let config = &self.api.config;
        match started {
            Ok(plugin) => {
                self.plugin = Some(plugin);
                self.should_retry = false;
                self.findings.clear();

                self.tasks.spawn(slow_starts::renew_reservations(self.api.clone()));
                if !config.watch.contains(&config.docker.socket) {
                    let socket = config.docker.socket.clone();
                    self.tasks.spawn(watch::follow(self.api.clone(), socket, self.route_check.clone()));
                }
            }
            Err(error) => {
                if !self.should_retry {
                    tracing::error!("cannot start the Docker plugin: {error:#}");
                }
                // A retry would take the socket from another agent while that one restarts.
                self.should_retry = !Plugin::is_in_use(path);

                let what =
                    format!("Docker's containers cannot join, because the driver cannot start: {error:#}");
                let fix = if self.should_retry {
                    "Remove the cause, and the agent starts the driver. On a host without Docker, set `docker.plugin = \"\"`"
                } else {
                    "Then restart the agent"
                };
                self.findings.set([Finding::warning("driver-failed", path.display(), what, fix)]);
            }
        }
    }
}
