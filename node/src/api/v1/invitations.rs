//! `POST /v1/invitations`.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use gossip::id::HostId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::ApiState;
use crate::api::input::Body;
use crate::error::Error;
use crate::text::schema;

/// Longest lifetime of an invitation: 30 days.
pub const LIFETIME_MAX: Duration = Duration::from_secs(30 * 86_400);
/// Maximum number of hosts per invitation.
pub const USES_MAX: usize = 1000;

/// The limits of a new invitation. Without a body, one host may join within an hour.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct InvitationRequest {
    /// How long the invitation is valid, in seconds: 1 to 2592000.
    pub ttl_s: u64,
    /// How many hosts may join: 1 to 1000.
    pub uses: usize,
}

impl Default for InvitationRequest {
    fn default() -> InvitationRequest {
        InvitationRequest { ttl_s: 3600, uses: 1 }
    }
}

/// An invitation to the region.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// The argument of `warren up` on a new host. Anyone with it can join the region.
    pub token: String,
    /// The host that issues the certificates: this one.
    #[schemars(with = "schema::HostId")]
    pub issuer: HostId,
    /// When the invitation expires, in seconds since 1970.
    pub expires: i64,
    /// How many hosts may join.
    pub uses: usize,
}

pub(crate) async fn invite(
    State(api): State<ApiState>,
    body: Option<Body<InvitationRequest>>,
) -> Result<Json<Invitation>, Error> {
    let InvitationRequest { ttl_s, uses } = body.map(|Body(request)| request).unwrap_or_default();
    let lifetime = Duration::from_secs(ttl_s);
    if lifetime.is_zero() || lifetime > LIFETIME_MAX {
        let message = format!("an invitation cannot last for {ttl_s} s");
        return Err(Error::invalid(message).hint("choose 1 s to 30 days"));
    }
    if !(1..=USES_MAX).contains(&uses) {
        let message = format!("an invitation cannot admit {uses} hosts");
        return Err(Error::invalid(message).hint(format!("choose 1 to {USES_MAX}")));
    }
    let alternatives = crate::region::address::alternatives(&api.config, &api.state.borrow());
    let invited = api.agent.issuer.invite(lifetime, uses, alternatives).await?;
    Ok(Json(Invitation {
        token: invited.token.to_string(),
        issuer: invited.token.issuer().clone(),
        expires: invited.expires,
        uses,
    }))
}
