//! `/v1/forwards`: what `warren forward` and `warren expose` run on this host.

use axum::Json;
use axum::extract::State;
use axum::response::NoContent;
use node_agent::caller;
use node_features::forwards::{ForwardRow, StartedForward};
use node_features::members::attach::AttachRequest;
use node_state::error::Error;
use node_state::host::EventKind;
use node_state::host::model::Forward;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::ApiState;
use crate::input::{Body, Path};
use crate::problem::Rejection;

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct ForwardPath {
    /// The forward's id.
    id: String,
}

pub(crate) async fn list(State(api): State<ApiState>) -> Json<Vec<ForwardRow>> {
    Json(api.agent.forwards.rows())
}

pub(crate) async fn add(
    State(api): State<ApiState>,
    Body(mut forward): Body<Forward>,
) -> Result<Json<StartedForward>, Rejection> {
    // A network has one id for its forwards, whether it is given by name or by id.
    if forward.network.name().is_none() {
        forward.network =
            api.agent.handle.snapshot().networks.written(forward.network.id(&api.config.region));
    }

    // The task goes on if the caller leaves.
    Ok(Json(caller::spawn(add_and_record(api, forward)).await.map_err(|_| Error::stopping())??))
}

async fn add_and_record(api: ApiState, forward: Forward) -> Result<StartedForward, Error> {
    let id = forward.id();
    let was_stored = find(&api, &id).is_some();
    let result = api.agent.forwards.clone().add(forward).await;

    // A forward that could not be saved runs too.
    if !was_stored && let Some(forward) = find(&api, &id) {
        api.agent.handle.record(EventKind::ForwardAdded, format!("{id} added: {}", describe(&forward))).await;
    }
    result
}

pub(crate) async fn remove(
    State(api): State<ApiState>,
    Path(ForwardPath { id }): Path<ForwardPath>,
) -> Result<NoContent, Rejection> {
    caller::spawn(remove_and_record(api.clone(), id.clone())).await.map_err(|_| Error::stopping())??;

    let member = api.state.borrow().journal.live().find(|entry| entry.container == id).cloned();
    if let Some(member) = member {
        api.agent.members.clone().detach(member).await?;
    }
    Ok(NoContent)
}

async fn remove_and_record(api: ApiState, id: String) -> Result<(), Error> {
    let before = find(&api, &id);
    let result = api.agent.forwards.clone().remove(id.clone()).await;

    if let Some(forward) = before
        && find(&api, &id).is_none()
    {
        api.agent
            .handle
            .record(EventKind::ForwardRemoved, format!("{id} removed: {}", describe(&forward)))
            .await;
    }
    result
}

fn find(api: &ApiState, id: &str) -> Option<Forward> {
    api.agent.forwards.rows().into_iter().find(|row| row.id == id).map(|row| row.forward)
}

/// Leaves out the labels, which may hold passwords.
fn describe(forward: &Forward) -> String {
    let ports = forward.ports.iter().map(|port| format!("{} to {}", port.listen_text(), port.target_text()));
    format!("{} in {}", Vec::from_iter(ports).join(", "), forward.network)
}

/// The event for a forward without `-d`, of which the API sees only the attach. None for any other attach.
pub(super) fn describe_foreground(request: &AttachRequest) -> Option<String> {
    let id = &request.container;
    let is_forward = id.starts_with("forward-") || id.starts_with("expose-");
    if !is_forward || request.options.stable_name.as_deref() != Some("") {
        return None;
    }
    Some(format!(
        "{id} started in the foreground, as {} in {}",
        request.options.app.as_ref()?,
        request.network
    ))
}

pub(crate) async fn restart(
    State(api): State<ApiState>,
    Path(ForwardPath { id }): Path<ForwardPath>,
) -> Result<Json<StartedForward>, Rejection> {
    Ok(Json(
        tokio::spawn(api.agent.forwards.clone().replace_process(id))
            .await
            .map_err(|_| Error::stopping())??,
    ))
}
