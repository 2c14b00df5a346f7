//! A client for Docker's API. It is used by the plugin, the watcher for labelled containers, and CLI commands.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::{Error, ErrorKind};
use crate::http::{self, segment};

/// The Docker network option that holds the private network's name or id.
pub const NETWORK: &str = "network";
/// How long a request may take. Without a timeout, a request would wait forever for a lock that Docker holds during a
/// plugin call.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A Docker engine.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: Arc<PathBuf>,
}

/// A Docker network.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Network {
    /// Its name.
    pub name: String,
    /// Its driver.
    #[serde(default)]
    pub driver: String,
    #[serde(default)]
    options: Option<BTreeMap<String, String>>,
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
    #[serde(rename = "IPAM", default)]
    ipam: Option<Ipam>,
    /// Its endpoints by container. Empty if the network comes from a listing.
    #[serde(default)]
    pub containers: BTreeMap<String, Endpoint>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Ipam {
    #[serde(default)]
    config: serde_json::Value,
    #[serde(default)]
    options: Option<BTreeMap<String, String>>,
}

/// A container's endpoint in a network.
#[derive(Debug, Clone, Deserialize)]
pub struct Endpoint {
    /// The container's name.
    #[serde(rename = "Name")]
    pub name: String,
    /// Its id.
    #[serde(rename = "EndpointID")]
    pub endpoint: String,
    #[serde(rename = "IPv4Address", default)]
    address: String,
}

/// A container as `GET /containers/json` lists it.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Listed {
    #[serde(default)]
    names: Vec<String>,
    /// Its labels, including those of its image.
    #[serde(default)]
    pub labels: Option<BTreeMap<String, String>>,
    /// Its image's id.
    #[serde(rename = "ImageID", default)]
    pub image: String,
}

/// The networks of a container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerNetworks {
    #[serde(default)]
    networks: Option<BTreeMap<String, End>>,
}

#[derive(Debug, Clone, Deserialize)]
struct End {
    #[serde(rename = "EndpointID", default)]
    endpoint: String,
    #[serde(rename = "Aliases", default)]
    aliases: Option<Vec<String>>,
    /// Since Docker 25: the aliases, and the names that Docker adds.
    #[serde(rename = "DNSNames", default)]
    names: Option<Vec<String>>,
}

impl Container {
    /// Its aliases in the network with the given name or endpoint id. None if it is not in that network.
    pub fn aliases(&self, network: &str) -> Option<&[String]> {
        let mut ends = self.network_settings.networks.iter().flatten();
        let (_, end) = ends.find(|(name, end)| *name == network || end.endpoint == network)?;
        Some(end.names.as_deref().or(end.aliases.as_deref()).unwrap_or_default())
    }

    /// Whether its health check is failing.
    pub fn is_unhealthy(&self) -> bool {
        self.state.health["Status"] == "unhealthy"
    }
}

/// A container as `GET /containers/{id}/json` returns it.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    /// The file that is mounted as its resolv.conf.
    #[serde(default)]
    pub resolv_conf_path: Option<PathBuf>,
    /// Its id.
    pub id: String,
    /// Its name, with a leading slash.
    pub name: String,
    /// Its image's id; empty if it has no image.
    #[serde(default)]
    pub image: String,
    /// Its process ID and health.
    pub state: ContainerState,
    /// How it was started.
    #[serde(default)]
    pub host_config: HostConfig,
    /// Its configuration.
    #[serde(default)]
    pub config: ContainerConfig,
    #[serde(default)]
    network_settings: ContainerNetworks,
}

/// A container's configuration.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerConfig {
    /// Its labels, including those of its image.
    #[serde(default)]
    pub labels: Option<BTreeMap<String, String>>,
}

/// A container's runtime state.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerState {
    /// The ID of its first process; 0 if the container is not running.
    pub pid: u32,
    #[serde(default)]
    health: serde_json::Value,
}

/// How a container was started.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HostConfig {
    /// Its network mode: `host`, `container:<id>` or a network's name.
    #[serde(default)]
    pub network_mode: String,
}

impl Network {
    /// The value of a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels.as_ref()?.get(key).map(String::as_str)
    }

    /// Its subnet, if the runtime knows it.
    pub fn subnet(&self) -> Option<ipnet::Ipv4Net> {
        self.ipam.as_ref()?.config[0]["Subnet"].as_str()?.parse().ok()
    }

    /// The value of an option set with `--opt`.
    pub fn option(&self, key: &str) -> Option<&str> {
        self.options.as_ref()?.get(key).map(String::as_str)
    }

    /// The value of an option set with `--ipam-opt`.
    pub fn ipam_option(&self, key: &str) -> Option<&str> {
        self.ipam.as_ref()?.options.as_ref()?.get(key).map(String::as_str)
    }
}

