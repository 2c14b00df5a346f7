//! Finds the container that Docker requests an address for. Before version 29, Docker does not say.
//!
//! Docker holds that container's lock during the request, and inspecting a container needs its lock. So every container
//! that can be inspected meanwhile is not the one, and if a single one remains, it is. Time only limits the wait: a slow
//! response can leave the container unknown, but cannot lead to a wrong one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use node_state::error::ErrorKind;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::engine::{Engine, Listed};

/// How long to wait for Docker's first response. Its API does not respond while it is starting.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A container counts as locked once Docker has answered this many later requests. Unlike a fixed time, that also holds
/// on a busy host.
const LATER_REQUESTS: usize = 4;
/// The pause before each of them. Containers that start together wait for each other, so each adds all these pauses.
const PAUSE: Duration = Duration::from_millis(50);
/// How many containers are inspected at a time.
const INSPECTIONS_MAX: usize = 8;

/// Identifies the containers that request addresses.
#[derive(Clone)]
pub(super) struct Requesters {
    engine: Engine,
    /// Locked while Docker has not answered a request for its list.
    listing: Arc<Mutex<()>>,
}

impl Requesters {
    pub(super) fn new(engine: Engine) -> Requesters {
        Requesters { engine, listing: Arc::default() }
    }

    /// The name of the container that is requesting an address, if it is certain. Gives up as soon as the name cannot
    /// be one that `matters`. Must be called while Docker waits for the address.
    pub(super) async fn identify(&self, matters: impl Fn(&str) -> bool) -> Option<String> {
        let mut containers = self.list().await?;
        containers.sort_by_cached_key(|container| !matters(container.name()));
        let ids: Vec<String> = containers.iter().map(|container| container.id.clone()).collect();
        let mut left: BTreeMap<&str, &str> = containers.iter().map(|c| (c.id.as_str(), c.name())).collect();
        let mut important = left.values().filter(|name| matters(name)).count();
        let inspect = |id: String| async move { (self.engine.container(&id).await, id) };
        let mut inspected = stream::iter(ids).map(inspect).buffer_unordered(INSPECTIONS_MAX);
        while important > 0 && left.len() > 1 {
            let (response, id) = tokio::select! {
                biased;
                inspected = inspected.next() => inspected?,
                () = self.overtake() => {
                    let names: Vec<&str> = left.into_values().take(INSPECTIONS_MAX).collect();
                    tracing::info!("cannot tell which of {names:?} is starting, so it gets a new address");
                    return None;
                }
            };
            if response.is_err_and(|error| error.kind != ErrorKind::NotFound) {
                return None;
            }
            important -= usize::from(matters(left.remove(id.as_str())?));
        }
        left.into_values().next().filter(|_| important > 0).map(str::to_owned)
    }

    /// Returns when Docker has answered several new requests, or has failed to.
    async fn overtake(&self) {
        for _ in 0..LATER_REQUESTS {
            sleep(PAUSE).await;
            if self.engine.containers().await.is_err() {
                return;
            }
        }
    }

    /// Docker's containers. Does not ask while an earlier request is unanswered, or each container that Docker starts
    /// with itself would wait for the timeout.
    async fn list(&self) -> Option<Vec<Listed>> {
        let (listing, engine) = (self.listing.clone().try_lock_owned().ok()?, self.engine.clone());
        let limit = if engine.is_connected() { Duration::MAX } else { FIRST_RESPONSE_TIMEOUT };
        let list = tokio::spawn(async move {
            let _listing = listing;
            engine.containers().await
        });
        timeout(limit, list).await.ok()?.ok()?.ok()
    }
}
