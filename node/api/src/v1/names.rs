//! `/v1/names` and `/v1/lookup`: DNS as containers see it.

use std::net::{Ipv4Addr, Ipv6Addr};

use axum::Json;
use axum::extract::State;
use gossip::id::{AppId, IdOrName};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::lookup::{self, Lookup};
use crate::ApiState;
use crate::input::Query;
use crate::problem::Rejection;

/// A private name with its addresses.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NameRow {
    /// The DNS name, using ids.
    pub name: String,
    /// The short form, with names in place of ids, if the network has a name.
    pub short_name: Option<String>,
    /// The name's A records.
    pub addresses: Vec<Ipv4Addr>,
    /// The name's AAAA records.
    pub addresses6: Vec<Ipv6Addr>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NamesQuery {
    /// Return only names of this app.
    #[schemars(with = "Option<schema::App>")]
    app: Option<IdOrName<AppId>>,
}

pub(crate) async fn list(
    State(api): State<ApiState>,
    Query(query): Query<NamesQuery>,
) -> Result<Json<Vec<NameRow>>, Rejection> {
    let zones = api.state.borrow().zones.clone();
    let names = zones.iter().flat_map(|(network, zone)| {
        let app = query.app.as_ref().map(|app| format!("{}.", app.id(*network)));
        let is_wanted = move |name: &str| app.as_ref().is_none_or(|app| name.contains(app.as_str()));
        zone.names().into_iter().filter(move |n| is_wanted(&n.name))
    });
    let rows = names.map(|n| NameRow {
        name: n.name,
        short_name: n.short_name,
        addresses: n.addresses,
        addresses6: n.addresses6,
    });
    Ok(Json(rows.collect()))
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct LookupQuery {
    /// The name to resolve.
    name: String,
    /// The member or container on this host that sends the query. Default: a container in all networks with members on
    /// this host.
    #[serde(rename = "as")]
    client: Option<String>,
}

pub(crate) async fn look_up(
    State(api): State<ApiState>,
    Query(query): Query<LookupQuery>,
) -> Result<Json<Lookup>, Rejection> {
    let state = api.state.borrow().clone();
    Ok(Json(lookup::look_up(&api.config.dns, &state, &query.name, query.client.as_deref())?))
}
