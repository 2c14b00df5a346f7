//! `/v1/state`: what a backup and a restore need from the agent.

use axum::Json;
use axum::extract::State;
use node_features::access::{self, ForgottenAccess};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::problem::Rejection;

/// What is on disk now.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SavedState {
    /// The number of the region's networks.
    pub networks: usize,
}

pub(crate) async fn save(State(api): State<ApiState>) -> Result<Json<SavedState>, Rejection> {
    let networks = api.state.borrow().networks.len();
    api.agent.region.save_all(&api.agent.store).await?;
    Ok(Json(SavedState { networks }))
}

pub(crate) async fn forget_lost(State(api): State<ApiState>) -> Result<Json<ForgottenAccess>, Rejection> {
    Ok(Json(access::forget_lost(&api.agent.handle).await?))
}
