//! `/v1/guests`: laptops and phones with the WireGuard app.

use axum::Json;
use axum::extract::State;
use axum::response::NoContent;
use gossip::id::ProcessType;
use node_features::guests::{AddedGuest, GuestList, GuestRequest};
use node_state::error::Error;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::ApiState;
use crate::input::{Body, Path};
use crate::problem::Rejection;

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct GuestPath {
    /// The guest's name.
    #[schemars(with = "schema::ProcessType")]
    name: ProcessType,
}

pub(crate) async fn list(State(api): State<ApiState>) -> Json<GuestList> {
    Json(api.agent.guests.list().await)
}

pub(crate) async fn add(
    State(api): State<ApiState>,
    Body(request): Body<GuestRequest>,
) -> Result<Json<AddedGuest>, Rejection> {
    // The task goes on if the caller leaves.
    Ok(Json(tokio::spawn(api.agent.guests.clone().add(request)).await.map_err(|_| Error::stopping())??))
}

pub(crate) async fn remove(
    State(api): State<ApiState>,
    Path(GuestPath { name }): Path<GuestPath>,
) -> Result<NoContent, Rejection> {
    tokio::spawn(api.agent.guests.clone().remove(name)).await.map_err(|_| Error::stopping())??;
    Ok(NoContent)
}
