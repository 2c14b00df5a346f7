//! Containers and networks in the JSON of Docker's API. Pure.

use blake2::{Blake2s256, Digest as _};
use gossip::id::{IdOrName, NetworkId};
use gossip::record::NetworkRecord;
use serde_json::{Map, Value, json};

use super::description::HealthStatus;
use super::listing::ListedContainer;

/// The version of Docker 25, which is the oldest that the clients of Docker 29 accept. Requests may name any version.
pub(super) const API_VERSION: &str = "1.44";
const SERVER_VERSION: &str = concat!("warren-", env!("CARGO_PKG_VERSION"));

pub(super) fn version() -> Value {
    json!({ "Version": SERVER_VERSION, "ApiVersion": API_VERSION, "MinAPIVersion": "1.24", "Os": "linux" })
}

pub(super) fn info() -> Value {
    json!({ "ServerVersion": SERVER_VERSION, "OSType": "linux", "Swarm": { "LocalNodeState": "inactive" } })
}

/// An id in Docker's form. Docker's own id for a private network differs between hosts.
pub(super) fn network_id(network: NetworkId) -> String {
    hex::encode(Blake2s256::digest(network.to_string()))
}

pub(super) fn network(id: NetworkId, record: &NetworkRecord) -> Value {
    json!({
        "Id": network_id(id),
        "Name": IdOrName::new(id, record.name.clone()),
        "Driver": "warren",
        "Scope": "local",
        "Internal": record.is_internal(),
        "Ingress": false,
        "IPAM": { "Config": [{ "Subnet": record.subnet }] },
    })
}

/// An item of `GET /containers/json`.
pub(super) fn container_summary(container: &ListedContainer) -> Value {
    let description = &container.description;
    let ports =
        description.ports.iter().map(|port| json!({ "PrivatePort": port.number, "Type": port.protocol }));
    let status = match container.health() {
        None => "Up",
        Some(HealthStatus::Healthy) => "Up (healthy)",
        Some(HealthStatus::Starting) => "Up (health: starting)",
        Some(HealthStatus::Unhealthy) => "Up (unhealthy)",
    };

    json!({
        "Id": description.id,
        "Names": [format!("/{}", description.name)],
        "Labels": container.labels(),
        "Ports": Value::from_iter(ports),
        "State": "running",
        "Status": status,
        "HostConfig": host_config(container),
        "NetworkSettings": { "Networks": endpoints(container) },
    })
}

/// The response to `GET /containers/ID/json`.
pub(super) fn container_details(container: &ListedContainer) -> Value {
    let description = &container.description;
    let mut exposed_ports = Map::new();
    let mut bindings = Map::new();
    for port in &description.ports {
        let name = format!("{}/{}", port.number, port.protocol);
        exposed_ports.insert(name.clone(), json!({}));
        bindings.insert(name, Value::Null);
    }

    let mut state = json!({ "Status": "running", "Running": true });
    if let Some(health) = container.health() {
        state["Health"] = json!({ "Status": health });
    }

    json!({
        "Id": description.id,
        "Name": format!("/{}", description.name),
        "State": state,
        "Config": { "Labels": container.labels(), "ExposedPorts": exposed_ports },
        "HostConfig": host_config(container),
        "NetworkSettings": { "Networks": endpoints(container), "Ports": bindings },
    })
}

fn host_config(container: &ListedContainer) -> Value {
    json!({ "NetworkMode": container.endpoints.first().map(|endpoint| &endpoint.network) })
}

fn endpoints(container: &ListedContainer) -> Map<String, Value> {
    let mut networks = Map::new();
    for endpoint in &container.endpoints {
        let settings = json!({
            "NetworkID": network_id(endpoint.key.network),
            "IPAddress": endpoint.address,
        });
        networks.insert(endpoint.network.to_string(), settings);
    }
    networks
}

pub(super) fn event(action: &str, container: &ListedContainer, time_ns: u64) -> Value {
    let mut attributes = container.labels();
    attributes.insert("name", &container.description.name);
    json!({
        "Type": "container",
        "Action": action,
        "Actor": { "ID": container.description.id, "Attributes": attributes },
        "status": action,
        "id": container.description.id,
        "scope": "local",
        "time": time_ns / 1_000_000_000,
        "timeNano": time_ns,
    })
}
