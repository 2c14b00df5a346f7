//! `POST /v1/drain` and `/v1/drain/{id}`.

use axum::Json;
use axum::extract::State;
use gossip::record::{MemberRecord, MemberState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::confirmed::Confirmed;
use super::find;
use crate::agent::AgentState;
use crate::api::ApiState;
use crate::api::input::{Body, Path};
use crate::error::Error;
use crate::host::model::Entry;

/// Whether to drain. Without a body, the answer is yes.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// True to drain; false to undo that.
    pub draining: bool,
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
) -> Result<Json<DrainResponse>, Error> {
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

pub(crate) async fn drain_container(
    State(api): State<ApiState>,
    Path(ContainerPath { id }): Path<ContainerPath>,
    body: Option<Body<DrainRequest>>,
) -> Result<Json<DrainedContainer>, Error> {
    let (draining, state) = (body.is_none_or(|Body(request)| request.draining), api.state.borrow().clone());
    let has_id = |e: &Entry| id.len() >= 12 && e.container_id().is_some_and(|own| own.starts_with(&id));
    // Of the names that `find` takes, only that in `warren ps` is sure to mean one container.
    let found = find::find(&state, &api.config.dns.zone, &id);
    let is_listed = |e: &Entry| id.contains('/') && found.iter().any(|end| end.member == e.member);
    let is_it = |e: &&Entry| e.member.as_str() == id || e.container == id || has_id(e) || is_listed(e);
    let entries: Vec<Entry> = state.journal.live().filter(is_it).cloned().collect();
    let missing = || {
        let hint = match &found[..] {
            [end] if end.host != state.here.host => {
                format!("run `warren drain {}` on {}", end.member, end.host)
            }
            _ => "name one container, on its host; `warren ps` lists them".to_owned(),
        };
        Error::not_found(format!("container {id} is not attached on this host")).hint(hint)
    };
    let container = entries.first().ok_or_else(missing)?.container.clone();
    let notes = entries
        .iter()
        .filter(|_| draining)
        .filter_map(|entry| note(&state, entry, api.config.dns.ttl_s))
        .collect();
    let confirmed = api.agent.members.drain(entries, draining).await?.into();
    Ok(Json(DrainedContainer { container, draining, confirmed, notes }))
}

fn note(state: &AgentState, entry: &Entry, ttl_s: u32) -> Option<String> {
    let (app, network) = (entry.app(), entry.network());
    let is_replica = |of: &MemberRecord| {
        (of.app, &of.process_type) == (entry.app, &entry.process) && of.state == MemberState::Ready
    };
    let mut others = state.view.members().filter(|(_, liveness, of, member, _)| {
        liveness.is_up() && **of == entry.network && **member != entry.member
    });
    let is_last = !others.any(|(.., of)| is_replica(of) && !of.discovery.drained && !of.discovery.stopping);
    Some(match (entry.claim.balances() && !entry.discovery.plain, is_last) {
        (true, false) => return None,
        (true, true) => format!(
            "{app} has no other container in {network}: new connections wait up to {} s for one",
            crate::host::projection::PATIENCE.as_secs()
        ),
        (false, true) => format!(
            "{app} has no other container and no stable address in {network}, so DNS still lists this one"
        ),
        (false, false) => format!(
            "{app} has no stable address in {network}: clients may use cached DNS answers for {ttl_s} s, and some for longer"
        ),
    })
}
