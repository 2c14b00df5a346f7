//! The status page: a live map of each network, with the region's hosts and this host's problems and events.
//!
//! Anybody who reaches the TCP listener can request it, so [`PageLimits`] bounds the work that requests cause.

mod document;
mod drawing;
mod explanation;
mod layout;
mod markup;
mod network;
mod scene;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::Html;
use gossip::id::NetworkId;
use node_features::traffic::{Edge, TrafficMap};
use node_state::error::Error;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::ApiState;
use super::input::Query;
use super::v1::map::network_map;
use super::v1::status::status_of;
use super::v1::{diagnose, find};
use crate::problem::Rejection;
use scene::Scene;

/// How long a network's map is cached for all viewers.
const MAP_LIFETIME: Duration = Duration::from_secs(2);
/// The time between the end of one path check and the start of the next.
const EXPLAIN_PAUSE: Duration = Duration::from_secs(1);
/// The header required to start a path check. Browsers do not let other sites send it, which prevents cross-site
/// requests.
const PAGE_HEADER: &str = "warren-page";

/// How many maps are collected at a time.
const COLLECTIONS_MAX: usize = 8;
/// How many requests are served at a time. The listener's other connections stay free for metrics and health checks.
const VISITORS_MAX: usize = 32;

/// Concurrency limits for the status page: at most a few map collections, one page render and one path check run at
/// once. Separate tasks hold the locks, so that a client cannot release them by closing its connection.
#[derive(Clone)]
pub(super) struct PageLimits {
    visitors: Arc<Semaphore>,
    maps: Arc<Mutex<BTreeMap<NetworkId, SharedMap>>>,
    collecting: Arc<Semaphore>,
    rendering: Arc<Mutex<()>>,
    explaining: Arc<Mutex<()>>,
}

/// A cached map and its expiry time. Locked while the map is being collected.
type SharedMap = Arc<Mutex<Option<(Instant, Arc<TrafficMap>)>>>;

impl Default for PageLimits {
    fn default() -> PageLimits {
        let [visitors, collecting] = [VISITORS_MAX, COLLECTIONS_MAX].map(|max| Arc::new(Semaphore::new(max)));
        PageLimits {
            visitors,
            collecting,
            maps: Arc::default(),
            rendering: Arc::default(),
            explaining: Arc::default(),
        }
    }
}

impl PageLimits {
    fn admit(&self) -> Result<OwnedSemaphorePermit, Error> {
        let busy =
            |_| Error::unavailable("the page has too many visitors").hint("try again in a few seconds");
        self.visitors.clone().try_acquire_owned().map_err(busy)
    }

    /// Returns the network's cached map if it is still fresh; otherwise runs `collect` and caches the result.
    async fn map(
        &self,
        network: NetworkId,
        collect: impl Future<Output = TrafficMap> + Send + 'static,
    ) -> Result<Arc<TrafficMap>, Error> {
        let asked = Instant::now();
        let shared = {
            let mut maps = self.maps.lock().await;
            maps.retain(|_, map| {
                map.try_lock().map_or(true, |map| map.as_ref().is_some_and(|(end, _)| asked < *end))
                    || Arc::strong_count(map) > 1
            });
            maps.entry(network).or_default().clone()
        };
        let mut shared = shared.lock_owned().await;
        if let Some((_, map)) = shared.as_ref().filter(|(end, _)| asked < *end) {
            return Ok(map.clone());
        }
        let turn = self.collecting.clone().acquire_owned().await.map_err(stopping)?;
        let task = tokio::spawn(async move {
            let map = Arc::new(collect.await);
            *shared = Some((Instant::now() + MAP_LIFETIME, map.clone()));
            drop(turn);
            map
        });
        task.await.map_err(stopping)
    }

    /// Runs `check` once no other check is running. Fails if that wait times out.
    async fn explain<T: Send + 'static>(
        &self,
        check: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Error> {
        let turn = timeout(2 * EXPLAIN_PAUSE, self.explaining.clone().lock_owned()).await.map_err(|_| {
            Error::unavailable("the agent is checking another path").hint("try again in a few seconds")
        })?;
        let (send, result) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let _ = send.send(check.await);
            sleep(EXPLAIN_PAUSE).await;
            drop(turn);
        });
        result.await.map_err(stopping)
    }
}

