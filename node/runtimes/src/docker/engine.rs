//! A client for Docker's API. It is used by the plugin, the watcher for labelled containers, and CLI commands.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, StatusCode};
use node_api::client::http::{self, segment};
use node_state::error::{Error, ErrorKind};
use node_state::host::model::RuntimeLabels;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::connections::Connections;
use super::labels;
pub use super::objects::{Container, ContainerConfig, EndpointSettings, Listed, Network, PastEvent};

/// The Docker network option that holds the private network's name or id.
pub const NETWORK: &str = "network";
/// How long a request may take. Without a timeout, a request would wait forever for a lock that Docker holds during a
/// plugin call.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A Docker engine. Clones share their connections. Every request fails if the runtime does not respond.
#[derive(Debug, Clone)]
pub struct Engine {
    connections: Arc<Connections>,
    timeout: Duration,
}

impl Engine {
    /// A client for the runtime at a socket. Like the `docker` command, it starts a socket-activated Docker.
    pub fn new(socket: impl AsRef<Path>) -> Engine {
        Engine { connections: Arc::new(Connections::new(socket.as_ref().to_owned(), true)), timeout: TIMEOUT }
    }

    /// A client for background tasks, which leaves a stopped Docker stopped.
    pub fn passive(socket: impl AsRef<Path>) -> Engine {
        Engine {
            connections: Arc::new(Connections::new(socket.as_ref().to_owned(), false)),
            timeout: TIMEOUT,
        }
    }

    /// Gives up on a request after this time.
    pub fn within(self, timeout: Duration) -> Engine {
        Engine { timeout, ..self }
    }

    pub fn socket(&self) -> &Path {
        &self.connections.socket
    }

    /// Whether the runtime has responded on a connection that is still open.
    pub fn is_connected(&self) -> bool {
        self.connections.has_idle()
    }

    /// A network by name or id, with its endpoints.
    ///
    /// # Errors
    /// It does not exist, or the runtime does not respond.
    pub async fn network(&self, id: &str) -> Result<Network, Error> {
        self.get(&format!("/networks/{}", segment(id)), &format!("network {id}")).await
    }

    /// All networks, without their endpoints.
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
        let found = listed.into_iter().find(|container| container.name() == name);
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

    /// Like [`container`](Self::container), but gives up once the runtime has answered later requests. It is then not
    /// slow, but holds the container's lock, perhaps for minutes.
    pub async fn unlocked_container(&self, name: &str) -> Result<Container, Error> {
        let later_requests = async {
            tokio::time::sleep(TIMEOUT).await;
            self.containers().await?;
            self.containers().await
        };
        tokio::select! {
            container = self.container(name) => container,
            _ = later_requests => Err(Error::timeout(format!("Docker is busy with container {name}"))),
        }
    }

    /// The labels that warren reads of the image of a container with these labels. `known` are those from an earlier
    /// call. None if the image is missing, or if the container has no labels that could come from it.
    pub async fn image_labels(
        &self,
        image: &str,
        of_container: &RuntimeLabels,
        known: Option<RuntimeLabels>,
    ) -> Result<Option<RuntimeLabels>, Error> {
        if known.is_some() || !of_container.keys().any(|key| labels::is_read(key)) {
            return Ok(known);
        }
        let Some(mut labels) = self.all_image_labels(image).await? else { return Ok(None) };
        labels.retain(|key, _| labels::is_read(key));
        Ok(Some(labels))
    }

