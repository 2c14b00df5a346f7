//! Networks and containers as Docker's API describes them, without the fields that warren does not use. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use node_features::catalog::traefik::settings::ProxySettings;
use node_state::host::model::RuntimeLabels;
use node_state::text::shell_word;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// Reads `null` as the default, because Go encodes empty maps and lists that way.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// A Docker network.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub id: String,
    pub name: String,
    pub driver: String,
    /// Whether it was created with `--internal`.
    pub internal: bool,
    /// The options set with `--opt`.
    #[serde(deserialize_with = "or_default")]
    pub options: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub labels: RuntimeLabels,
    /// How its addresses are allocated.
    #[serde(rename = "IPAM", deserialize_with = "or_default")]
    pub ipam: Ipam,
    /// Its endpoints by container. Empty if the network comes from a listing.
    #[serde(deserialize_with = "or_default")]
    pub containers: BTreeMap<String, Endpoint>,
}

/// How a network's addresses are allocated.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    /// Its subnets, each with a gateway and auxiliary addresses.
    pub config: Value,
    /// The options set with `--ipam-opt`.
    #[serde(deserialize_with = "or_default")]
    pub options: BTreeMap<String, String>,
}

impl Network {
    /// Its subnet, if the runtime knows it.
    pub fn subnet(&self) -> Option<ipnet::Ipv4Net> {
        self.ipam.config[0]["Subnet"].as_str()?.parse().ok()
    }

    /// The request that creates such a network.
    pub fn creation_request(&self) -> Value {
        let mut request = serde_json::json!({
            "Name": self.name, "Driver": self.driver, "CheckDuplicate": true,
            "Internal": self.internal, "Options": self.options, "Labels": self.labels,
        });
        // Only Docker's networks name their private network there.
        if self.ipam.options.contains_key("network") {
            let subnets: Vec<_> =
                self.subnet().iter().map(|subnet| serde_json::json!({ "Subnet": subnet })).collect();
            request["IPAM"] =
                serde_json::json!({ "Driver": self.driver, "Options": self.ipam.options, "Config": subnets });
        }
        request
    }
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

impl Endpoint {
    pub fn address(&self) -> Option<Ipv4Addr> {
        self.address.split('/').next()?.parse().ok()
    }
}

/// A container as `GET /containers/json` lists it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Listed {
    pub id: String,
    #[serde(deserialize_with = "or_default")]
    names: Vec<String>,
    /// Its labels, including those of its image.
    #[serde(deserialize_with = "or_default")]
    pub labels: RuntimeLabels,
    /// Its image's id.
    #[serde(rename = "ImageID")]
    pub image: String,
}

impl Listed {
    /// Its name. Docker also lists the container's links, as `/<other container>/<alias>`.
    pub fn name(&self) -> &str {
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        names.find(|name| !name.contains('/')).unwrap_or_default()
    }
}

/// A container as `GET /containers/{id}/json` returns it.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    /// The file that is mounted as its resolv.conf.
    #[serde(default)]
    pub resolv_conf_path: Option<PathBuf>,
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
    #[serde(default)]
    pub config: ContainerConfig,
    #[serde(default)]
    network_settings: ContainerNetworks,
    #[serde(default, deserialize_with = "or_default")]
    mounts: Vec<ContainerMount>,
    #[serde(default, rename = "Args", deserialize_with = "only_proxy_settings")]
    settings_in_arguments: ProxySettings,
}

fn only_proxy_settings<'de, D: serde::Deserializer<'de>>(from: D) -> Result<ProxySettings, D::Error> {
    let texts: Vec<String> = or_default(from)?;
    Ok(ProxySettings::read(&texts))
}

impl Container {
    /// How it chooses containers, if it is a proxy.
    pub fn proxy_settings(&self) -> ProxySettings {
        self.settings_in_arguments.with_environment(&self.config.settings_in_environment)
    }