fn stopping(_: impl std::error::Error) -> Error {
    Error::unavailable("the agent is stopping").hint("try again when it has restarted")
}

async fn map_of(api: &ApiState, limits: &PageLimits, network: NetworkId) -> Result<Arc<TrafficMap>, Error> {
    let api = api.clone();
    limits.map(network, async move { network_map(&api, network).await }).await
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct PageQuery {
    /// The network to show. Default: the one with the most members.
    network: Option<String>,
    /// Show only the traffic of this app, such as `api` or `api.worker`.
    app: Option<String>,
}

pub(super) async fn page(
    State(api): State<ApiState>,
    Extension(limits): Extension<PageLimits>,
    Query(query): Query<PageQuery>,
) -> Result<(StatusCode, [(HeaderName, String); 2], Html<String>), Rejection> {
    let _visitor = limits.admit()?;
    let network = scene::find_network(&api.agent.handle.snapshot().view, query.network.as_deref());
    let status =
        if network.is_none() && query.network.is_some() { StatusCode::NOT_FOUND } else { StatusCode::OK };
    let map = match network {
        Some(network) => Some(map_of(&api, &limits, network).await?),
        None => None,
    };
    let nonce = format!("{:032x}", rand::random::<u128>());
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'unsafe-inline'; img-src data:; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let headers = [(header::CONTENT_SECURITY_POLICY, policy), (header::CACHE_CONTROL, "no-store".to_owned())];
    let turn = limits.rendering.lock_owned().await;
    let html = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let state = api.state.borrow().clone();
        let scene = map.as_deref().map(|map| Scene::new(&state.view, map, query.app.as_deref()));
        let broken = Vec::from_iter(api.agent.paths.broken_tunnels().into_keys());
        let paths = document::HostPaths {
            all: api.agent.paths.all(&state),
            lines: api.agent.paths.lines(),
            broken,
            relayed_bytes: api.agent.paths.relayed_bytes(),
        };
        document::render(&status_of(&api), &state, &paths, scene.as_ref(), &nonce)
    });
    Ok((status, headers, Html(html.await.map_err(stopping)?)))
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EdgeQuery {
    /// The edge's network.
    #[schemars(with = "node_state::text::schema::NetworkId")]
    network: NetworkId,
    /// The app that connects, as the map names it.
    from: String,
    /// The app that it connects to.
    to: String,
}

/// Checks the path of an edge. Only edges on the map are accepted, so a visitor can trigger pings only between apps
/// that already communicate.
pub(super) async fn explain(
    State(api): State<ApiState>,
    Extension(limits): Extension<PageLimits>,
    headers: HeaderMap,
    Query(query): Query<EdgeQuery>,
) -> Result<Html<String>, Rejection> {
    if !headers.contains_key(PAGE_HEADER) {
        let error = Error::invalid(format!("the header {PAGE_HEADER} is missing"));
        return Err(error.hint("select an edge on the status page, or run `warren explain`").into());
    }
    let _visitor = limits.admit()?;
    let missing = || {
        Error::not_found("the map has no such edge, or its containers have left").hint("select another edge")
    };
    let view = api.state.borrow().view.clone();
    if !view.hosts.values().any(|host| host.records.networks.contains_key(&query.network)) {
        return Err(missing().into());
    }
    let map = map_of(&api, &limits, query.network).await?;
    let is_wanted = |edge: &&Edge| edge.from.to_string() == query.from && edge.to.to_string() == query.to;
    let edge = map.edges.iter().find(is_wanted).ok_or_else(missing)?;
    let (from, to) = edge.from_member.clone().zip(edge.to_member.clone()).ok_or_else(missing)?;
    let [from, to] = [from, to].map(|member| {
        let ends = find::find(&api.agent.handle.snapshot(), &api.config.dns.zone, member.as_str());
        ends.into_iter().find(|end| end.network == query.network && end.member == member)
    });
    let (from, to) = from.zip(to).ok_or_else(missing)?;
    let ports = edge.denied_ports.first().and_then(|ports| ports.parse().ok());
    let check = async move { diagnose::explain_path(&api, from, to, None, ports).await };
    Ok(Html(explanation::render(edge, &limits.explain(check).await?)))
}
