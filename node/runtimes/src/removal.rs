//! Takes warren's networks out of Docker and Podman. A network that outlives its driver harms all of Docker: each call to
//! the driver takes 15 s, also at boot, and the network cannot be removed.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use node_agent::store::has_docker_networks;
use node_state::config::Config;
use node_state::error::{Error, ErrorKind};
use serde::Serialize;
use serde_json::Value;

use super::disconnections::{Disconnection, region_cas};
use super::docker::engine::{Engine, Network};
use super::docker::with_removals_allowed;
use super::networks::{ContainerRuntime, own_id};

/// How long a request may take. The first one may have to wait for Docker to start.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The network that Docker creates to give a driver's containers their way to the Internet.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The drivers that never use it.
const LOCAL_DRIVERS: [&str; 5] = ["bridge", "host", "null", "macvlan", "ipvlan"];
const PODMAN_NETWORKS: &str = "/etc/containers/networks";
/// The command that finishes the removal.
const RETRY: &str = "warren down --only-networks";

/// A removal, and what it has done so far.
#[derive(Default)]
pub struct NetworkRemoval {
    pub disconnected: BTreeSet<Disconnected>,
    /// What could not be removed, each with its repair.
    pub leftovers: Vec<String>,
    /// Whether Docker is known to have, or to have had, networks of warren.
    is_docker_used: bool,
}

/// A container that was taken out of a network.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Disconnected {
    /// `docker` or `podman`.
    pub runtime: &'static str,
    pub network: String,
    pub container: String,
}

impl NetworkRemoval {
    /// Without its state directory, a host cannot rule out that Docker has such networks.
    pub fn new(config: &Config) -> NetworkRemoval {
        let has_docker = config.docker.socket.exists() || Path::new("/usr/bin/dockerd").exists();
        let is_forgotten = has_docker && !config.state_dir.exists();
        let is_docker_used = is_forgotten || has_docker_networks(&config.state_dir);
        NetworkRemoval { is_docker_used, ..NetworkRemoval::default() }
    }

    /// Disconnects all containers while the agent still runs, as Podman's driver needs. [`finish`](Self::finish) repeats
    /// and reports what fails.
    pub async fn disconnect(&mut self, config: &Config) {
        for runtime in self.runtimes(config) {
            for network in own_networks(&runtime).await.unwrap_or_default() {
                if let Err(error) = self.empty(config, &runtime, &network).await {
                    tracing::debug!(network, "cannot disconnect all containers yet: {error}");
                }
            }
        }
    }

    /// Disconnects all containers and removes the networks, after the agent has stopped.
    pub async fn finish(&mut self, config: &Config) {
        for runtime in self.runtimes(config) {
            let Some(socket) = config.docker.plugin.as_ref().filter(|_| runtime.is_docker) else {
                self.remove_networks(config, &runtime).await;
                continue;
            };
            if let Err(error) = with_removals_allowed(socket, self.remove_networks(config, &runtime)).await {
                self.leftovers
                    .push(format!("cannot remove warren's networks from Docker ({error:#}): run `{RETRY}`"));
            }
        }

        for network in stored_podman_networks() {
            self.leftovers.push(format!(
                "Podman still has the network {network}: run `podman network disconnect {network} CONTAINER` for each of \
                 its containers, and `podman network rm {network}`"
            ));
        }
    }

    /// A socket-activated Docker is started only if it has something to remove.
    fn runtimes(&self, config: &Config) -> Vec<ContainerRuntime> {
        let mut runtimes = ContainerRuntime::all(config);
        for runtime in &mut runtimes {
            if runtime.is_docker && self.is_docker_used {
                runtime.engine = Engine::new(&config.docker.socket).within(TIMEOUT);
            } else if runtime.is_docker {
                // A Docker that hangs is not worth a long wait then.
                runtime.engine = Engine::passive(&config.docker.socket);
            }
        }
        runtimes
    }