impl Endpoint {
    /// Its address.
    pub fn address(&self) -> Option<Ipv4Addr> {
        self.address.split('/').next()?.parse().ok()
    }
}

impl Engine {
    /// A client for the runtime at a socket.
    pub fn new(socket: impl AsRef<Path>) -> Engine {
        Engine { socket: Arc::new(socket.as_ref().to_owned()) }
    }

    /// A network by name or id, with its endpoints.
    ///
    /// # Errors
    /// It does not exist, or the runtime does not respond.
    pub async fn network(&self, id: &str) -> Result<Network, Error> {
        self.get(&format!("/networks/{}", segment(id)), &format!("network {id}")).await
    }

    /// All networks, without their endpoints.
    ///
    /// # Errors
    /// The runtime does not respond.
    pub async fn networks(&self) -> Result<Vec<Network>, Error> {
        self.get("/networks", "its networks").await
    }

    /// Creates a network.
    ///
    /// # Errors
    /// The network exists, the driver rejects it, or the runtime does not respond.
    pub async fn create_network(&self, network: &serde_json::Value) -> Result<(), Error> {
        self.send(Method::POST, "/networks/create", network, "the network").await.map(|_| ())
    }

    /// Removes a network.
    ///
    /// # Errors
    /// Containers use it, or the runtime does not respond.
    pub async fn remove_network(&self, name: &str) -> Result<(), Error> {
        self.send(Method::DELETE, &format!("/networks/{}", segment(name)), &(), "the network")
            .await
            .map(|_| ())
    }

    /// Finds a container in Docker's container list. Listing works while Docker holds the container's lock.
    ///
    /// # Errors
    /// It does not exist, or the runtime does not respond.
    pub async fn listed(&self, name: &str) -> Result<Listed, Error> {
        let filters = json!({ "name": [format!("^/{name}$")] }).to_string();
        let path = format!("/containers/json?all=1&filters={}", segment(&filters));
        let listed: Vec<Listed> = self.get(&path, "its containers").await?;
        // The filter is a regular expression, in which a dot matches any character.
        let whole = format!("/{name}");
        let found = listed.into_iter().find(|container| container.names.contains(&whole));
        found.ok_or_else(|| Error::not_found(format!("Docker has no container {name}")))
    }

    /// A container by name or ID. Do not use this during a Join call: Docker holds the container's lock until Join
    /// returns.
    ///
    /// # Errors
    /// It does not exist, or the runtime does not respond.
    pub async fn container(&self, name: &str) -> Result<Container, Error> {
        self.get(&format!("/containers/{}/json", segment(name)), &format!("container {name}")).await
    }

    /// The labels of a container without those of its image. Runtimes merge both, but an image's author must not decide
    /// which network a container joins. A label with the same value in both counts as the image's. Works during Join.
    ///
    /// # Errors
    /// The image does not exist, or the runtime does not respond.
    pub async fn own_labels(
        &self,
        labels: Option<&BTreeMap<String, String>>,
        image: &str,
    ) -> Result<BTreeMap<String, String>, Error> {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Image {
            #[serde(default)]
            config: Option<ContainerConfig>,
        }
        let Some(labels) = labels.filter(|labels| !labels.is_empty()) else { return Ok(BTreeMap::new()) };
        let image: Image = if image.is_empty() {
            Image::default()
        } else {
            let image =
                self.get(&format!("/images/{}/json", segment(image)), &format!("image {image}")).await;
            image.map_err(|error: Error| match error.kind {
                ErrorKind::NotFound => Error::invalid(format!(
                    "cannot tell the container's labels from those of its image: {error}"
                )),
                _ => error,
            })?
        };
        let of_image = image.config.and_then(|config| config.labels).unwrap_or_default();
        Ok(without_image_labels(labels, &of_image))
    }

    /// Whether any container, running or stopped, uses a network.
    ///
    /// # Errors
    /// The runtime does not respond.
    pub async fn has_containers(&self, network: &str) -> Result<bool, Error> {
        let filters = json!({ "network": [network] }).to_string();
        let path = format!("/containers/json?all=1&filters={}", segment(&filters));
        Ok(!self.get::<Vec<Listed>>(&path, "its containers").await?.is_empty())
    }

