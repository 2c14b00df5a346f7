//! Connects the API to the task that creates the region's networks in Docker and Podman.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::id::NetworkId;
use tokio::sync::{mpsc, oneshot, watch};

/// How long a caller waits for a slow runtime.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the task that creates networks in Docker and Podman.
#[derive(Clone)]
pub struct RuntimeNetworks {
    /// Requests an update. The task replies when it is done.
    pub requests: mpsc::Sender<oneshot::Sender<()>>,
    /// Whether the task is waiting for a runtime to remove a network. It cannot update the networks meanwhile.
    pub is_removing: watch::Receiver<bool>,
    /// The networks that the agent has created in this host's runtimes.
    pub mirrored: watch::Receiver<BTreeSet<NetworkId>>,
}

impl RuntimeNetworks {
    /// Requests an update without waiting for it.
    pub fn update_soon(&self) {
        let _ = self.requests.try_send(oneshot::channel().0);
    }

    /// Waits until this host's runtimes have the current networks, so that the caller's next command can use them.
    pub async fn update(&self) {
        let (reply, done) = oneshot::channel();
        // If the request fails or times out, the task still applies the change at its next check.
        if self.requests.try_send(reply).is_ok() {
            let _ = tokio::time::timeout(TIMEOUT, done).await;
        }
    }
}