    /// Its name, as people write it.
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Its settings for each of its networks, by the network's name.
    pub fn networks(&self) -> &BTreeMap<String, EndpointSettings> {
        &self.network_settings.networks
    }

    /// Its settings for the network with the given name or endpoint id.
    pub fn settings(&self, network: &str) -> Option<&EndpointSettings> {
        let found = self.networks().iter().find(|(name, end)| *name == network || end.endpoint == network);
        found.map(|(_, settings)| settings)
    }

    /// Whether the runtime is meant to start it without being asked.
    pub fn has_restart_policy(&self) -> bool {
        self.host_config.restart_policy["Name"].as_str().is_some_and(|name| !["", "no"].contains(&name))
    }

    /// Whether it has ever started.
    pub fn has_run(&self) -> bool {
        !self.state.started_at.is_empty() && !self.state.started_at.starts_with("000")
    }

    /// Whether it uses the network namespace of `owner`.
    pub fn shares_network_of(&self, owner: &Container) -> bool {
        let Some(named) = self.host_config.network_mode.strip_prefix("container:") else { return false };
        named == owner.name() || (named.len() >= 12 && owner.id.starts_with(named))
    }

    /// Whether it can write to a named volume that is stored on this host.
    pub fn writes_named_volume(&self) -> bool {
        self.mounts.iter().any(ContainerMount::is_writable_named_volume)
    }

    /// Its exposed ports, such as `80/tcp`, some of them twice. Each runtime leaves some out of one of its two lists.
    pub fn exposed_ports(&self) -> impl Iterator<Item = &str> {
        self.config.exposed_ports.keys().chain(self.network_settings.ports.keys()).map(String::as_str)
    }

    /// Whether it has a health check that passes.
    pub fn is_healthy(&self) -> bool {
        self.state.health.status == "healthy"
    }

    /// Whether its health check is failing.
    pub fn is_unhealthy(&self) -> bool {
        self.state.health.status == "unhealthy"
    }

    /// Whether it has a health check that has not passed yet.
    pub fn is_starting(&self) -> bool {
        self.state.health.status == "starting"
    }

    /// Whether this signal tells it to exit.
    pub fn is_stopped_by(&self, signal: u32) -> bool {
        const NAMES: [(&str, u32); 10] = [
            ("", 15),
            ("HUP", 1),
            ("INT", 2),
            ("QUIT", 3),
            ("ABRT", 6),
            ("USR1", 10),
            ("USR2", 12),
            ("TERM", 15),
            ("WINCH", 28),
            ("PWR", 30),
        ];
        let name = self.config.stop_signal.as_str().unwrap_or_default().to_ascii_uppercase();
        let name = name.trim_start_matches("SIG");
        let real_time = || Some(34 + u32::from(name.strip_prefix("RTMIN+")?.parse::<u8>().ok()?));
        let stop = NAMES
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, number)| *number)
            .or_else(real_time)
            .or(name.parse().ok());
        signal == 9 || Some(signal) == stop
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerNetworks {
    #[serde(deserialize_with = "or_default")]
    networks: BTreeMap<String, EndpointSettings>,
    #[serde(deserialize_with = "or_default")]
    ports: BTreeMap<String, IgnoredAny>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerMount {
    name: String,
    /// Empty unless it is a volume.
    driver: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

impl ContainerMount {
    fn is_writable_named_volume(&self) -> bool {
        let is_anonymous = self.name.len() == 64 && self.name.chars().all(|c| c.is_ascii_hexdigit());
        self.driver == "local" && self.is_writable && !is_anonymous
    }
}

/// A container's settings for one network.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSettings {
    /// The id of the network that the container was last in.
    #[serde(rename = "NetworkID")]
    pub network: String,
    /// The endpoint's id; empty while the container is not running.
    #[serde(rename = "EndpointID")]
    pub endpoint: String,
    /// Its aliases. Before Docker 26, they include the container's short id and its host name.
    #[serde(deserialize_with = "or_default")]
    pub aliases: Vec<String>,
    /// Since Docker 25: the aliases, and the names that Docker adds.
    #[serde(rename = "DNSNames")]
    names: Option<Vec<String>>,
    /// The values of `--link`, each `container` or `container:alias`.
    #[serde(deserialize_with = "or_default")]
    pub links: Vec<String>,
    /// The values of `--driver-opt`.
    #[serde(deserialize_with = "or_default")]
    pub driver_opts: BTreeMap<String, String>,
    /// The addresses that the user chose.
    #[serde(rename = "IPAMConfig")]
    pub addresses: Value,
}

impl EndpointSettings {
    /// The container's names in this network.
    pub fn names(&self) -> &[String] {
        self.names.as_deref().unwrap_or(&self.aliases)
    }

    /// The value of `--ip`.
    pub fn chosen_address(&self) -> Option<&str> {
        self.addresses["IPv4Address"].as_str().filter(|address| !address.is_empty())
    }

    /// The options of `docker network connect` for the aliases and the address of the container with this name and id.
    pub fn connect_options(&self, name: &str, id: &str) -> String {
        let mut options = String::new();
        for alias in &self.aliases {
            if alias != name && Some(alias.as_str()) != id.get(..12) {
                options += &format!("--alias {} ", shell_word(alias));
            }
        }
        if let Some(address) = self.chosen_address() {
            options += &format!("--ip {} ", shell_word(address));
        }
        options
    }
}

/// The configuration of a container or an image.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerConfig {
    stop_signal: Value,
    #[serde(rename = "Env", deserialize_with = "only_proxy_settings")]
    settings_in_environment: ProxySettings,
    #[serde(deserialize_with = "or_default")]
    exposed_ports: BTreeMap<String, IgnoredAny>,
    /// Its labels. A container's include those of its image.
    #[serde(deserialize_with = "or_default")]
    pub labels: RuntimeLabels,
}

