//! What `warren forward` and `warren expose` do. Both forward ports, in opposite directions. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use blake2::{Blake2s256, Digest as _};
use gossip::id::{AppId, DomainName, IdOrName, NetworkId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::text::schema;

/// Ports that lead from a host into a private network, or out of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct Forward {
    /// The direction.
    pub command: ForwardCommand,
    /// The private network.
    #[schemars(with = "schema::Network")]
    pub network: IdOrName<NetworkId>,
    /// The app of its member.
    #[schemars(with = "schema::App")]
    pub app: IdOrName<AppId>,
    /// 1 to 64 ports.
    pub ports: Vec<ForwardedPort>,
    /// The group of its Unix sockets: a name in `/etc/group`, or a number.
    #[serde(default)]
    pub group: Option<String>,
    /// For `forward`: whether it may listen where other machines reach it.
    #[serde(default)]
    pub public: bool,
    /// For `expose`: more names, with or without dots.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub aliases: Vec<DomainName>,
    /// For `expose`: whether its names resolve to its own address, instead of a stable one.
    #[serde(default)]
    pub plain: bool,
    /// For `expose`: whether containers may have the same name.
    #[serde(default)]
    pub beside_containers: bool,
    /// For `expose`: whether other hosts are meant to have servers of their own under the same name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub per_host: bool,
    /// For `expose`: the labels with which the catalog lists it. Without any, it is not listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The options of later releases. They are stored again, so that they outlast a downgrade.
    #[serde(flatten)]
    #[schemars(skip)]
    pub unknown: BTreeMap<String, serde_json::Value>,
}

/// The direction of a forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ForwardCommand {
    /// It listens on the host, and connects in the private network.
    Forward,
    /// It listens in the private network, and connects from the host.
    Expose,
}

/// One port of a forward.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ForwardedPort {
    /// Where clients connect. For `expose`, the host is the app.
    pub listen: PortAddress,
    /// Where their connections go.
    pub target: PortAddress,
    /// Whether it is UDP, instead of TCP.
    #[serde(default)]
    pub udp: bool,
}

/// One end of a forwarded port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum PortAddress {
    /// A TCP or UDP port.
    Ip {
        /// An IP address or a name.
        host: String,
        /// The port.
        port: u16,
    },
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl Forward {
    /// The name of its member if it is stored. Two forwards with the same id cannot run on one host.
    pub fn id(&self) -> String {
        match self.command {
            ForwardCommand::Expose => format!("expose-{}.{}", self.app, self.network),
            ForwardCommand::Forward => {
                let listener = self.ports.iter().map(ForwardedPort::listen_text).min().unwrap_or_default();
                format!("forward-{:.12}", hex::encode(Blake2s256::digest(listener)))
            }
        }
    }

    /// The names of an exposed service.
    pub fn names(&self) -> BTreeSet<String> {
        self.aliases.iter().map(ToString::to_string).chain([self.app.to_string()]).collect()
    }

    /// Whether one process can serve both. They may differ in the order of their ports, and in what they declare as meant.
    pub fn is_same_as(&self, other: &Forward) -> bool {
        self.essence() == other.essence()
    }

    fn essence(&self) -> Forward {
        let mut sorted = Forward { beside_containers: false, per_host: false, ..self.clone() };
        sorted.unknown.clear();
        sorted.ports.sort();
        sorted.aliases.sort();
        sorted
    }
}

impl ForwardedPort {
    /// Where clients connect, as people write it.
    pub fn listen_text(&self) -> String {
        format!("{}{}", self.listen, self.suffix())
    }

    /// The target, as people write it.
    pub fn target_text(&self) -> String {
        format!("{}{}", self.target, self.suffix())
    }

    fn suffix(&self) -> &'static str {
        if self.udp { "/udp" } else { "" }
    }
}

impl PortAddress {
    /// A port at an address or a name.
    pub fn at(host: impl fmt::Display, port: u16) -> PortAddress {
        PortAddress::Ip { host: host.to_string(), port }
    }

    /// None for a name or a Unix socket.
    pub fn ip(&self) -> Option<IpAddr> {
        match self {
            PortAddress::Ip { host, .. } => host.split('%').next()?.parse().ok(),
            PortAddress::Unix(_) => None,
        }
    }

    /// Whether it means another server on each host.
    pub fn is_loopback(&self) -> bool {
        match self {
            PortAddress::Ip { host, .. } => {
                host.trim_end_matches('.') == "localhost"
                    || self.ip().is_some_and(|address| address.is_loopback())
            }
            PortAddress::Unix(_) => true,
        }
    }

    /// Whether other machines could reach a listener here.
    pub fn is_public(&self) -> bool {
        self.ip().is_some_and(|address| !address.is_loopback())
    }
}

impl fmt::Display for PortAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PortAddress::Ip { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            PortAddress::Ip { host, port } => write!(f, "{host}:{port}"),
            PortAddress::Unix(path) => path.display().fmt(f),
        }
    }
}

/// The command's name.
impl fmt::Display for ForwardCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_option_of_a_later_release_is_kept() {
        let stored =
            json!({ "command": "expose", "network": "shop", "app": "db", "ports": [], "later": [1] });
        let forward: Forward = serde_json::from_value(stored).unwrap();
        assert_eq!(json!(forward)["later"], json!([1]));
    }
}
