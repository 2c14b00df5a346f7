//! Finds Docker and Podman containers by name.

use std::path::PathBuf;

use clap::Args;
use node_api::client::block_on;
use node_features::members::attach::Netns;
use node_runtimes::docker::engine::{Container, Engine};
use node_runtimes::podman;
use node_state::config::DEFAULT_DOCKER_SOCKET;
use node_state::error::Error;

/// A container to attach.
pub struct FoundContainer {
    pub netns: Netns,
    pub name: String,
    pub resolv_conf: Option<PathBuf>,
    /// Its id in Docker or Podman.
    pub id: Option<String>,
    /// Whether warren made up the name from an inode or a process id.
    pub is_anonymous: bool,
}

impl FoundContainer {
    /// A container of which only the namespace is known.
    pub fn new(netns: Netns, name: String) -> FoundContainer {
        FoundContainer { netns, name, resolv_conf: None, id: None, is_anonymous: true }
    }
}

/// The Docker socket.
#[derive(Debug, Args)]
pub struct DockerHost {
    /// Docker socket
    #[arg(long, env = "DOCKER_HOST", value_name = "unix://PATH", default_value_t = format!("unix://{DEFAULT_DOCKER_SOCKET}"))]
    docker_host: String,
}

impl DockerHost {
    /// # Errors
    /// The address is not that of a Unix socket.
    pub fn engine(&self) -> Result<Engine, Error> {
        let path = self.docker_host.strip_prefix("unix://").unwrap_or(&self.docker_host);
        if !path.starts_with('/') {
            let message =
                format!("{} is not a Unix socket: only Docker on this host is supported", self.docker_host);
            return Err(Error::invalid(message).hint("pass --docker-host unix:///var/run/docker.sock"));
        }
        Ok(Engine::new(PathBuf::from(path)))
    }

    /// Finds a running Docker container.
    pub fn netns(&self, name: &str) -> Result<FoundContainer, Error> {
        let engine = self.engine()?;
        running(block_on(async { engine.container(name).await })??, name, "docker")
    }
}

/// Finds a running Podman container.
pub fn podman_netns(name: &str) -> Result<FoundContainer, Error> {
    running(podman::container(name)?, name, "podman")
}

fn running(container: Container, asked: &str, tool: &str) -> Result<FoundContainer, Error> {
    if container.host_config.network_mode == "host" {
        let message =
            format!("container {asked} uses the host's network, so it cannot join a private network");
        return Err(Error::conflict(message).hint("start it without --network host"));
    }
    if container.state.pid == 0 {
        let message = format!("container {asked} is not running");
        return Err(Error::conflict(message).hint(format!("start it with `{tool} start {asked}`")));
    }
    let netns = Netns::Pid { id: container.state.pid, inode: None };
    let name = container.name.trim_start_matches('/').to_owned();
    Ok(FoundContainer {
        netns,
        name,
        resolv_conf: container.resolv_conf_path,
        id: Some(container.id),
        is_anonymous: false,
    })
}
