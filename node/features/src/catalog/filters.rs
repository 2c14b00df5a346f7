//! The parameter `filters` of Docker's API. Pure.

use std::collections::BTreeMap;

use node_state::error::Error;
use serde::Deserialize;
use serde_json::Value;

use super::description::HealthStatus;
use super::documents::network_id;
use super::listing::ListedContainer;

pub(super) const CONTAINER_FILTERS: &[&str] = &["health", "id", "label", "name", "network", "status"];
pub(super) const NETWORK_FILTERS: &[&str] = &["driver", "id", "name", "scope"];
/// Filters for the events of other objects. Docker compares them with the id and the name of a container too.
const OBJECT_FILTERS: &[&str] =
    &["config", "daemon", "network", "node", "plugin", "secret", "service", "volume"];

/// Docker's documentation shows lists, and its client sends sets.
#[derive(Deserialize)]
#[serde(untagged)]
enum FilterValues {
    List(Vec<String>),
    Set(BTreeMap<String, bool>),
}

/// All filters have to match, each with one of its values. Only `label` needs all of its values.
#[derive(Default)]
pub(super) struct DockerFilters(BTreeMap<String, Vec<String>>);

impl DockerFilters {
    fn read(text: &str) -> Result<DockerFilters, Error> {
        let mut filters = DockerFilters::default();
        if text.is_empty() {
            return Ok(filters);
        }

        let parsed: BTreeMap<String, FilterValues> = serde_json::from_str(text).map_err(|_| {
            Error::invalid(r#"invalid filter: expected JSON such as {"label":["traefik.enable=true"]}"#)
        })?;
        for (name, values) in parsed {
            let values = match values {
                FilterValues::List(list) => list,
                FilterValues::Set(set) => set.into_keys().collect(),
            };
            filters.0.insert(name, values);
        }
        Ok(filters)
    }

    /// The filters of `/events`, where Docker ignores unknown ones.
    pub(super) fn parse_for_events(text: &str) -> Result<DockerFilters, Error> {
        let filters = DockerFilters::read(text)?;
        if !filters.values("image").is_empty() {
            return Err(Error::invalid("invalid filter 'image': warren's catalog knows no images")
                .hint("filter by label"));
        }
        Ok(filters)
    }

    /// The filters of a list, where Docker refuses unknown ones.
    pub(super) fn parse(text: &str, known: &[&str]) -> Result<DockerFilters, Error> {
        let filters = DockerFilters::read(text)?;
        if let Some(name) = filters.0.keys().find(|name| !known.contains(&name.as_str())) {
            return Err(Error::invalid(format!(
                "invalid filter '{name}': warren's catalog has {}",
                known.join(", ")
            )));
        }

        if let Some(pattern) =
            filters.values("name").iter().find(|pattern| pattern.contains(|c| r"*+?|()[]{}\".contains(c)))
        {
            let message = format!(
                "invalid filter 'name={pattern}': warren's catalog takes a part of a name, with ^ and $"
            );
            return Err(Error::invalid(message).hint("give several values, or filter by label"));
        }
        Ok(filters)
    }

    fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    fn passes(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        let values = self.values(name);
        values.is_empty() || values.iter().any(|value| matches(value))
    }

    pub(super) fn match_container(&self, container: &ListedContainer) -> bool {
        let description = &container.description;
        self.values("label").iter().all(|label| has_label(container, label))
            && self.passes("id", |start| description.id.starts_with(start))
            && self.passes("name", |pattern| has_container_name(&description.name, pattern))
            && self.passes("network", |network| is_in_network(container, network))
            && self.passes("status", |status| status == "running")
            && self
                .passes("health", |health| health == container.health().map_or("none", HealthStatus::as_str))
    }

    pub(super) fn match_network(&self, network: &Value) -> bool {
        self.passes("id", |start| network["Id"].as_str().is_some_and(|id| id.starts_with(start)))
            && self.passes("name", |pattern| {
                network["Name"].as_str().is_some_and(|name| has_pattern(name, pattern))
            })
            && self.passes("driver", |driver| network["Driver"] == driver)
            && self.passes("scope", |scope| network["Scope"] == scope)
    }

    pub(super) fn match_event(&self, action: &str, container: &ListedContainer) -> bool {
        let description = &container.description;
        let passes_object_filters = OBJECT_FILTERS.iter().all(|filter| {
            self.passes(filter, |start| {
                description.name.starts_with(start) || description.id.starts_with(start)
            })
        });

        passes_object_filters
            && self.values("label").iter().all(|label| has_label(container, label))
            && self.passes("type", |kind| kind == "container")
            && self.passes("scope", |scope| scope == "local")
            && self.passes("event", |event| action == event || action.split(':').next() == Some(event))
            && self.passes("container", |name| description.name == name || description.id.starts_with(name))
    }
}

fn has_label(container: &ListedContainer, filter: &str) -> bool {
    let labels = container.labels();
    match filter.split_once('=') {
        Some((key, value)) => labels.get(key) == Some(&value),
        None => labels.contains_key(filter),
    }
}

fn is_in_network(container: &ListedContainer, network: &str) -> bool {
    let mut endpoints = container.endpoints.iter();
    endpoints.any(|endpoint| {
        endpoint.network.to_string() == network || network_id(endpoint.key.network).starts_with(network)
    })
}

/// Docker compares a container's name with and without its leading slash.
fn has_container_name(name: &str, pattern: &str) -> bool {
    has_pattern(name, pattern) || has_pattern(&format!("/{name}"), pattern)
}

/// No name has an anchor in it, so the anchors can be compared as text.
fn has_pattern(name: &str, pattern: &str) -> bool {
    format!("^{name}$").contains(pattern)
}
