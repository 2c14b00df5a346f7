//! `/v1/guests`: laptops and phones with the WireGuard app.

use axum::Json;
use axum::extract::State;
use axum::response::NoContent;
use gossip::id::ProcessType;
use node_agent::caller;
use node_features::guests::{AddedGuest, GuestList, GuestRequest, now_s};
use node_state::error::Error;
use node_state::host::EventKind;
use node_state::text::{duration, schema, some_names};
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
    Ok(Json(caller::spawn(add_and_record(api, request)).await.map_err(|_| Error::stopping())??))
}

async fn add_and_record(api: ApiState, request: GuestRequest) -> Result<AddedGuest, Error> {
    let added = api.agent.guests.clone().add(request).await?;

    let guest = &added.row;
    let mut what = format!("guest {} added to {}", guest.name, some_names(&guest.networks));
    if let Some(expires_s) = guest.expires_s {
        what += &format!(" for {}", duration(expires_s.saturating_sub(now_s())));
    }
    api.agent.handle.record(EventKind::GuestAdded, what).await;
    Ok(added)
}

pub(crate) async fn remove(
    State(api): State<ApiState>,
    Path(GuestPath { name }): Path<GuestPath>,
) -> Result<NoContent, Rejection> {
    caller::spawn(remove_and_record(api, name)).await.map_err(|_| Error::stopping())??;
    Ok(NoContent)
}

async fn remove_and_record(api: ApiState, name: ProcessType) -> Result<(), Error> {
    let was_here = is_here(&api, &name);
    let result = api.agent.guests.clone().remove(name.clone()).await;

    // A removal that could not be saved is in force too.
    if result.is_ok() || (was_here && !is_here(&api, &name)) {
        api.agent.handle.record(EventKind::GuestRemoved, format!("guest {name} removed")).await;
    }
    result
}

fn is_here(api: &ApiState, name: &ProcessType) -> bool {
    api.state.borrow().journal.host.guests().any(|guest| guest.name == *name)
}
