//! Detaches that the plugins for CNI and Podman leave for an agent that is stopped or slow. The agent finds ended containers
//! by itself, but a namespace can outlive its DEL.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use blake2::{Blake2s256, Digest as _};
use gossip::id::{IdOrName, NetworkId};
use node_api::ApiState;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The directory of the notes for the agent at `socket`.
pub fn directory(socket: &Path) -> PathBuf {
    socket.with_file_name("detach")
}

/// The file that says that a container, by name or id, has left a network.
pub(crate) struct DetachNote {
    path: PathBuf,
    text: String,
}

impl DetachNote {
    pub(crate) fn new(socket: &Path, network: &IdOrName<NetworkId>, container: &str) -> DetachNote {
        let text = format!("{network} {container}");
        DetachNote { path: directory(socket).join(hex::encode(Blake2s256::digest(&text))), text }
    }

    /// Fails if no agent has run since the host started.
    pub(crate) fn write(&self) -> io::Result<()> {
        _ = self.path.parent().map(fs::create_dir);
        fs::write(&self.path, &self.text)
    }

    pub(crate) fn withdraw(&self) {
        _ = fs::remove_file(&self.path);
    }
}

/// Detaches the members that have a note. Never returns.
pub async fn follow(api: ApiState) {
    loop {
        catch_up(&api).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn catch_up(api: &ApiState) {
    for file in Vec::from_iter(fs::read_dir(directory(&api.config.socket())).into_iter().flatten().flatten())
    {
        let text = fs::read_to_string(file.path()).unwrap_or_default();
        // The plugin may still be writing it.
        if text.is_empty() {
            continue;
        }

        let entry = text.split_once(' ').and_then(|(network, container)| {
            let network = network.parse::<IdOrName<NetworkId>>().ok()?.id(&api.config.region);
            api.state.borrow().journal.find(network, container).cloned()
        });
        if let Some(entry) = entry
            && let Err(error) = api.agent.members.clone().detach(entry).await
        {
            tracing::warn!("cannot detach a container that left while the agent did not answer: {error}");
        } else {
            _ = fs::remove_file(file.path());
        }
    }
}
