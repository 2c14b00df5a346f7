//! Answers the requests on one connection.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures::{Stream, StreamExt as _, stream};
use gossip::id::NetworkId;
use node_state::error::{Error, ErrorKind};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::events::EventFeed;
use crate::catalog::documents::{self, API_VERSION};
use crate::catalog::filters::{CONTAINER_FILTERS, DockerFilters, NETWORK_FILTERS};
use crate::catalog::listing::{ListedContainer, Listing};
use crate::catalog::readers::{ServedList, members_of};
use crate::catalog::shared::Catalog;

/// How long a caller may take to become a member. Docker starts a container without waiting for that.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a call waits for the first listing of its networks. caddy-docker-proxy drops all routes after an error.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the details of a container agree with the last list. Traefik asks for each container in turn, and could otherwise
/// see the old one after a deploy, and the new one before it.
const SNAPSHOT_TIME: Duration = Duration::from_secs(2);

#[derive(Default, Deserialize)]
#[serde(default)]
struct DockerQuery {
    filters: String,
    until: String,
}

pub(super) struct CatalogSession {
    catalog: Arc<Catalog>,
    /// The caller's network namespace.
    cookie: u64,
    last_list: Mutex<Option<ServedList>>,
}

/// What a caller may see.
struct CallerScope {
    listing: Arc<Listing>,
    networks: BTreeSet<NetworkId>,
}

impl CatalogSession {
    pub(super) fn new(catalog: Arc<Catalog>, cookie: u64) -> CatalogSession {
        CatalogSession { catalog, cookie, last_list: Mutex::default() }
    }

    pub(super) async fn respond(&self, request: Parts) -> Response {
        let response = self.answer(&request).await.unwrap_or_else(|error| {
            tracing::debug!(uri = %request.uri, "the catalog has refused a request: {error}");
            failure(&error)
        });
        ([("api-version", API_VERSION), ("ostype", "linux")], response).into_response()
    }

    async fn answer(&self, request: &Parts) -> Result<Response, Error> {
        if request.method != Method::GET && request.method != Method::HEAD {
            return Err(Error::permission_denied("warren's catalog is read-only"));
        }
        let Query(query) = Query::<DockerQuery>::try_from_uri(&request.uri)
            .map_err(|error| Error::invalid(error.body_text()))?;

        let mut segments =
            Vec::from_iter(request.uri.path().split('/').filter(|segment| !segment.is_empty()));
        if segments.first().is_some_and(|first| first.starts_with("v1.")) {
            segments.remove(0);
        }
        let document = match segments[..] {
            ["_ping"] => return Ok("OK".into_response()),
            ["containers", "json"] => return self.list_containers(&query).await,
            ["events"] => return self.follow_events(&query).await,
            ["version"] => documents::version(),
            ["info"] => documents::info(),
            ["containers", name, "json"] => self.inspect_container(name).await?,
            ["networks"] => self.list_networks(&query).await?,
            ["networks", name] => self.inspect_network(name).await?,
            _ => {
                return Err(Error::not_found(
                    "page not found: warren's catalog lists only containers, networks and events",
                ));
            }
        };
        Ok(Json(document).into_response())
    }

    async fn scope(&self) -> Result<CallerScope, Error> {
        let mut states = self.catalog.handle.state.clone();
        _ = timeout(
            JOIN_TIMEOUT,
            states.wait_for(|state| members_of(&state.journal, self.cookie).next().is_some()),
        )
        .await;
        let networks =
            BTreeSet::from_iter(members_of(&states.borrow().journal, self.cookie).map(|entry| entry.network));
        if networks.is_empty() {
            return Err(Error::unavailable(
                "warren's catalog lists the caller's private networks, and the caller is in none",
            )
            .hint("connect this container to one; on a host, run `warren catalog`"));
        }

        if self.catalog.readers.note_call(self.cookie) {
            self.catalog.news.notify_one();
        }
        let mut listings = self.catalog.listing.subscribe();
        let complete = listings
            .wait_for(|listing| networks.iter().all(|network| listing.networks.contains_key(network)));
        let Ok(Ok(listing)) = timeout(LISTING_TIMEOUT, complete).await else {
            return Err(
                Error::unavailable("warren's catalog is still asking the other hosts").hint("try again")
            );
        };
        Ok(CallerScope { listing: listing.clone(), networks })
    }

