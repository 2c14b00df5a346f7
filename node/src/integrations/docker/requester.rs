//! Finds the container that Docker requests an address for. Before version 29, Docker does not say.
//!
//! Docker holds that container's lock during the request, and inspecting a container needs its lock. So every container
//! that can be inspected meanwhile is not the one, and if a single one remains, it is. Time only limits the wait: a slow
//! response can leave the container unknown, but cannot lead to a wrong one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::engine::{Engine, Listed};
use crate::error::ErrorKind;

/// How long to wait for the list of containers. Docker's API does not respond while Docker is starting.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the next response on an idle machine. Containers that start together wait for each other, so
/// each of them adds this delay.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(150);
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
        let began = Instant::now();
        let mut containers = self.list().await?;
        // The time for the list shows how busy Docker is.
        let patience = RESPONSE_TIMEOUT + 4 * began.elapsed();
        containers.sort_by_cached_key(|container| !matters(container.name()));
        let ids: Vec<String> = containers.iter().map(|container| container.id.clone()).collect();
        let mut left: BTreeMap<&str, &str> = containers.iter().map(|c| (c.id.as_str(), c.name())).collect();
        let mut important = left.values().filter(|name| matters(name)).count();
        let inspect = |id: String| async move { (self.engine.container(&id).await, id) };
        let mut inspected = stream::iter(ids).map(inspect).buffer_unordered(INSPECTIONS_MAX);
        while important > 0 && left.len() > 1 {
            let (response, id) = timeout(patience, inspected.next()).await.ok()??;
            if response.is_err_and(|error| error.kind != ErrorKind::NotFound) {
                return None;
            }
            important -= usize::from(matters(left.remove(id.as_str())?));
        }
        left.into_values().next().filter(|_| important > 0).map(str::to_owned)
    }

    /// Docker's containers. Does not ask while an earlier request is unanswered, or each container that Docker starts
    /// with itself would wait for the timeout.
    async fn list(&self) -> Option<Vec<Listed>> {
        let (listing, engine) = (self.listing.clone().try_lock_owned().ok()?, self.engine.clone());
        let list = tokio::spawn(async move {
            let _listing = listing;
            engine.containers().await
        });
        timeout(LIST_TIMEOUT, list).await.ok()?.ok()?.ok()
    }
}
