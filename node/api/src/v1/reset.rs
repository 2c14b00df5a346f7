//! `POST /v1/reset`: detaches all members of this host.

use axum::Json;
use axum::extract::State;
use gossip::id::HostId;
use node_state::error::Error;
use node_state::host::model::Entry;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::input::Body;
use crate::problem::Rejection;

/// Confirms which host to reset.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResetRequest {
    /// The name of the host to reset. The agent rejects any name other than its own host's.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// Whether the host also leaves the region when its agent stops: other hosts then forget it. False by default.
    #[serde(default)]
    pub leave: bool,
}

/// The result of a reset.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ResetResponse {
    /// Number of members that were detached.
    pub members: usize,
}

pub(crate) async fn reset(
    State(api): State<ApiState>,
    Body(request): Body<ResetRequest>,
) -> Result<Json<ResetResponse>, Rejection> {
    let here = &api.config.host;
    if request.host != *here {
        let detail = format!("this is host {here}, not {}", request.host);
        return Err(Error::conflict(detail).hint("pass this host's name to confirm the reset").into());
    }
    let members: Vec<Entry> = api.state.borrow().journal.live().cloned().collect();
    let reset = ResetResponse { members: members.len() };
    // Detach in a separate task, so that a client that disconnects does not interrupt the reset.
    let ended = tokio::spawn(api.agent.members.clone().detach_all(members)).await;
    ended.unwrap_or_else(|e| Err(Error::failed(format!("reset panicked: {e}"))))?;
    if request.leave {
        api.agent.region.leave().await?;
        api.runtime_networks.update().await;
    }
    Ok(Json(reset))
}
