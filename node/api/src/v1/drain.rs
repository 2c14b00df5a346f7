//! `POST /v1/drain`, `/v1/drain/{id}` and `/v1/drains`.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use node_features::members::{DRAIN_TIMEOUT, DrainOptions, DrainOutcome};
use node_state::error::Error;
use node_state::host::model::Entry;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::confirmed::Confirmed;
use super::find;
use crate::ApiState;
use crate::input::{Body, Path};
use crate::problem::Rejection;

/// With the time for confirmations and last answers, a drain stays within the time for which `warren drain` waits.
const TIMEOUT_MAX: Duration = Duration::from_secs(45);

/// Whether to drain. Without a body, the answer is yes.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// True to drain; false to undo that.
    pub draining: bool,
    /// How long to wait for successors and last answers before a container is drained anyway, in seconds: 0 to 45.
    /// Default: 30. The drain of a host never waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u64>,
    /// Whether to fail with status 409, and drain nothing, if a container has no ready successor at the timeout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_successor: bool,
}

/// The state of a host after a drain request.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DrainResponse {
    /// Whether the host is drained: it accepts no containers, and its members are not in DNS.
    pub draining: bool,
    /// Number of members on the host. They keep running until they are detached.
    pub members: usize,
    /// How long clients may still use cached DNS answers, in seconds.
    pub ttl_s: u32,
}

pub(crate) async fn drain(
    State(api): State<ApiState>,
    body: Option<Body<DrainRequest>>,
) -> Result<Json<DrainResponse>, Rejection> {
    if body.as_ref().is_some_and(|Body(request)| request.require_successor) {
        let message = "require_successor applies to containers, not to a whole host";
        return Err(Error::invalid(message)
            .hint("drain the host's containers first, with POST /v1/drains")
            .into());
    }

    let draining = body.is_none_or(|Body(request)| request.draining);
    api.agent.region.set_draining(draining).await?;
    let members = api.state.borrow().journal.live().count();
    Ok(Json(DrainResponse { draining, members, ttl_s: api.config.dns.ttl_s }))
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct ContainerPath {
    /// A member, or the name or id of a container on this host.
    id: String,
}

/// The state of a container after a drain request.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DrainedContainer {
    /// The container's name.
    pub container: String,
    /// Whether it is drained.
    pub draining: bool,
    /// The live hosts of its networks.
    #[serde(flatten)]
    pub confirmed: Confirmed,
    /// Why clients may still connect to it, or will have to wait.
    pub notes: Vec<String>,
}

/// Several containers to drain together. None of them counts as a successor of another.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainsRequest {
    /// Members, or names or ids of containers on this host. If one is unknown, none is drained.
    pub containers: Vec<String>,
    /// True to drain; false to undo that.
    pub draining: bool,
    /// How long to wait for successors and last answers before a container is drained anyway, in seconds: 0 to 45.
    /// Default: 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_s: Option<u64>,
    /// Whether to fail with status 409, and drain nothing, if a container has no ready successor at the timeout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_successor: bool,
}

pub(crate) async fn drain_container(
    State(api): State<ApiState>,
    Path(ContainerPath { id }): Path<ContainerPath>,
    body: Option<Body<DrainRequest>>,
) -> Result<Json<DrainedContainer>, Rejection> {
    let DrainRequest { draining, timeout_s, require_successor } = match body {
        Some(Body(request)) => request,
        None => DrainRequest { draining: true, timeout_s: None, require_successor: false },
    };
    let request = DrainsRequest { containers: vec![id], draining, timeout_s, require_successor };
    let Json(mut drained) = drain_containers(State(api), Body(request)).await?;
    Ok(drained.pop().map(Json).ok_or_else(|| Error::failed("the drain has no result"))?)
}

pub(crate) async fn drain_containers(
    State(api): State<ApiState>,
    Body(DrainsRequest { containers: ids, draining, timeout_s, require_successor }): Body<DrainsRequest>,
) -> Result<Json<Vec<DrainedContainer>>, Rejection> {
    let timeout = timeout_s.map_or(DRAIN_TIMEOUT, Duration::from_secs);
    if timeout > TIMEOUT_MAX {
        let message =
            format!("a drain cannot wait {} s: the limit is {} s", timeout.as_secs(), TIMEOUT_MAX.as_secs());
        return Err(Error::invalid(message)
            .hint("give a slow successor a health check, and drain once it is healthy")
            .into());
    }

    let mut containers: Vec<Vec<Entry>> = Vec::new();
    for id in &ids {
        let entries = members_of(&api, id)?;
        containers.extend((!containers.contains(&entries)).then_some(entries));
    }

    let options = DrainOptions {
        timeout,
        requires_successor: require_successor,
        awaits_log_streams: require_successor || timeout_s.is_some(),
        ttl_s: api.config.dns.ttl_s,
    };
    // The server drops this future if the caller leaves, but not the task.
    match tokio::spawn(set_draining(api, containers, draining, options)).await {
        Ok(drained) => Ok(Json(drained?)),
        Err(error) if error.is_cancelled() => Err(Error::stopping().into()),
        Err(error) => Err(Error::failed(format!("the drain task failed: {error}")).into()),
    }
}

async fn set_draining(
    api: ApiState,
    containers: Vec<Vec<Entry>>,
    draining: bool,
    options: DrainOptions,
) -> Result<Vec<DrainedContainer>, Error> {
    let outcomes = match draining {
        true => api.agent.members.drain(&containers, options).await?,
        false => api.agent.members.undrain(&containers).await?,
    };
    let drained = containers.iter().zip(outcomes).map(|(entries, DrainOutcome { confirmations, notes })| {
        DrainedContainer {
            container: entries[0].container.clone(),
            draining,
            confirmed: confirmations.into(),
            notes,
        }
    });
    Ok(drained.collect())
}

/// The members that `id` names: at least one.
fn members_of(api: &ApiState, id: &str) -> Result<Vec<Entry>, Error> {
    let state = api.state.borrow().clone();
    let has_id = |e: &Entry| id.len() >= 12 && e.container_id().is_some_and(|own| own.starts_with(id));
    // Of the names that `find` takes, only that in `warren ps` is sure to mean one container.
    let found = find::find(&state, &api.config.dns.zone, id);
    let is_listed = |e: &Entry| id.contains('/') && found.iter().any(|end| end.member == e.member);
    let has_id = |e: &Entry| has_id(e) || e.is_placement(id);
    let is_it = |e: &&Entry| e.member.as_str() == id || e.container == id || has_id(e) || is_listed(e);
    let entries: Vec<Entry> = state.journal.live().filter(is_it).cloned().collect();
    if let Some(entry) = entries.iter().find(|entry| entry.discovery.guest) {
        return Err(Error::conflict(format!("{id} is a guest, and gets no connections"))
            .hint(format!("to end its access, run `warren guest rm {}`", entry.process)));
    }
    if !entries.is_empty() {
        return Ok(entries);
    }
    let hint = match &found[..] {
        [end] if end.host != state.here.host => format!("run `warren drain {}` on {}", end.member, end.host),
        _ => "name a container, not an app, and run this on its host; `warren ps -a` lists them".to_owned(),
    };
    Err(Error::not_found(format!("container {id} is not attached on this host")).hint(hint))
}
