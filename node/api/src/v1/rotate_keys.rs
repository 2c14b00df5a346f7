//! `POST /v1/rotate-keys`.

use axum::Json;
use axum::extract::State;
use gossip::id::{MemberId, Name, NetworkId};
use gossip::record::MemberState;
use node_state::error::Error;
use node_state::host::model::Entry;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ApiState;
use crate::input::Body;
use crate::problem::Rejection;

/// Which members get new keys.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateKeysRequest {
    /// A member id, or a container name to select all of that container's members. Default: all members of this host.
    #[serde(default)]
    pub member: Option<String>,
}

/// The result of rotating a member's key.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct KeyRow {
    /// The member.
    #[schemars(with = "schema::MemberId")]
    pub member: MemberId,
    /// The member's network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// The network's name, if it has one.
    #[schemars(with = "Option<schema::Name>")]
    pub network_name: Option<Name>,
    /// The container's name.
    pub container: String,
    /// The new WireGuard public key; null if the member keeps its key.
    pub public_key: Option<String>,
    /// Why the member keeps its key; null if it has a new one.
    pub error: Option<String>,
}

pub(crate) async fn rotate_keys(
    State(api): State<ApiState>,
    body: Option<Body<RotateKeysRequest>>,
) -> Result<Json<Vec<KeyRow>>, Rejection> {
    let asked = body.and_then(|Body(request)| request.member);
    let journal = api.state.borrow().journal.clone();
    let is_asked = |e: &&Entry| {
        let is_named = |id: &String| e.member.as_str() == id || e.container == *id;
        e.state == MemberState::Ready && asked.as_ref().is_none_or(is_named)
    };
    let entries: Vec<&Entry> = journal.live().filter(is_asked).collect();
    if let (Some(member), []) = (&asked, &entries[..]) {
        return Err(Error::not_found(format!("this host has no member or container {member}"))
            .hint("`warren ps` lists this host's members")
            .into());
    }
    let members = entries.iter().map(|entry| entry.member.clone()).collect();
    // Rotate in a separate task, which continues if the caller disconnects.
    let agent = api.agent.clone();
    let rotated = tokio::spawn(async move { agent.keys.rotate(members).await }).await;
    let rotated = rotated.map_err(|e| Error::failed(format!("the rotation failed: {e}")))?;
    let rows = entries.into_iter().zip(rotated).map(|(entry, (member, key))| KeyRow {
        member,
        network: entry.network,
        network_name: entry.claim.name.clone(),
        container: entry.container.clone(),
        public_key: key.as_ref().ok().map(|key| String::from(*key)),
        error: key.err().map(|error| error.message),
    });
    Ok(Json(rows.collect()))
}
