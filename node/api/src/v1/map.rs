//! `/v1/map` and `/v1/requests`: collect traffic data from a network's hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use gossip::View;
use gossip::id::{AppId, HostId, IdOrName, NetworkId};
use gossip::liveness::Liveness;
use gossip::record::{MemberState, NetworkRecord};
use node_agent::{HostRequest, ask_hosts, hosts_of};
use node_features::rules::{ReportDenied, observed};
use node_features::traffic::ReportTraffic;
use node_features::traffic::{
    Directory, Gap, LogPage, LogPosition, LogQuery, LoggedRequest, TrafficMap, merge,
};
use node_state::error::Error;
use node_state::host::allocation::networks::Networks;
use node_state::host::policy::{AllowRule, DenialCount, RuleMode};
use node_state::text::schema;
use schemars::JsonSchema;

use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::problem::Rejection;

use crate::input::Query;

/// Time limit for a host to read its traffic counters twice, a second apart. A reading covers every peer of every
/// member, so it can take seconds when the host is overloaded, which is when the map is needed most.
const REPORT_TIMEOUT: Duration = Duration::from_secs(12);
/// How many networks are mapped at a time.
const NETWORKS_AT_ONCE: usize = 16;

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct MapQuery {
    /// The network. Default: all networks with members.
    #[serde(default)]
    #[schemars(with = "Option<schema::Network>")]
    network: Option<IdOrName<NetworkId>>,
}

pub(crate) async fn map(
    State(api): State<ApiState>,
    Query(query): Query<MapQuery>,
) -> Result<Json<Vec<TrafficMap>>, Rejection> {
    let view = api.state.borrow().view.clone();
    let networks = match &query.network {
        Some(written) => BTreeSet::from([find_network(&api, written)?.0]),
        None => networks_of(&view, None).into_iter().filter(|of| api.identity.limit.allows(*of)).collect(),
    };
    let maps = stream::iter(networks).map(|network| network_map(&api, network));
    let mut maps: Vec<TrafficMap> = maps.buffered(NETWORKS_AT_ONCE).collect().await;
    maps.sort_by(|a, b| a.network_name.cmp(&b.network_name));
    Ok(Json(maps))
}

/// Builds a network's map, with the traffic that its rules deny.
pub(crate) async fn network_map(api: &ApiState, network: NetworkId) -> TrafficMap {
    let state = api.state.borrow().clone();
    let Some(policy) = state.journal.region.rules.in_effect(network) else {
        return traffic_map(api, network).await;
    };
    let (mut map, (denied, _)) = tokio::join!(traffic_map(api, network), denied(api, network, false));
    observed::mark(&mut map, policy, denied, gossip::unix_ns() / 1_000_000);
    let directory = Directory::new(&state.view, network);
    for edge in map.edges.iter_mut().filter(|edge| edge.from_member.is_none()) {
        (edge.from_member, edge.to_member) = (directory.member_of(&edge.from), directory.member_of(&edge.to));
    }
    map
}

/// The traffic that the hosts of a network have counted as denied. `is_complete` adds the hosts whose members have left.
pub(super) async fn denied(
    api: &ApiState,
    network: NetworkId,
    is_complete: bool,
) -> (BTreeMap<AllowRule, DenialCount>, Vec<Gap>) {
    let (mut all, mut gaps) = (BTreeMap::<AllowRule, DenialCount>::new(), Vec::new());
    let view = api.state.borrow().view.clone();
    // A limited host announces no rules.
    let has_rules = |of: &gossip::view::HostRecords| {
        of.host.rules.is_some() || of.limit.networks().any(|own| own == network)
    };
    let former = view.hosts_up().filter(|(_, host)| is_complete && has_rules(&host.records));
    let former = former.filter(|(_, host)| host.liveness != Liveness::Restarting);
    let hosts = hosts_of(&view, network).chain(former).collect();
    for (host, response) in ask_hosts(&api.agent.handle, hosts, &ReportDenied(network)).await {
        let (counts, has_more) =
            response.inspect_err(|why| gaps.push(Gap::new(&host, why))).unwrap_or_default();
        gaps.extend(has_more.then(|| Gap::new(&host, "too many ports were denied to count them all")));
        // A host can speak only of single apps.
        let counts = counts
            .into_iter()
            .filter(|(traffic, _)| traffic.from.process.is_some() && traffic.to.process.is_some());
        counts.for_each(|(traffic, count)| all.entry(traffic).or_default().add(count));
    }
    (all, gaps)
}

