//! Keeps the interfaces of containers that Docker is still starting. That can take minutes, but the interfaces that a
//! crashed Docker has forgotten must expire.

use std::collections::BTreeSet;
use std::time::Duration;

use node_api::ApiState;
use node_state::error::{Error, ErrorKind};

use super::engine::{Engine, NETWORK};

/// The pause between two checks, and the time limit of each. Both together are shorter than a reservation.
const INTERVAL: Duration = Duration::from_secs(10);

/// Renews the reservations of the endpoints that Docker has, or of all while it is too busy to say. Never returns.
pub async fn renew_reservations(api: ApiState) {
    let docker = Engine::passive(&api.config.docker.socket);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let journal = api.state.borrow().journal.clone();
        let mut waiting: Vec<_> = journal.live().filter(|entry| entry.is_awaiting_runtime()).collect();
        if waiting.is_empty() {
            continue;
        }

        match tokio::time::timeout(INTERVAL, endpoints(&docker)).await {
            Ok(Ok(known)) => waiting.retain(|entry| entry.endpoint_id().is_some_and(|id| known.contains(id))),
            Ok(Err(error)) if error.kind != ErrorKind::Timeout => {
                tracing::debug!("cannot ask Docker about its starting containers: {error}");
                continue;
            }
            _ => tracing::debug!("Docker is too busy to list its endpoints"),
        }

        for entry in waiting {
            tracing::debug!(container = entry.container, "Docker is still starting a container");
            api.agent.members.renew_reservation(&entry.member);
        }
    }
}

/// The ids of Docker's endpoints in private networks.
async fn endpoints(docker: &Engine) -> Result<BTreeSet<String>, Error> {
    let mut ids = BTreeSet::new();
    for network in docker.networks().await? {
        if network.options.contains_key(NETWORK) {
            let endpoints = docker.network(&network.id).await?.containers;
            ids.extend(endpoints.into_values().map(|endpoint| endpoint.endpoint));
        }
    }
    Ok(ids)
}
