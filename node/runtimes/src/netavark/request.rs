//! Netavark's requests, and warnings about the options in them that warren cannot follow. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use node_features::members::attach::NEEDS_BRIDGE;
use serde::Deserialize;
use serde_json::Value;

/// The fields of a Podman network that the plugin needs.
#[derive(Debug, Deserialize)]
pub(super) struct PodmanNetwork {
    pub(super) name: String,
    pub(super) options: Option<BTreeMap<String, String>>,
    pub(super) subnets: Option<Vec<Value>>,
    dns_enabled: Option<bool>,
    labels: Option<BTreeMap<String, String>>,
    ipam_options: Option<BTreeMap<String, String>>,
    network_dns_servers: Option<Vec<Value>>,
    network_interface: Option<String>,
    routes: Option<Vec<Value>>,
}

/// The input of `setup` and `teardown`.
#[derive(Debug, Deserialize)]
pub(super) struct SetupRequest {
    #[serde(default)]
    pub(super) container_id: String,
    pub(super) container_name: String,
    pub(super) network: PodmanNetwork,
    pub(super) network_options: NetworkOptions,
    port_mappings: Option<Vec<PortMapping>>,
}

/// The options of `podman run --network NAME:…`.
#[derive(Debug, Deserialize)]
pub(super) struct NetworkOptions {
    pub(super) interface_name: String,
    pub(super) aliases: Option<Vec<String>>,
    pub(super) static_mac: Option<String>,
    static_ips: Option<Vec<IpAddr>>,
    options: Option<BTreeMap<String, String>>,
}

/// One `-p`.
#[derive(Debug, Deserialize)]
struct PortMapping {
    host_port: u16,
    container_port: u16,
}

impl PodmanNetwork {
    /// Warnings for `podman network create`.
    pub(super) fn ignored_at_creation(&self) -> Vec<String> {
        let ipam = self.ipam_options.as_ref().and_then(|options| options.get("driver"));
        // The agent creates networks through Podman's Docker API, which disables DNS for every plugin.
        let is_agents = self.labels.iter().flatten().any(|(key, _)| key.starts_with("warren."));
        let ignored = [
            (
                self.dns_enabled == Some(false) && !is_agents,
                "--disable-dns has no effect: warren always answers DNS queries",
            ),
            (
                ipam.is_some_and(|driver| driver != "none"),
                "--ipam-driver has no effect: warren allocates the addresses",
            ),
            (
                self.network_interface.as_ref().is_some_and(|name| !name.is_empty()),
                "--interface-name names no device on the host: a private network has none",
            ),
        ];
        self.warnings(&ignored).chain(self.ignored()).collect()
    }

    /// Warnings about settings that every container of the network goes without.
    fn ignored(&self) -> Vec<String> {
        let is_set = |list: &Option<Vec<Value>>| list.as_ref().is_some_and(|list| !list.is_empty());
        let ignored = [
            (
                is_set(&self.routes),
                "--route has no effect: a private network has no gateway; set it on a bridge network",
            ),
            (
                is_set(&self.network_dns_servers),
                "its DNS servers are not used: warren forwards queries to the host's; remove them with --dns-drop",
            ),
        ];
        self.warnings(&ignored).collect()
    }

    fn warnings(&self, ignored: &[(bool, &str)]) -> impl Iterator<Item = String> {
        let texts = ignored.iter().filter(|(is_set, _)| *is_set);
        texts.map(|(_, text)| format!("Podman network {}: {text}", self.name))
    }
}

impl SetupRequest {
    /// The address of `--ip`.
    pub(super) fn address(&self) -> Option<Ipv4Addr> {
        self.network_options.static_ips.iter().flatten().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        })
    }

    /// Warnings for `podman run` and `podman network connect`.
    pub(super) fn ignored(&self) -> Vec<String> {
        let NetworkOptions { static_mac, static_ips, options, .. } = &self.network_options;
        let ports = self.port_mappings.iter().flatten();
        let ports: Vec<String> = ports.map(|p| format!("-p {}:{}", p.host_port, p.container_port)).collect();
        let ports = (!ports.is_empty()).then(|| format!("{} has no effect {NEEDS_BRIDGE}", ports.join(" ")));
        let mac = static_mac.iter().map(|mac| {
            format!("--mac-address {mac} has no effect: a WireGuard interface has no MAC address; omit it")
        });
        let addresses = static_ips.iter().flatten().filter(|ip| Some(**ip) != self.address().map(IpAddr::V4));
        let addresses = addresses.map(|address| match address {
            IpAddr::V4(_) => {
                format!("--ip {address} has no effect: a container has one IPv4 address per network")
            }
            IpAddr::V6(_) => format!(
                "--ip6 {address} has no effect: the IPv6 address follows from the IPv4 address; use --ip"
            ),
        });
        let options = options.iter().flatten().map(|(key, _)| {
            format!("the network option {key} has no effect: warren reads alias, ip and interface_name")
        });
        let own = ports.into_iter().chain(mac).chain(addresses).chain(options);
        let own =
            own.map(|text| format!("container {} in {}: {text}", self.container_name, self.network.name));
        own.chain(self.network.ignored()).collect()
    }
}