    /// All labels of an image. None if the image is missing.
    pub async fn all_image_labels(&self, image: &str) -> Result<Option<RuntimeLabels>, Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Image {
            #[serde(default)]
            config: Option<ContainerConfig>,
        }
        if image.is_empty() {
            return Ok(Some(RuntimeLabels::new()));
        }
        let path = format!("/images/{}/json", segment(image));
        match self.get::<Image>(&path, &format!("image {image}")).await {
            Ok(image) => Ok(Some(image.config.unwrap_or_default().labels)),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The containers, running or stopped, that use a network.
    pub async fn containers_in(&self, network: &str) -> Result<Vec<Listed>, Error> {
        let filters = json!({ "network": [network] }).to_string();
        let path = format!("/containers/json?all=1&filters={}", segment(&filters));
        self.get(&path, "its containers").await
    }

    /// Puts a container, running or stopped, into a network, with what a user has chosen in these settings.
    pub async fn connect(
        &self,
        network: &str,
        container: &str,
        settings: &EndpointSettings,
    ) -> Result<(), Error> {
        let path = format!("/networks/{}/connect", segment(network));
        let chosen = json!({
            "Aliases": settings.aliases, "IPAMConfig": settings.addresses,
            "Links": settings.links, "DriverOpts": settings.driver_opts,
        });
        let request = json!({ "Container": container, "EndpointConfig": chosen });
        self.send(Method::POST, &path, &request, "the container").await.map(drop)
    }

    /// Takes a container, running or stopped, out of a network. Also removes an endpoint that has outlived its container.
    pub async fn disconnect(&self, network: &str, container: &str) -> Result<(), Error> {
        let path = format!("/networks/{}/disconnect", segment(network));
        let request = json!({ "Container": container, "Force": true });
        self.send(Method::POST, &path, &request, &format!("container {container}")).await.map(drop)
    }

    /// Starts a container. Fails if it runs already.
    pub async fn start(&self, container: &str) -> Result<(), Error> {
        let path = format!("/containers/{}/start", segment(container));
        self.send(Method::POST, &path, &(), &format!("container {container}")).await.map(drop)
    }

    /// A container's events since the host has booted, oldest first. Docker has only its own last 256.
    pub async fn past_events(&self, container_id: &str, is_docker: bool) -> Result<Vec<PastEvent>, Error> {
        let now = Duration::from_nanos(gossip::unix_ns());
        let uptime_s = u64::try_from(rustix::system::sysinfo().uptime).unwrap_or_default();
        let boot_s = now.as_secs().saturating_sub(uptime_s);
        // Given an end that has passed, Podman stops before it has read its log.
        let end = if is_docker {
            format!("until={}.{:09}", now.as_secs(), now.subsec_nanos())
        } else {
            "stream=false".to_owned()
        };
        let filters = json!({ "type": ["container"], "container": [container_id] }).to_string();

        let path = format!("/events?since={boot_s}&{end}&filters={}", segment(&filters));
        let body = self.send(Method::GET, &path, &(), "its events").await?;
        Ok(body.split(|byte| *byte == b'\n').filter_map(PastEvent::read).collect())
    }

    /// Whether Docker has created a network by itself. The `docker` command always sends IPAM options, if only empty ones.
    pub async fn is_automatic(&self, network: &str) -> Result<bool, Error> {
        let details: serde_json::Value =
            self.get(&format!("/networks/{}", segment(network)), network).await?;
        Ok(details["IPAM"]["Options"].is_null())
    }

    /// All containers, running or not. Listing works while Docker holds a container's lock.
    pub async fn containers(&self) -> Result<Vec<Listed>, Error> {
        self.get("/containers/json?all=1", "its containers").await
    }

    /// Subscribes to the events about containers and networks after `since`, in seconds since 1970.
    pub async fn changes(&self, since: u64) -> Result<RuntimeEvents, Error> {
        // Podman says `died` and `remove` where Docker says `die` and `destroy`.
        let events = "create start kill rename health_status connect disconnect die died destroy remove";
        let events: Vec<&str> = events.split(' ').collect();
        let filters = json!({ "type": ["container", "network"], "event": events }).to_string();
        let path = format!("/events?since={since}&filters={}", segment(&filters));
        let asked = self.connections.stream(&path);
        // No timeout: a runtime may not send the response headers until its first event.
        let response = asked.await.map_err(|error| self.absent(&error))?;
        if !response.status().is_success() {
            let detail = format!("Docker returned {} for its events", response.status());
            return Err(Error::failed(detail));
        }
        Ok(RuntimeEvents { body: response.into_body(), read: Vec::new() })
    }

    /// Waits until Docker begins to stop. Its first step is to close idle connections.
    pub async fn stopping(&self) {
        self.connections.closing().await;
    }

    fn absent(&self, error: &http::RequestError) -> Error {
        let detail = format!("no Docker at {}: {error}", self.connections.socket.display());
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
        let mut body = serde_json::to_vec(body).unwrap_or_default();
        // `()` stands for no body.
        if body == b"null" {
            body.clear();
        }

        let asked = self.connections.request(method, path, body.into());
        let Ok(answer) = tokio::time::timeout(self.timeout, asked).await else {
            let detail = format!("Docker did not respond within {} s ({what})", self.timeout.as_secs());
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

/// What has changed in a runtime.
#[derive(Debug, PartialEq)]
pub enum RuntimeEvent {
    /// The container with this id has started.
    Started(String),
    /// The container with this id has changed in another way.
    Changed(String),
    /// The container with this id was sent this signal.
    Signalled(String, u32),
    /// A network was created or removed.
    Networks,
}

/// A stream of a runtime's events.
pub struct RuntimeEvents {
    body: Incoming,
    /// Bytes that have been received but not parsed yet.
    read: Vec<u8>,
}

impl RuntimeEvents {
    /// Waits for the next event. `None` if the runtime has stopped.
    pub async fn next(&mut self) -> Option<RuntimeEvent> {
        loop {
            while let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                if let Some(event) = RuntimeEvent::read(&line) {
                    return Some(event);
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

impl RuntimeEvent {
    /// The id of the container that the event is about.
    pub fn container(&self) -> Option<&str> {
        match self {
            RuntimeEvent::Started(id) | RuntimeEvent::Changed(id) | RuntimeEvent::Signalled(id, _) => {
                Some(id)
            }
            RuntimeEvent::Networks => None,
        }
    }

    fn read(line: &[u8]) -> Option<RuntimeEvent> {
        let event: serde_json::Value = serde_json::from_slice(line).ok()?;
        let actor = &event["Actor"];
        // Only trust this attribute in network events: in container events, the attributes are labels.
        let connected = actor["Attributes"]["container"].as_str();
        Some(match (event["Type"].as_str()?, event["Action"].as_str()?) {
            ("network", "connect" | "disconnect") => {
                RuntimeEvent::Changed(connected.or(actor["ID"].as_str())?.to_owned())
            }
            ("network", _) => RuntimeEvent::Networks,
            (_, "kill") => RuntimeEvent::Signalled(
                actor["ID"].as_str()?.to_owned(),
                actor["Attributes"]["signal"].as_str()?.parse().ok()?,
            ),
            (_, "start") => RuntimeEvent::Started(actor["ID"].as_str()?.to_owned()),
            _ => RuntimeEvent::Changed(actor["ID"].as_str()?.to_owned()),
        })
    }
}
