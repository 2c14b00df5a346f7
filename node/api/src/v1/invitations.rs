//! `/v1/invitations`.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use gossip::Limit;
use gossip::id::{HostId, IdOrName, NetworkId};
use node_agent::caller;
use node_features::certificates::invitations::{self, InvitationList, InvitationRow, invitation_id};
use node_features::certificates::{InvitationTerms, limits};
use node_features::networks::NetworkChange;
use node_features::region::address;
use node_state::config::{GOSSIP_PORT, seed};
use node_state::error::Error;
use node_state::host::EventKind;
use node_state::host::allocation::networks::Networks;
use node_state::host::model::INVITATION_LIFETIME_MAX;
use node_state::text::{count, duration, schema, some_names};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::input::{Body, Path};
use crate::problem::Rejection;

/// How long a new host is called at most.
const CALL_MAX: Duration = Duration::from_secs(3600);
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
    /// The address or name of a new host that cannot dial the region, but can be dialled. This host calls it for as long as
    /// the invitation is valid, and for an hour at most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Limits the hosts to these existing networks: 1 to 8. This host then keeps the networks, as if it had created them.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Vec<schema::Network>>")]
    pub networks: Option<Vec<IdOrName<NetworkId>>>,
    /// Lifts the limit of a host that is in the region already. Without this or `networks`, it keeps its limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub all_networks: bool,
    /// Gives each new host a unique name, and removes it when it has been dead for 5 minutes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
}

impl Default for InvitationRequest {
    fn default() -> InvitationRequest {
        InvitationRequest {
            ttl_s: 3600,
            uses: 1,
            to: None,
            networks: None,
            all_networks: false,
            ephemeral: false,
        }
    }
}

/// An invitation to the region.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Invitation {
    /// The argument of `warren up` on a new host. Anyone with it can join the region.
    pub token: String,
    /// The id with which it can be withdrawn.
    #[serde(default)]
    pub id: String,
    /// The host that issues the certificates: this one.
    #[schemars(with = "schema::HostId")]
    pub issuer: HostId,
    /// When the invitation expires, in seconds since 1970.
    pub expires: i64,
    /// How many hosts may join.
    pub uses: usize,
}

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct InvitationPath {
    /// The invitation's id.
    id: String,
}

pub(crate) async fn list(State(api): State<ApiState>) -> Result<Json<InvitationList>, Rejection> {
    Ok(Json(invitations::list(&api.agent.handle).await?))
}

pub(crate) async fn withdraw(
    State(api): State<ApiState>,
    Path(InvitationPath { id }): Path<InvitationPath>,
) -> Result<Json<InvitationRow>, Rejection> {
    // The task goes on if the caller leaves.
    Ok(Json(caller::spawn(withdraw_and_record(api, id)).await.map_err(|_| Error::stopping())??))
}

async fn withdraw_and_record(api: ApiState, id: String) -> Result<InvitationRow, Error> {
    let row = invitations::withdraw(&api.agent.handle, &id).await?;
    api.agent.handle.record(EventKind::InvitationWithdrawn, format!("invitation {} withdrawn", row.id)).await;
    Ok(row)
}

pub(crate) async fn invite(
    State(api): State<ApiState>,
    body: Option<Body<InvitationRequest>>,
) -> Result<Json<Invitation>, Rejection> {
    let InvitationRequest { ttl_s, uses, to, networks, all_networks, ephemeral } =
        body.map(|Body(request)| request).unwrap_or_default();
    let lifetime = Duration::from_secs(ttl_s);
    if lifetime.is_zero() || lifetime > INVITATION_LIFETIME_MAX {
        let message = format!("an invitation cannot last for {ttl_s} s");
        return Err(Error::invalid(message).hint("choose 1 s to 30 days").into());
    }
    if !(1..=USES_MAX).contains(&uses) {
        let message = format!("an invitation cannot admit {uses} hosts");
        return Err(Error::invalid(message).hint(format!("choose 1 to {USES_MAX}")).into());
    }
    if ephemeral && to.is_some() {
        return Err(Error::invalid(
            "an ephemeral host has to dial the region, because nobody calls it after its removal",
        )
        .hint("leave out `to` or `ephemeral`")
        .into());
    }
    let to = to.map(|to| callable(&api, &to)).transpose()?;
    let limit = match (&networks, all_networks) {
        (Some(_), true) => {
            return Err(Error::invalid("`networks` and `all_networks` exclude each other").into());
        }
        (Some(networks), false) => Some(limit_to(&api, networks)?),
        (None, _) => all_networks.then(Limit::default),
    };
    let mut alternatives = address::alternatives(&api.config, &api.state.borrow());
    alternatives.extend(address::of_other_family(&api.config));
    let invited =
        api.agent.issuer.invite(InvitationTerms { lifetime, uses, limit, ephemeral }, alternatives).await?;

    let id = invitation_id(&invited.token.key().verifying_key());
    let hosts = count(uses, if ephemeral { "ephemeral host" } else { "host" });
    let reach = networks.as_ref().map_or("all networks".to_owned(), some_names);
    let what = format!("invitation {id} admits {hosts} to {reach} within {}", duration(ttl_s));
    api.agent.handle.record(EventKind::InvitationCreated, what).await;

    // A limited host could not create a network again that has ended with its last member.
    for network in networks.into_iter().flatten() {
        api.agent.networks.create(network, None, false, NetworkChange::default()).await?;
    }
    if to.is_some_and(|to| !api.agent.paths.call(to, lifetime.min(CALL_MAX))) {
        return Err(Error::unavailable("this host is calling too many new hosts")
            .hint("try again when their invitations have expired")
            .into());
    }
    Ok(Json(Invitation {
        token: invited.token.to_string(),
        id,
        issuer: invited.token.issuer().clone(),
        expires: invited.expires,
        uses,
    }))
}

/// Checks that the region can limit a host to these networks.
fn limit_to(api: &ApiState, networks: &[IdOrName<NetworkId>]) -> Result<Limit, Error> {
    let (view, region) = (api.state.borrow().view.clone(), &api.config.region);
    let limit = limits::of(networks, region)?;
    if !limit.is_set() {
        return Err(
            Error::invalid("`networks` is empty").hint("name a network, or leave the field out for no limit")
        );
    }
    if let Some(missing) = networks.iter().find(|of| Networks::settings(&view, of.id(region)).is_none()) {
        return Err(limits::unknown_network(missing));
    }
    limits::check_region(&view).map(|()| limit)
}

/// Checks the address of a host to call.
fn callable(api: &ApiState, to: &str) -> Result<String, Error> {
    if !api.config.underlay.links {
        return Err(Error::conflict("this host cannot call another one").hint("turn on `underlay.links`"));
    }
    let is_no_host = |at: SocketAddr| at.ip().is_unspecified() || at.ip().is_multicast();
    seed(to.trim(), GOSSIP_PORT).filter(|seed| !seed.parse().is_ok_and(is_no_host)).ok_or_else(|| {
        Error::invalid(format!("{to:?} is not an address or a name of a host"))
            .hint("give the new host's public address, with `:port` unless that is 7946")
    })
}
