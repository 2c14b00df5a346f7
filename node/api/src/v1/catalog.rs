//! `GET /v1/catalog`.

use axum::Json;
use axum::extract::State;
use node_features::catalog::report::{CatalogRow, rows};
use node_state::error::Error;
use schemars::JsonSchema;
use serde::Deserialize;

use super::find::find;
use crate::ApiState;
use crate::input::Query;
use crate::problem::Rejection;

#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct CatalogQuery {
    /// Only the containers with this name, app or address.
    name: Option<String>,
}

pub(crate) async fn list(
    State(api): State<ApiState>,
    Query(query): Query<CatalogQuery>,
) -> Result<Json<Vec<CatalogRow>>, Rejection> {
    let state = api.agent.handle.snapshot();
    let mut rows = rows(&api.agent.catalog, &state);
    let Some(name) = query.name else { return Ok(Json(rows)) };

    let members = find(&state, &api.config.dns.zone, &name);
    rows.retain(|row| row.container == name || members.iter().any(|found| found.member == row.member));
    if rows.is_empty() {
        return Err(Error::not_found(format!("no running container in a private network is called {name}"))
            .hint("check its name, and that it runs; one that is only on a bridge also needs the proxy's private network. List one on the host's \
                   network, or a server outside of containers, with `warren expose --label`").into());
    }
    Ok(Json(rows))
}
