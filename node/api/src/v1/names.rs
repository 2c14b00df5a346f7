//! `/v1/names` and `/v1/lookup`: DNS as containers see it.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use axum::Json;
use axum::extract::State;
use gossip::id::{AppId, IdOrName, NetworkId};
use node_agent::AgentState;
use node_agent::dns::build_zone;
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
    /// Return only names of this app. An id is found in any network. A name may occur in many networks, so those with
    /// members on this host have priority.
    #[schemars(with = "Option<schema::App>")]
    app: Option<IdOrName<AppId>>,
    /// Return only names in this network, which needs no member on this host.
    #[schemars(with = "Option<schema::Network>")]
    network: Option<IdOrName<NetworkId>>,
}

impl NamesQuery {
    /// The networks to look in.
    fn networks(&self, state: &AgentState) -> BTreeSet<NetworkId> {
        if let Some(network) = &self.network {
            return BTreeSet::from([network.id(&state.here.region)]);
        }

        let mut networks = BTreeSet::from_iter(state.zones.keys().copied());
        let Some(app) = &self.app else { return networks };

        let members = state.view.members().filter(|(.., record)| match app {
            IdOrName::Id(id) => record.app == *id,
            IdOrName::Name(name) => record.app_name.as_ref() == Some(name),
        });
        let with_app = BTreeSet::from_iter(members.map(|(_, _, network, ..)| *network));
        if app.name().is_none() || networks.is_disjoint(&with_app) {
            networks.extend(with_app);
        }
        networks
    }
}

pub(crate) async fn list(
    State(api): State<ApiState>,
    Query(query): Query<NamesQuery>,
) -> Result<Json<Vec<NameRow>>, Rejection> {
    let state = api.state.borrow().clone();

    let mut rows = Vec::new();
    for network in query.networks(&state) {
        let mut names = match state.zones.get(&network) {
            Some(zone) => zone.names(),
            None => {
                let zone = build_zone(&api.config.dns, &state.view, &state.ledger_of(network), network);
                zone.map(|zone| zone.names()).unwrap_or_default()
            }
        };
        if let Some(app) = &query.app {
            let label = format!("{}.", app.id(network));
            names.retain(|name| name.name.contains(&label));
        }

        rows.extend(names.into_iter().map(|name| NameRow {
            name: name.name,
            short_name: name.short_name,
            addresses: name.addresses,
            addresses6: name.addresses6,
        }));
    }
    Ok(Json(rows))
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
