//! Reconnects the containers that `warren down` has disconnected from this region.

use std::time::Duration;

use node_api::client::{Client, block_on};
use node_api::{NetworkDetail, Status};
use node_features::certificates;
use node_runtimes::disconnections::{Disconnection, region_cas};
use node_runtimes::docker::engine::Engine;
use node_state::config::Config;
use node_state::error::{Error, ErrorKind};
use tokio::time::{Instant, sleep};

use crate::cli::output;
use crate::setup::pause;

/// How long a runtime may take for a request, and the agent to create its networks there.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long the agent may take to learn of a reconnection from the runtime.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether a container was reconnected. The others are left to `warren status`, and to the next `warren up`.
pub(super) fn reconnect_all(client: &Client, config: &Config) -> bool {
    let cas = region_cas(config);
    let deadline = Instant::now() + TIMEOUT;
    let mut has_changed = false;
    for stored in Disconnection::load(config) {
        if !stored.cas.iter().any(|ca| cas.contains(ca)) {
            continue;
        }

        let Disconnection { container, network, .. } = &stored;
        let result =
            check_network(client, config, &stored).and_then(|()| block_on(reconnect(&stored, deadline))?);
        match result {
            Ok(true) => {
                output::note(&format!("reconnected {container} to {network}"));
                has_changed = true;
            }
            Ok(false) => {}
            Err(error) => {
                output::note(&format!(
                    "cannot reconnect {container} to {network}: {error}; `warren up` tries again"
                ));
                continue;
            }
        }
        stored.forget(config);
    }

    if has_changed {
        wait_until_noticed(client, config);
    }
    has_changed
}

/// Waits until the status names only the containers that are still disconnected. Its advice would fail for the others.
fn wait_until_noticed(client: &Client, config: &Config) {
    let remaining = Vec::from_iter(Disconnection::load(config).into_iter().map(|stored| stored.container));
    let deadline = Instant::now() + NOTICE_TIMEOUT;
    while Instant::now() < deadline {
        let Ok(status) = client.get::<Status>("/v1/status") else { return };
        let mut disconnected =
            status.findings.iter().filter(|finding| finding.code == "container-disconnected");
        if disconnected.all(|finding| remaining.contains(&finding.subject)) {
            return;
        }
        pause(Duration::from_millis(50));
    }
}

/// Fails unless this host may use the network, and will have it.
fn check_network(client: &Client, config: &Config, stored: &Disconnection) -> Result<(), Error> {
    let network = &stored.private_network;
    if !certificates::load(config)?.limit.allows(network.id(&config.region)) {
        return Err(Error::permission_denied("this host is limited to other networks"));
    }
    // The first container in a user's own network creates the private one.
    if stored.users_network.is_none() {
        client.get::<NetworkDetail>(&format!("/v1/networks/{network}"))?;
    }
    Ok(())
}

/// Returns false if there is nothing left to do.
async fn reconnect(stored: &Disconnection, deadline: Instant) -> Result<bool, Error> {
    let runtime = Engine::passive(&stored.socket).within(TIMEOUT);
    if stored.is_over(&runtime).await? {
        return Ok(false);
    }

    let network = loop {
        match runtime.network(&stored.network).await {
            Err(error) if error.kind == ErrorKind::NotFound && Instant::now() < deadline => {}
            found => break found?,
        }
        match &stored.users_network {
            Some(request) => runtime.create_network(request).await?,
            None => sleep(Duration::from_millis(100)).await,
        }
    };
    if network.driver != stored.driver {
        return Err(Error::conflict(format!("that network now has the driver {}", network.driver)));
    }

    runtime.connect(&stored.network, &stored.container_id, &stored.settings).await?;
    Ok(true)
}
