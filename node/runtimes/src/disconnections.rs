//! Remembers the containers that `warren down` has disconnected. `warren up` reconnects them if the host returns to its
//! region, and the agent names those that are left.
//!
//! Each has a file, in a directory beside the state directory, because `warren down` deletes that.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use gossip::id::{IdOrName, NetworkId};
use gossip::trust::certificate::{CertificateHash, all_from_pem_file};
use node_agent::store::{create_directory, gone, sync_name, write_whole};
use node_api::ApiState;
use node_state::config::Config;
use node_state::error::{Error, ErrorKind};
use node_state::finding::Finding;
use node_state::text::shell_word;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::docker::engine::{EndpointSettings, Engine};

/// A younger file may belong to a container that `warren down` is about to disconnect.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// A container that was taken out of a network, and what it takes to undo that.
#[derive(Serialize, Deserialize)]
pub struct Disconnection {
    /// The region's CAs. Another region may have the same name, and networks of the same names.
    pub cas: Vec<CertificateHash>,
    /// `docker` or `podman`.
    pub tool: String,
    /// The runtime's API.
    pub socket: PathBuf,
    pub container_id: String,
    pub container: String,
    /// The runtime's name for the network.
    pub network: String,
    pub driver: String,
    pub private_network: IdOrName<NetworkId>,
    /// The request that creates the runtime's network, unless the agent does that.
    pub users_network: Option<Value>,
    /// Whether the container was created with the network's id, as Compose 2.26 does. Docker 26 connects it to no network
    /// once that id is gone.
    pub needs_network_id: bool,
    pub settings: EndpointSettings,
}

/// The directory of the files, such as /var/lib/warren-disconnected.
pub fn directory(state_dir: &Path) -> PathBuf {
    let mut name = state_dir.file_name().unwrap_or_default().to_owned();
    name.push("-disconnected");
    state_dir.with_file_name(name)
}

/// The CAs of this host's region.
pub fn region_cas(config: &Config) -> Vec<CertificateHash> {
    all_from_pem_file(&config.tls.ca).unwrap_or_default().iter().map(CertificateHash::of).collect()
}

impl Disconnection {
    /// All that are stored.
    pub fn load(config: &Config) -> Vec<Disconnection> {
        let mut all = Vec::new();
        for file in fs::read_dir(directory(&config.state_dir)).into_iter().flatten().flatten() {
            match serde_json::from_slice::<Disconnection>(&fs::read(file.path()).unwrap_or_default()) {
                Ok(stored) if stored.path(config) == file.path() => all.push(stored),
                _ => tracing::debug!(path = %file.path().display(), "ignoring an unfinished or damaged file"),
            }
        }

        // Chosen addresses come first, so that no other container gets them.
        all.sort_by_key(|stored| (stored.settings.chosen_address().is_none(), stored.path(config)));
        all
    }

    fn path(&self, config: &Config) -> PathBuf {
        let network = node_api::client::http::segment(&self.network);
        directory(&config.state_dir).join(format!("{:.12}-{network}.json", self.container_id))
    }

    pub fn save(&self, config: &Config) -> io::Result<()> {
        create_directory(&directory(&config.state_dir))?;
        write_whole(&self.path(config), &serde_json::to_vec(self)?, 0o600, true)
    }

    /// Removes the file, and with the last one the directory.
    pub fn forget(&self, config: &Config) {
        let path = self.path(config);
        if let Err(error) = gone(fs::remove_file(&path)).and_then(|()| sync_name(&path)) {
            tracing::warn!("cannot remove {}: {error}", path.display());
        }
        _ = fs::remove_dir(directory(&config.state_dir));
    }

    /// Whether the container is back in its network, or has been removed.
    pub async fn is_over(&self, runtime: &Engine) -> Result<bool, Error> {
        match runtime.container(&self.container_id).await {
            // After a failed connect, Docker lists the network for a running container that has no endpoint in it.
            Ok(container) => {
                let settings = container.networks().get(&self.network);
                Ok(settings.is_some_and(|settings| container.state.pid == 0 || !settings.endpoint.is_empty()))
            }
            Err(error) if error.kind == ErrorKind::NotFound => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn finding(&self, config: &Config) -> Finding {
        let Disconnection { tool, container, network, .. } = self;
        let what = format!("`warren down` has disconnected container {container} from {network}");
        if self.needs_network_id {
            let fix = "It refers to that network by an id that is gone, so remove it and create it again. With Compose, run \
                       `docker compose up -d --force-recreate`";
            return Finding::warning("container-disconnected", container, what, fix);
        }

        let options = self.settings.connect_options(container, &self.container_id);
        let command =
            format!("{tool} network connect {options}{} {:.12}", shell_word(network), self.container_id);
        let condition = format!("{container} belongs in the network {network} that this host has now");

        let fix = format!(
            "if {condition}, run `{command}`; otherwise remove the container, or the file {}",
            self.path(config).display()
        );
        Finding::warning("container-disconnected", container, what, fix)
            .repaired_by(&config.host, command)
            .only_if(condition)
    }
}

/// Names the containers that are still disconnected, and forgets those that a user has reconnected or removed. Never returns.
pub async fn follow(api: ApiState) {
    let config = api.config.clone();
    api.agent
        .findings
        .add(move |_, _| Disconnection::load(&config).iter().map(|stored| stored.finding(&config)).collect());

    let config = &api.config;
    loop {
        for stored in Disconnection::load(config) {
            let is_over = stored.is_over(&Engine::passive(&stored.socket)).await == Ok(true);
            let written = fs::metadata(stored.path(config)).and_then(|file| file.modified());
            let is_young = written.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < SETTLED_AFTER));
            if is_over && !is_young {
                stored.forget(config);
            }
        }
        tokio::time::sleep(SETTLED_AFTER).await;
    }
}
