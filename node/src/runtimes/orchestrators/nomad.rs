//! Nomad: offers each network as a network mode, and watches the allocations of this client.

mod allocation;
mod modes;
pub mod outside;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::allocation::{NomadAllocation, NomadChecks};
pub use self::modes::{agent_pids, set_stamp};
use super::http::{ApiAccess, ApiConnection, TIMEOUT, json, read_text, within};
use super::placements::{self, Placement, PlacementReport};
use crate::api::ApiState;
use crate::config::{Config, Nomad};
use crate::finding::{Finding, Impact};
use crate::host::model::PlacementId;

/// How long a query for the allocations waits for a change.
const WATCH: Duration = Duration::from_secs(20);
/// Nomad has no events for checks. The client answers these queries itself.
const CHECKS_INTERVAL: Duration = Duration::from_millis(250);
const NODE_INTERVAL: Duration = Duration::from_secs(5);
const RULES_INTERVAL: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_secs(2);

/// Never returns.
pub async fn follow(api: ApiState) {
    let (report, reports) = watch::channel(PlacementReport::default());
    let watching = async {
        loop {
            let error = watch_client(&api.config, &report).await.err();
            let has_members = !attached(&api).is_empty();
            let findings =
                Vec::from_iter(error.filter(|_| has_members || !agent_pids().is_empty()).map(|error| {
                    let what = format!(
                        "cannot read Nomad's API, so allocations get connections whatever their \
                    checks say, and while they stop: {error:#}"
                    );
                    let fix = "check that Nomad runs at nomad.address; with ACLs, set nomad.token_file to a \
                    token that may read the agent, nodes and jobs";
                    Finding::warning("nomad-unreachable", &api.config.host, what, fix).with_semicolon()
                }));
            report.send_replace(PlacementReport { placements: None, has_failed: true, findings });
            sleep(RETRY).await;
        }
    };
    tokio::join!(
        watching,
        modes::keep(&api),
        keep_rules(&api),
        placements::follow(&api, |id| matches!(id, PlacementId::Allocation(_)), reports)
    );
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
        cert: cert?,
        key: key?,
        token: token?,
    }
    .connect()
    .await
}

/// Succeeds only if Nomad is not a client here.
async fn watch_client(config: &Config, report: &watch::Sender<PlacementReport>) -> anyhow::Result<()> {
    let mut client = connect(&config.nomad).await?;
    let agent: Value = client.get("/v1/agent/self").await?;
    let Some(node) = agent["stats"]["client"]["node_id"].as_str() else { return Ok(()) };
    let (listed, mut allocations) = watch::channel(Vec::new());
    let reporting = async {
        allocations.changed().await?;
        loop {
            let (until, networks) = (Instant::now() + NODE_INTERVAL, modes::networks(&config.nomad));
            let of_node =
                modes::findings(config, &client.get(&format!("/v1/node/{node}?stale")).await?, &networks);
            while Instant::now() < until {
                let current = allocations.borrow_and_update().clone();
                let placements = Some(survey(&mut client, &current, config).await?);
                let new = PlacementReport { placements, has_failed: false, findings: of_node.clone() };
                report.send_if_modified(|old| std::mem::replace(old, new) != *old);
                let has_checks = current.iter().any(NomadAllocation::needs_checks);
                _ = timeout(if has_checks { CHECKS_INTERVAL } else { NODE_INTERVAL }, allocations.changed())
                    .await;
            }
        }
    };
    tokio::select! {
        Err(error) = list_allocations(&config.nomad, node, &listed) => Err(error),
        failed = reporting => failed,
    }
}

async fn list_allocations(
    config: &Nomad,
    node: &str,
    listed: &watch::Sender<Vec<NomadAllocation>>,
) -> anyhow::Result<Infallible> {
    let (mut client, mut index) = (connect(config).await?, 0_u64);
    loop {
        let path = format!("/v1/node/{node}/allocations?index={index}&wait={}s", WATCH.as_secs());
        let query = async {
            let response = client.send(&path, None).await?;
            let header =
                response.headers().get("x-nomad-index").and_then(|value| value.to_str().ok()?.parse().ok());
            index = header.unwrap_or(1).max(1);
            json(response).await
        };
        listed.send_replace(within(WATCH + TIMEOUT, query).await?);
        // Spares the servers in a burst of changes.
        sleep(Duration::from_millis(20)).await;
    }
}

async fn survey(
    client: &mut ApiConnection,
    allocations: &[NomadAllocation],
    config: &Config,
) -> anyhow::Result<BTreeMap<PlacementId, Placement>> {
    let (mut placements, networks) = (BTreeMap::new(), modes::networks(&config.nomad));
    for allocation in allocations {
        let Some(network) = allocation.mode().and_then(|mode| networks.get(mode)) else { continue };
        let mut checks = None::<NomadChecks>;
        if allocation.needs_checks() {
            checks = client.get(&format!("/v1/client/allocation/{}/checks", allocation.id)).await?;
        }
        placements.insert(
            PlacementId::Allocation(allocation.id.clone()),
            allocation.placement(network, &checks.unwrap_or_default(), config.dns.listen),
        );
    }
    Ok(placements)
}
