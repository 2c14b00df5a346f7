//! Watches the Nomad client on this host. The list of allocations and the node come from the servers, but the client
//! answers for the checks itself. So each has a task of its own, and checks count while the servers are down.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use node_api::ApiState;
use node_state::config::{Config, Nomad};
use node_state::finding::Finding;
use node_state::host::model::PlacementId;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::allocation::{NomadAllocation, NomadChecks};
use super::{attached, connect, is_running, modes};
use crate::orchestrators::http::{ApiConnection, TIMEOUT, json, within};
use crate::orchestrators::placements::PlacementReport;

/// How long a query for the allocations waits for a change.
const WATCH: Duration = Duration::from_secs(20);
/// Nomad has no events for checks.
const CHECKS_INTERVAL: Duration = Duration::from_millis(250);
const NODE_INTERVAL: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(2);

/// The latest answer to the query for this client's allocations.
#[derive(Clone)]
enum AllocationList {
    Awaited,
    Listed(Vec<NomadAllocation>),
    Failed(String),
    /// The Nomad on this host is only a server.
    NoClient,
}

/// The checks of some allocations, by the allocations' ids.
#[derive(Default)]
struct CheckResults {
    read: BTreeMap<String, NomadChecks>,
    /// Why one of them is missing.
    error: Option<String>,
}

/// Keeps `report` current. Never returns.
pub(super) async fn follow(api: &ApiState, report: &watch::Sender<PlacementReport>) {
    let config = &api.config.nomad;
    let (list_tx, list_rx) = watch::channel(AllocationList::Awaited);
    let (node_tx, node_rx) = watch::channel(None);
    tokio::join!(
        follow_list(config, &list_tx),
        follow_node(config, &node_tx),
        follow_checks(api, list_rx, node_rx, report)
    );
}

/// None if Nomad is not a client here.
async fn node_id(connection: &mut ApiConnection) -> anyhow::Result<Option<String>> {
    let agent: Value = connection.get("/v1/agent/self").await?;
    Ok(agent["stats"]["client"]["node_id"].as_str().map(str::to_owned))
}

async fn follow_list(config: &Nomad, list: &watch::Sender<AllocationList>) {
    loop {
        let ending = match list_allocations(config, list).await {
            Ok(()) => AllocationList::NoClient,
            Err(error) => {
                tracing::debug!("cannot list Nomad's allocations: {error:#}");
                AllocationList::Failed(format!("{error:#}"))
            }
        };
        list.send_replace(ending);
        sleep(RETRY).await;
    }
}

/// Succeeds only if Nomad is not a client here.
async fn list_allocations(config: &Nomad, list: &watch::Sender<AllocationList>) -> anyhow::Result<()> {
    let mut connection = connect(config).await?;
    let Some(node) = node_id(&mut connection).await? else { return Ok(()) };

    let mut index = 0_u64;
    loop {
        let path = format!("/v1/node/{node}/allocations?index={index}&wait={}s", WATCH.as_secs());
        let response = within(WATCH + TIMEOUT, connection.send(&path, None)).await?;
        let header =
            response.headers().get("x-nomad-index").and_then(|value| value.to_str().ok()?.parse().ok());
        // A client that shuts down answers an open query itself: with success, no index and no allocations.
        anyhow::ensure!(header != Some(0), "the client is stopping");
        index = header.unwrap_or(1);
        list.send_replace(AllocationList::Listed(within(TIMEOUT, json(response)).await?));

        // Spares the servers in a burst of changes.
        sleep(Duration::from_millis(20)).await;
    }
}

async fn follow_node(config: &Nomad, node: &watch::Sender<Option<Value>>) {
    loop {
        let Err(error) = poll_node(config, node).await;
        tracing::trace!("cannot read Nomad's node: {error:#}");
        node.send_replace(None);
        sleep(NODE_INTERVAL).await;
    }
}

async fn poll_node(config: &Nomad, node: &watch::Sender<Option<Value>>) -> anyhow::Result<Infallible> {
    let mut connection = connect(config).await?;
    let Some(id) = node_id(&mut connection).await? else { anyhow::bail!("it is not a client") };
    loop {
        node.send_replace(Some(connection.get(&format!("/v1/node/{id}?stale")).await?));
        sleep(NODE_INTERVAL).await;
    }
}