    /// The ids of the running containers.
    ///
    /// # Errors
    /// The runtime does not respond.
    pub async fn running(&self) -> Result<Vec<String>, Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Row {
            id: String,
        }
        let filters = json!({ "status": ["running"] }).to_string();
        let path = format!("/containers/json?filters={}", segment(&filters));
        let rows: Vec<Row> = self.get(&path, "its containers").await?;
        Ok(rows.into_iter().map(|row| row.id).collect())
    }

    /// Subscribes to events about containers that start or change after `since`, in seconds since 1970.
    ///
    /// # Errors
    /// The runtime does not respond.
    pub async fn changes(&self, since: u64) -> Result<ContainerEvents, Error> {
        let events = ["start", "rename", "health_status", "connect"];
        let filters = json!({ "type": ["container", "network"], "event": events }).to_string();
        let path = format!("/events?since={since}&filters={}", segment(&filters));
        let asked = http::stream(&self.socket, Method::GET, &path, Bytes::new());
        // No timeout: a runtime may not send the response headers until its first event.
        let response = asked.await.map_err(|error| self.absent(&error))?;
        if !response.status().is_success() {
            let detail = format!("Docker returned {} for its events", response.status());
            return Err(Error::failed(detail));
        }
        Ok(ContainerEvents { body: response.into_body(), read: Vec::new() })
    }

    fn absent(&self, error: &http::RequestError) -> Error {
        let detail = format!("no Docker at {}: {error}", self.socket.display());
        Error::failed(detail).hint("start it, or set `docker.socket` (DOCKER_HOST)")
    }

    async fn get<T: DeserializeOwned>(&self, path: &str, what: &str) -> Result<T, Error> {
        let body = self.send(Method::GET, path, &(), what).await?;
        serde_json::from_slice(&body).map_err(|error| {
            let detail = format!("cannot read Docker's response for {what}: {error}");
            Error::failed(detail)
        })
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
        what: &str,
    ) -> Result<Bytes, Error> {
        let body =
            if method != Method::POST { Vec::new() } else { serde_json::to_vec(body).unwrap_or_default() };
        let asked = http::request(&self.socket, method, path, body.into());
        let Ok(answer) = tokio::time::timeout(TIMEOUT, asked).await else {
            let detail = format!("Docker did not respond within {} s ({what})", TIMEOUT.as_secs());
            return Err(Error::timeout(detail));
        };
        let answer = answer.map_err(|error| self.absent(&error))?;
        let (status, body) = (answer.status(), answer.into_body());
        if status.is_success() {
            return Ok(body);
        }
        let kind = match status {
            StatusCode::NOT_FOUND => ErrorKind::NotFound,
            StatusCode::CONFLICT => ErrorKind::Conflict,
            _ => ErrorKind::Failed,
        };
        Err(Error::new(kind, format!("Docker returned an error for {what}: {}", message(&body))))
    }
}

/// The runtime's events about containers.
pub struct ContainerEvents {
    body: Incoming,
    /// Bytes that have been received but not parsed yet.
    read: Vec<u8>,
}

impl ContainerEvents {
    /// Waits for the next event. Returns the container's ID and whether it has just started, or `None` if the runtime
    /// has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<(String, bool)> {
        loop {
            while let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                let event: serde_json::Value = serde_json::from_slice(&line).unwrap_or_default();
                let actor = &event["Actor"];
                // Only trust this attribute in network events: in container events, the attributes are labels.
                let connected =
                    actor["Attributes"]["container"].as_str().filter(|_| event["Type"] == "network");
                if let Some(id) = connected.or(actor["ID"].as_str()) {
                    return Some((id.to_owned(), event["Action"] == "start"));
                }
            }
            let frame = self.body.frame().await?.ok()?;
            self.read.extend(frame.data_ref().map_or(&[][..], |data| data));
        }
    }
}

/// The message of an error response.
fn message(body: &[u8]) -> String {
    let error: Option<serde_json::Value> = serde_json::from_slice(body).ok();
    let text = error.as_ref().and_then(|error| error["message"].as_str()).map(str::to_owned);
    text.unwrap_or_else(|| String::from_utf8_lossy(body).trim().to_owned())
}

/// Removes the labels that a container inherits from its image. Keeps Compose's labels if Compose created the
/// container, because Compose also writes the project and service labels into the images that it builds.
fn without_image_labels(
    labels: &BTreeMap<String, String>,
    of_image: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let is_own = |key: &str| labels.contains_key(key) && labels.get(key) != of_image.get(key);
    let is_from_compose = is_own("com.docker.compose.config-hash");
    let own = labels
        .iter()
        .filter(|(key, _)| is_own(key) || is_from_compose && key.starts_with("com.docker.compose."));
    own.map(|(key, value)| (key.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_compose_has_built_keeps_its_project() {
        let labels = |keys: &[&str]| keys.iter().map(|key| ((*key).to_owned(), "x".to_owned())).collect();
        let (project, hash) = ("com.docker.compose.project", "com.docker.compose.config-hash");
        let (image, container) = (labels(&[project, "warren.app"]), labels(&[project, hash, "warren.app"]));
        assert_eq!(without_image_labels(&container, &image), labels(&[project, hash]));
        assert_eq!(
            without_image_labels(&container, &container),
            labels(&[]),
            "an image cannot pose as Compose"
        );
    }
}