/// A container's runtime state.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerState {
    /// The ID of its first process; 0 if the container is not running.
    pub pid: u32,
    /// Why its last start has failed; empty if it has not.
    #[serde(default)]
    pub error: String,
    /// Whether its restart policy is about to start it.
    #[serde(default)]
    pub restarting: bool,
    /// When it has last started (RFC 3339). In the year 1 if it never has.
    #[serde(default)]
    pub started_at: String,
    #[serde(default, deserialize_with = "or_default")]
    health: ContainerHealth,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerHealth {
    status: String,
}

/// How a container was started.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HostConfig {
    /// Its network mode: `host`, `container:<id>` or a network's name.
    #[serde(default)]
    pub network_mode: String,
    #[serde(default)]
    restart_policy: Value,
}

/// Something that has happened to a container.
pub struct PastEvent {
    /// Such as `start` or `kill`.
    pub action: String,
    /// The signal of a `kill`.
    pub signal: Option<u32>,
}

impl PastEvent {
    pub(super) fn read(line: &[u8]) -> Option<PastEvent> {
        let event: Value = serde_json::from_slice(line).ok()?;
        let signal = event["Actor"]["Attributes"]["signal"].as_str().and_then(|signal| signal.parse().ok());
        Some(PastEvent { action: event["Action"].as_str()?.to_owned(), signal })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_stop_signal_or_sigkill_stops_a_container() {
        for (name, stops) in [
            (Value::Null, 15),
            ("SIGQUIT".into(), 3),
            ("usr1".into(), 10),
            ("2".into(), 2),
            ("SIGRTMIN+3".into(), 37),
        ] {
            let json = serde_json::json!({ "Id": "1", "Name": "/c", "State": { "Pid": 1 }, "Config": { "StopSignal": name } });
            let container: Container = serde_json::from_value(json).unwrap();
            let found: Vec<u32> =
                (1..65).filter(|signal| *signal != 9 && container.is_stopped_by(*signal)).collect();
            assert_eq!((found, container.is_stopped_by(9)), (vec![stops], true), "{name}");
        }
    }
}