async fn follow_checks(
    api: &ApiState,
    mut lists: watch::Receiver<AllocationList>,
    mut nodes: watch::Receiver<Option<Value>>,
    report: &watch::Sender<PlacementReport>,
) {
    let config = &api.config;
    let mut connection = None;
    let mut node_findings = Vec::new();

    loop {
        let list = lists.borrow_and_update().clone();
        let networks = modes::networks(&config.nomad);
        if nodes.has_changed().unwrap_or(false) {
            let node = nodes.borrow_and_update();
            node_findings =
                node.as_ref().map(|node| modes::findings(config, node, &networks)).unwrap_or_default();
        }

        let ids = match &list {
            AllocationList::Listed(allocations) => with_checks(allocations, &networks),
            AllocationList::Awaited | AllocationList::Failed(_) => attached(api),
            AllocationList::NoClient => Vec::new(),
        };
        let checks = read_checks(&config.nomad, &mut connection, &ids).await;

        let mut new = survey(config, &list, &checks, &networks);
        new.findings.extend(node_findings.iter().cloned());
        new.findings.extend(outage(api, &list, &checks));
        if *report.borrow() != new {
            report.send_replace(new);
        }

        let pause = if checks.read.is_empty() { RETRY } else { CHECKS_INTERVAL };
        _ = timeout(pause, lists.changed()).await;
    }
}

/// The ids of the allocations in private networks whose readiness depends on checks.
fn with_checks(allocations: &[NomadAllocation], networks: &BTreeMap<String, String>) -> Vec<String> {
    let mut ids = Vec::new();
    for allocation in allocations {
        if allocation.needs_checks() && allocation.mode().is_some_and(|mode| networks.contains_key(mode)) {
            ids.push(allocation.id.clone());
        }
    }
    ids
}

/// Reads as many of the allocations' checks as it can. Opens the `connection` if there is none.
async fn read_checks(config: &Nomad, connection: &mut Option<ApiConnection>, ids: &[String]) -> CheckResults {
    let mut results = CheckResults::default();
    for id in ids {
        let mut open = match connection.take() {
            Some(open) => open,
            None => match connect(config).await {
                Ok(open) => open,
                Err(error) => return CheckResults { error: Some(format!("{error:#}")), ..results },
            },
        };

        match open.get(&format!("/v1/client/allocation/{id}/checks")).await {
            Ok(checks) => {
                results.read.insert(id.clone(), checks);
                *connection = Some(open);
            }
            Err(error) => {
                tracing::debug!(allocation = id, "cannot read the checks: {error:#}");
                results.error = Some(format!("{error:#}"));
            }
        }
    }
    results
}

fn survey(
    config: &Config,
    list: &AllocationList,
    checks: &CheckResults,
    networks: &BTreeMap<String, String>,
) -> PlacementReport {
    let mut report = PlacementReport::default();

    if let AllocationList::Listed(allocations) = list {
        let placements = report.placements.insert(BTreeMap::new());
        for allocation in allocations {
            let Some(network) = allocation.mode().and_then(|mode| networks.get(mode)) else { continue };
            let placement = allocation.placement(network, checks.read.get(&allocation.id), config.dns.listen);
            placements.insert(PlacementId::Allocation(allocation.id.clone()), placement);
        }
        return report;
    }

    report.has_failed = !matches!(list, AllocationList::Awaited);
    for (id, checks) in &checks.read {
        if let Some(state) = checks.state() {
            report.checked.insert(PlacementId::Allocation(id.clone()), state);
        }
    }
    report
}

/// The finding for a request that has failed.
fn outage(api: &ApiState, list: &AllocationList, checks: &CheckResults) -> Option<Finding> {
    let list_error = match list {
        AllocationList::Failed(error) => Some(error),
        AllocationList::Awaited | AllocationList::Listed(_) | AllocationList::NoClient => None,
    };
    let error = list_error.or(checks.error.as_ref())?;
    if attached(api).is_empty() && !is_running() {
        return None;
    }

    let effect = if checks.error.is_none() && !checks.read.is_empty() {
        "allocations still follow their checks, but get connections while they stop"
    } else {
        "allocations keep their last readiness, and new ones get connections whatever their checks say"
    };
    let what = format!("cannot read Nomad's API, so {effect}: {error}");
    let fix = "check that Nomad runs at nomad.address and reaches its servers; with ACLs, set nomad.token_file to a \
               token that may read the agent, nodes and jobs";
    Some(Finding::warning("nomad-unreachable", &api.config.host, what, fix).with_semicolon())
}