    async fn list_containers(&self, query: &DockerQuery) -> Result<Response, Error> {
        let filters = DockerFilters::parse(&query.filters, CONTAINER_FILTERS)?;
        let scope = self.scope().await?;
        let containers = Vec::from_iter(
            scope.listing.visible(&scope.networks).filter(|listed| filters.match_container(listed)),
        );

        let list = ServedList { listing: scope.listing, at: Instant::now() };
        self.catalog.readers.note_list(self.cookie, list.clone());
        *self.last_list.lock() = Some(list);

        // The text is written as the caller reads it, so that a slow one holds little memory.
        let items = containers.into_iter().enumerate().map(|(index, container)| {
            let separator = if index == 0 { "" } else { "," };
            format!("{separator}{}", documents::container_summary(&container))
        });
        Ok(streamed(stream::iter(["[".to_owned()].into_iter().chain(items).chain(["]\n".to_owned()]))))
    }

    async fn inspect_container(&self, name: &str) -> Result<Value, Error> {
        let scope = self.scope().await?;
        let recent = self.last_list.lock().clone().filter(|list| list.at.elapsed() < SNAPSHOT_TIME);
        let as_listed = recent.and_then(|list| list.listing.containers.get(name)?.within(&scope.networks));
        let container = match as_listed {
            Some(container) => container,
            None => scope.find_container(name)?,
        };
        Ok(documents::container_details(&container))
    }

    async fn list_networks(&self, query: &DockerQuery) -> Result<Value, Error> {
        let filters = DockerFilters::parse(&query.filters, NETWORK_FILTERS)?;
        Ok(self.scope().await?.network_documents().filter(|network| filters.match_network(network)).collect())
    }

    async fn inspect_network(&self, name: &str) -> Result<Value, Error> {
        let scope = self.scope().await?;
        let by_name = scope.network_documents().find(|network| network["Name"] == name);
        let by_id = scope
            .network_documents()
            .find(|network| network["Id"].as_str().is_some_and(|id| id.starts_with(name)));
        by_name.or(by_id).ok_or_else(|| Error::not_found(format!("network {name} not found")))
    }

    async fn follow_events(&self, query: &DockerQuery) -> Result<Response, Error> {
        let filters = DockerFilters::parse_for_events(&query.filters)?;
        if !query.until.is_empty() {
            return Err(Error::invalid("warren's catalog keeps no past events").hint("omit `until`"));
        }

        self.scope().await?;
        Ok(streamed(EventFeed::open(&self.catalog, self.cookie, filters).into_lines()))
    }
}

impl CallerScope {
    /// Looks for an id, a name, and the start of an id, in Docker's order.
    fn find_container(&self, name: &str) -> Result<ListedContainer, Error> {
        if let Some(container) =
            self.listing.containers.get(name).and_then(|listed| listed.within(&self.networks))
        {
            return Ok(container);
        }

        let mut found = Vec::from_iter(
            self.listing.visible(&self.networks).filter(|listed| listed.description.name == name),
        );
        if found.is_empty() {
            found.extend(
                self.listing.visible(&self.networks).filter(|listed| listed.description.id.starts_with(name)),
            );
        }
        if found.len() > 1 {
            return Err(
                Error::invalid(format!("{} containers match {name}", found.len())).hint("use the whole id")
            );
        }
        found.pop().ok_or_else(|| Error::not_found(format!("No such container: {name}")))
    }

    fn network_documents(&self) -> impl Iterator<Item = Value> {
        self.networks.iter().map(|network| documents::network(*network, &self.listing.networks[network]))
    }
}

fn streamed(pieces: impl Stream<Item = String> + Send + 'static) -> Response {
    let body = Body::from_stream(pieces.map(Ok::<_, Infallible>));
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// An error in Docker's form.
fn failure(error: &Error) -> Response {
    let status = match error.kind {
        ErrorKind::Invalid => StatusCode::BAD_REQUEST,
        ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, Json(json!({ "message": error.one_line() }))).into_response()
}