/// Builds a network's map from the traffic reports of all its hosts.
pub(super) async fn traffic_map(api: &ApiState, network: NetworkId) -> TrafficMap {
    let view = api.state.borrow().view.clone();
    let directory = Directory::new(&view, network);
    let reports = directory.hosts(None).into_iter().map(|host| ask_host(api, host, ReportTraffic(network)));
    let (edges, gaps) = merge(&directory, join_all(reports).await);
    let record = Networks::settings(&view, network);
    let requests = record.as_ref().is_some_and(NetworkRecord::observes_requests);
    TrafficMap {
        network,
        network_name: record.and_then(|record| record.name),
        requests,
        rules: RuleMode::Off,
        edges,
        gaps,
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RequestsQuery {
    /// The app that serves the requests.
    #[schemars(with = "schema::App")]
    app: IdOrName<AppId>,
    /// The app's network. Default: the only one that it is in.
    #[serde(default)]
    #[schemars(with = "Option<schema::Network>")]
    network: Option<IdOrName<NetworkId>>,
    /// The `cursor` of an earlier response, to get only newer requests.
    after: Option<String>,
}

/// The latest HTTP requests to an app.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RequestLog {
    /// The app's network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// At most 1,000 requests from each host, the oldest first.
    pub requests: Vec<LoggedRequest>,
    /// Requests since `after` that the hosts no longer have.
    pub skipped: u64,
    /// Hosts whose requests are missing or incomplete.
    pub gaps: Vec<Gap>,
    /// The value of `after` for the next call.
    pub cursor: String,
}

pub(crate) async fn requests(
    State(api): State<ApiState>,
    Query(query): Query<RequestsQuery>,
) -> Result<Json<RequestLog>, Rejection> {
    let view = api.state.borrow().view.clone();
    let network = observed_network(&api, &view, &query)?;
    let app = query.app.id(network);
    let mut positions = parse_cursor(query.after.as_deref().unwrap_or_default())
        .ok_or_else(|| Error::invalid("`after` is not the cursor of an earlier response"))?;
    let directory = Directory::new(&view, network);
    let pages = directory.hosts(Some(app)).into_iter().map(|host| {
        let query = LogQuery { network, app, after: positions.get(host).copied() };
        ask_host(&api, host, query)
    });
    let (mut requests, mut gaps, mut skipped) = (Vec::new(), Vec::new(), 0_u64);
    for (host, page) in join_all(pages).await {
        match page.map(LogPage::checked) {
            Ok(page) => {
                requests.extend(page.requests);
                skipped = skipped.saturating_add(page.skipped);
                gaps.extend(page.problem.map(|why| Gap::new(&host, &why)));
                positions.insert(host, page.end);
            }
            Err(why) => gaps.push(Gap::new(&host, &why)),
        }
    }
    requests.sort_by_key(|request| request.at_ms);
    let cursor = positions.iter().map(|(host, at)| format!("{host}:{}:{},", at.log, at.requests)).collect();
    Ok(Json(RequestLog { network, requests, skipped, gaps, cursor }))
}

fn parse_cursor(cursor: &str) -> Option<BTreeMap<HostId, LogPosition>> {
    let parse = |part: &str| {
        let (host, position) = part.split_once(':')?;
        let (log, requests) = position.split_once(':')?;
        Some((host.parse().ok()?, LogPosition { log: log.parse().ok()?, requests: requests.parse().ok()? }))
    };
    cursor.split_terminator(',').map(parse).collect()
}

/// The app's network. Fails if request observation is disabled for that network.
fn observed_network(api: &ApiState, view: &View, query: &RequestsQuery) -> Result<NetworkId, Error> {
    let (app, networks) = (&query.app, networks_of(view, Some(&query.app)));
    let not_found = || {
        Error::not_found(format!("app {app} not found"))
            .hint("`warren ps --all` lists the apps of each network")
    };
    let (network, record) = match &query.network {
        Some(written) => find_network(api, written)?,
        None if networks.len() > 1 => {
            return Err(Error::invalid(format!("app {app} is in {} networks", networks.len()))
                .hint(format!("name one of them: `warren requests NETWORK/{app}`")));
        }
        None => find_network(api, &IdOrName::Id(*networks.first().ok_or_else(not_found)?))?,
    };
    // While a client is following the log, the app may temporarily have no members.
    if query.after.is_none() && !networks.contains(&network) {
        return Err(not_found());
    }
    if !record.observes_requests() {
        let written = IdOrName::new(network, record.name);
        return Err(Error::conflict(format!(
            "requests in {written} are not observed, because paths can be sensitive"
        ))
        .hint(format!("enable observation with `warren network update {written} --requests on`")));
    }
    Ok(network)
}

/// The networks with live members. If `app` is given, only members of that app count.
fn networks_of(view: &View, app: Option<&IdOrName<AppId>>) -> BTreeSet<NetworkId> {
    let live = view.members().filter(|(.., record)| record.state != MemberState::Released);
    live.filter(|(_, _, network, _, record)| app.is_none_or(|app| app.id(**network) == record.app))
        .map(|(_, _, network, ..)| *network)
        .collect()
}

fn find_network(api: &ApiState, written: &IdOrName<NetworkId>) -> Result<(NetworkId, NetworkRecord), Error> {
    let network = written.id(&api.config.region);
    let state = api.agent.handle.snapshot();
    node_state::host::limit::check(&state.here, &state.view, network)?;
    let not_found = || {
        Error::not_found(format!("network {written} not found")).hint("`warren networks` lists all networks")
    };
    Ok((network, Networks::settings(&state.view, network).ok_or_else(not_found)?))
}

/// Sends a request to a host. Fails immediately if the host is known to be down.
async fn ask_host<R: HostRequest + Sync>(
    api: &ApiState,
    host: &HostId,
    request: R,
) -> (HostId, Result<R::Response, String>) {
    let known = api.state.borrow().view.hosts.get(host).cloned();
    let response =
        match known {
            Some(known) if known.liveness == Liveness::Dead || known.is_stopped() => {
                Err(format!("its agent is {}", known.liveness.as_str()))
            }
            _ => api.agent.handle.ask(host, &request, REPORT_TIMEOUT).await.map_err(|why| {
                format!("{why}; check that its agent is running, up to date and not overloaded")
            }),
        };
    (host.clone(), response)
}
