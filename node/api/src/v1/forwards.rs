//! `/v1/forwards`: what `warren forward` and `warren expose` run on this host.

use axum::Json;
use axum::extract::State;
use axum::response::NoContent;
use node_features::forwards::{ForwardRow, StartedForward};
use node_state::error::Error;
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
    Ok(Json(tokio::spawn(api.agent.forwards.clone().add(forward)).await.map_err(|_| Error::stopping())??))
}

pub(crate) async fn remove(
    State(api): State<ApiState>,
    Path(ForwardPath { id }): Path<ForwardPath>,
) -> Result<NoContent, Rejection> {
    tokio::spawn(api.agent.forwards.clone().remove(id.clone())).await.map_err(|_| Error::stopping())??;

    let member = api.state.borrow().journal.live().find(|entry| entry.container == id).cloned();
    if let Some(member) = member {
        api.agent.members.clone().detach(member).await?;
    }
    Ok(NoContent)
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
