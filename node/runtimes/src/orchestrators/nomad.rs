//! Nomad: offers each network as a network mode, and watches the allocations of this client.

mod allocation;
mod bridges;
mod client;
mod modes;
pub mod outside;
mod reload;

use std::time::Duration;

use node_api::ApiState;
use node_state::config::Nomad;
use node_state::finding::{Finding, Impact};
use node_state::host::model::PlacementId;
use tokio::sync::watch;
use tokio::time::sleep;

pub use self::modes::remove_stamp;
use super::http::{ApiAccess, ApiConnection, read_text};
use super::placements::{self, PlacementReport};

const RULES_INTERVAL: Duration = Duration::from_secs(15);

/// Never returns.
pub async fn follow(api: ApiState) {
    let (report_tx, report_rx) = watch::channel(PlacementReport::default());
    tokio::join!(
        client::follow(&api, &report_tx),
        modes::keep(&api),
        keep_rules(&api),
        placements::follow(&api, |id| matches!(id, PlacementId::Allocation(_)), report_rx)
    );
}

/// Whether a Nomad agent runs on this host.
pub fn is_running() -> bool {
    !reload::agents().is_empty()
}

/// The ids of the allocations that have a member.
fn attached(api: &ApiState) -> Vec<String> {
    let journal = api.state.borrow().journal.clone();
    journal
        .live()
        .filter_map(|entry| {
            if let Some(PlacementId::Allocation(id)) = &entry.placement { Some(id.clone()) } else { None }
        })
        .collect()
}

async fn keep_rules(api: &ApiState) {
    let findings = api.agent.findings.slot();
    let subnet = api.config.nomad.subnet;
    let finding = |subject: &str, what: String, fix: &str| {
        Finding::problem("nomad-rules-missing", Impact::Containers, subject, what, fix)
    };
    loop {
        // An allocation gets its rules after its member, and loses them after it.
        let mut lacking = attached(api);
        sleep(RULES_INTERVAL).await;
        let is_needed = !attached(api).is_empty();
        let restore = move || if is_needed { outside::restore(subnet) } else { Ok(Vec::new()) };
        findings.set(match tokio::task::spawn_blocking(restore).await {
            Ok(Ok(intact)) => {
                lacking.retain(|id| !intact.contains(id) && attached(api).contains(id));
                let what = |id| {
                    format!(
                        "allocation {id:.8} has lost the iptables rules for its checks and published ports"
                    )
                };
                lacking.iter().map(|id| finding(id, what(id), "replace it with `nomad alloc stop`")).collect()
            }
            Ok(Err(error)) => vec![finding(
                api.config.host.as_str(),
                format!("cannot check the allocations' rules: {error:#}"),
                "Repair iptables",
            )],
            Err(_) => return,
        });
    }
}

/// Reads the files each time, so that a new token needs no restart.
async fn connect(config: &Nomad) -> anyhow::Result<ApiConnection> {
    let [ca, cert, key, token] = [&config.ca, &config.cert, &config.key, &config.token_file]
        .map(|file| file.as_deref().map(read_text).transpose());
    ApiAccess {
        url: config.address.clone(),
        server_name: None,
        ca: ca?,
        is_insecure: false,
        cert: cert?,
        key: key?,
        token: token?,
    }
    .connect()
    .await
}
