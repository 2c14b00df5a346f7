//! `POST /v1/drain`.

use axum::Json;
use axum::extract::State;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::ApiState;
use crate::api::input::Body;
use crate::error::Error;

/// Whether to drain the host. Without a body, the host is drained.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// True to stop accepting containers and to remove the host's members from DNS; false to undo that.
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