    async fn remove_networks(&mut self, config: &Config, runtime: &ContainerRuntime) {
        let is_used_docker = runtime.is_docker && self.is_docker_used;
        let networks = match own_networks(runtime).await {
            Ok(networks) => networks,
            Err(error) if is_used_docker => {
                self.leftovers.push(format!(
                    "Docker may still have warren's networks, which slow its start down ({error}): run \
                     `systemctl start docker.socket && {RETRY}`"
                ));
                return;
            }
            Err(_) => return,
        };

        for network in networks {
            let emptied = self.empty(config, runtime, &network).await;
            let removed = runtime.engine.remove_network(&network).await;
            if let Err(error) = emptied.and(removed) {
                let tool = runtime.tool();
                self.leftovers.push(format!(
                    "cannot remove the {tool} network {network} completely ({error}): run `{RETRY}`"
                ));
            }
        }

        if is_used_docker && let Err(error) = remove_gateway_bridge(&runtime.engine).await {
            tracing::debug!("keeping {GATEWAY_BRIDGE}: {error}");
        }
    }

    /// Disconnects all of a network's containers that it can. Returns the last error.
    async fn empty(
        &mut self,
        config: &Config,
        runtime: &ContainerRuntime,
        network: &str,
    ) -> Result<(), Error> {
        let listed = runtime.engine.containers_in(network).await?;
        let mut containers = BTreeSet::from_iter(listed.iter().map(|container| container.name().to_owned()));
        // After a crash, Docker can have an endpoint without a container.
        let details = runtime.engine.network(network).await?;
        containers.extend(details.containers.values().map(|endpoint| endpoint.name.clone()));

        let mut result = Ok(());
        for container in containers {
            // The record is written first, in case this command is interrupted.
            let record = describe(config, runtime, &details, &container).await;
            _ = record.as_ref().map(|record| record.save(config));

            match runtime.engine.disconnect(network, &container).await {
                Ok(()) => {
                    // During a slow disconnect, the agent may have found the container connected, and removed the record.
                    if let Some(Err(error)) = record.map(|record| record.save(config)) {
                        tracing::warn!(
                            "cannot remember {container}, so `warren up` will not reconnect it: {error}"
                        );
                    }
                    self.disconnected.insert(Disconnected {
                        runtime: runtime.tool(),
                        network: network.to_owned(),
                        container,
                    });
                }
                Err(error) if error.kind == ErrorKind::NotFound => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }
}

/// What it takes to connect a container again. None for an endpoint without a container.
async fn describe(
    config: &Config,
    runtime: &ContainerRuntime,
    network: &Network,
    name: &str,
) -> Option<Disconnection> {
    let container = runtime.engine.container(name).await.ok()?;
    let mode = &container.host_config.network_mode;
    Some(Disconnection {
        cas: region_cas(config),
        tool: runtime.tool().to_owned(),
        socket: runtime.engine.socket().to_owned(),
        container_id: container.id.clone(),
        container: name.to_owned(),
        network: network.name.clone(),
        driver: network.driver.clone(),
        private_network: runtime.private_network(network)?,
        users_network: own_id(network).is_none().then(|| network.creation_request()),
        needs_network_id: !mode.is_empty() && *mode != network.name && network.id.starts_with(mode),
        settings: container.settings(&network.name)?.clone(),
    })
}

/// The names of the networks that warren drives, including those that a user has created.
async fn own_networks(runtime: &ContainerRuntime) -> Result<Vec<String>, Error> {
    let networks = runtime.engine.networks().await?.into_iter();
    Ok(networks.filter(|network| network.driver == runtime.driver).map(|network| network.name).collect())
}

/// Keeps a bridge that an operator has made, or that another driver may need. Docker keeps one that is in use.
async fn remove_gateway_bridge(docker: &Engine) -> Result<(), Error> {
    let is_unneeded =
        docker.networks().await?.iter().all(|network| LOCAL_DRIVERS.contains(&network.driver.as_str()));
    if is_unneeded
        && docker.is_automatic(GATEWAY_BRIDGE).await?
        && docker.containers_in(GATEWAY_BRIDGE).await?.is_empty()
    {
        docker.remove_network(GATEWAY_BRIDGE).await?;
    }
    Ok(())
}

/// Podman's networks with warren's driver, from its files, because its API is usually off.
fn stored_podman_networks() -> Vec<String> {
    let mut names = Vec::new();
    for file in fs::read_dir(PODMAN_NETWORKS).into_iter().flatten().flatten() {
        let network: Value =
            serde_json::from_slice(&fs::read(file.path()).unwrap_or_default()).unwrap_or_default();
        if network["driver"] == "warren"
            && let Some(name) = network["name"].as_str()
        {
            names.push(name.to_owned());
        }
    }
    names
}
