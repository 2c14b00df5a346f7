//! A running agent, and the two ways to stop it: gracefully, or abruptly as in a crash.

use std::sync::Arc;

use netplumb::kernel::Kernel;
use tokio::sync::{oneshot, watch};

use super::{EventLoop, Handle};
use crate::metrics::Metrics;
use crate::state::AgentState;
use crate::store::Store;

/// A running agent. Dropping it acts like a crash: its tasks end at once, and the region is not notified.
pub struct Agent<K, S> {
    /// The handle for attaching, detaching and changing settings.
    pub handle: Handle<K, S>,
    /// The agent's latest state.
    pub state: watch::Receiver<AgentState>,
    /// The agent's metrics.
    pub metrics: Arc<Metrics>,
    pub(super) stop: Option<oneshot::Sender<()>>,
    pub(super) task: tokio::task::JoinHandle<()>,
}

impl<K, S> Agent<K, S> {
    /// Stops gracefully: the region learns that this agent is restarting, and containers keep running.
    pub async fn stop(mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        let _ = (&mut self.task).await;
    }
}

impl<K, S> Drop for Agent<K, S> {
    fn drop(&mut self) {
        // Without the abort, the event loop would see a closed channel and stop gracefully.
        self.task.abort();
    }
}

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Announces the restart, or the host's departure, to the region and ends all tasks.
    pub(super) async fn shut_down(mut self) {
        let has_joined = self.region.gossip.is_some();
        if let Some(gossip) = self.region.gossip.take() {
            let restart_window_s = self.settings.timings.restart_window_max.as_secs() as u32;
            gossip.leave((!self.is_leaving).then_some(restart_window_s)).await;
        }
        self.events.save(self.handle.store.clone()).await;
        self.tasks.shutdown().await;
        if has_joined {
            let view = self.resources.disputes.without_rivals(self.region.view.clone());
            if let Err(error) = self.handle.store.set_known_hosts(self.region.own(), view).await {
                tracing::warn!("failed to save the hosts' records: {error}");
            }
        }
    }
}
