//! The sections `[nomad]` and `[kubernetes]`.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::ensure;
use gossip::id::Name;
use hyper::Uri;
use ipnet::Ipv4Net;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The Nomad client on this host.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Nomad {
    /// Whether the agent offers each network to Nomad as `cni/NAME`, and follows its allocations. `warren up` turns this on
    /// if it finds Nomad.
    pub enabled: bool,
    /// Whether the agent reloads Nomad when the networks change. It never does if Nomad's configuration has changed.
    pub reload: bool,
    /// The client's HTTP API.
    pub address: String,
    /// File with an ACL token.
    pub token_file: Option<PathBuf>,
    /// Certificate of Nomad's certificate authority, for `https`.
    pub ca: Option<PathBuf>,
    /// Client certificate, if Nomad verifies its clients.
    pub cert: Option<PathBuf>,
    /// Private key of the client certificate.
    pub key: Option<PathBuf>,
    /// The client's `cni_config_dir`.
    pub cni_config_dir: PathBuf,
    /// A directory of the client's `cni_path`.
    pub cni_bin_dir: PathBuf,
    /// The addresses of the allocations' `eth0`, which do not leave this host.
    #[schemars(with = "String")]
    pub subnet: Ipv4Net,
}

impl Default for Nomad {
    fn default() -> Nomad {
        Nomad {
            enabled: false,
            reload: true,
            address: "http://127.0.0.1:4646".into(),
            token_file: None,
            ca: None,
            cert: None,
            key: None,
            cni_config_dir: "/opt/cni/config".into(),
            cni_bin_dir: "/opt/cni/bin".into(),
            // Next to Nomad's own bridge.
            subnet: Ipv4Net::new_assert(Ipv4Addr::new(172, 26, 96, 0), 20),
        }
    }
}

impl Nomad {
    pub(super) fn check(mut self, base: &std::path::Path) -> anyhow::Result<Nomad> {
        let url = self.address.parse::<Uri>().unwrap_or_default();
        ensure!(
            matches!(url.scheme_str(), Some("http" | "https")) && !self.address.contains('@'),
            "nomad.address is invalid: expected a URL such as http://127.0.0.1:4646"
        );
        ensure!(
            url.scheme_str() == Some("http") || self.ca.is_some(),
            "nomad.address is {url}: expected nomad.ca too"
        );
        ensure!(
            self.cert.is_some() == self.key.is_some(),
            "only one of nomad.cert and nomad.key is set: expected both"
        );
        ensure!(
            self.subnet == self.subnet.trunc() && (8..=28).contains(&self.subnet.prefix_len()),
            "nomad.subnet is {}: expected a subnet such as 172.26.96.0/20, from /8 to /28",
            self.subnet
        );
        for path in [&mut self.token_file, &mut self.ca, &mut self.cert, &mut self.key].into_iter().flatten()
        {
            *path = base.join(&path);
        }
        Ok(self)
    }
}

/// The Kubernetes node on this host.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Kubernetes {
    /// Which namespaces may join which network, as in `["shop=prod,staging"]`. Use the same list on all nodes.
    #[schemars(with = "Vec<String>")]
    pub networks: Vec<NamespaceGrant>,
    /// Credentials that may read this node's pods. `warren up` finds the kubelet's.
    pub kubeconfig: Option<PathBuf>,
    /// Name of this node. `warren up` takes it from the credentials.
    pub node: Option<String>,
    /// Directory of the cluster's CNI plugin list. `warren up` asks containerd, or finds the usual ones.
    pub cni_config_dir: Option<PathBuf>,
    /// Directory of the cluster's CNI plugins, if containerd does not say. Default: each usual one that has the list's first plugin.
    pub cni_bin_dir: Option<PathBuf>,
}

impl Kubernetes {
    pub(super) fn check(self) -> anyhow::Result<Kubernetes> {
        for (at, NamespaceGrant { network, .. }) in self.networks.iter().enumerate() {
            let is_first = self.networks[..at].iter().all(|other| other.network != *network);
            ensure!(
                is_first,
                "kubernetes.networks has {network} twice: expected one list, as in {network}=prod,staging"
            );
        }
        for (key, path) in [
            ("kubeconfig", &self.kubeconfig),
            ("cni_config_dir", &self.cni_config_dir),
            ("cni_bin_dir", &self.cni_bin_dir),
        ] {
            ensure!(
                path.as_ref().is_none_or(|path| path.is_absolute()),
                "kubernetes.{key} is relative: expected an absolute path"
            );
        }
        Ok(self)
    }
}

/// The namespaces whose pods may join a network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NamespaceGrant {
    /// The network.
    pub network: Name,
    /// The apps of all but the first have their namespace in their name.
    pub namespaces: Vec<String>,
}

impl FromStr for NamespaceGrant {
    type Err = String;

    fn from_str(text: &str) -> Result<NamespaceGrant, String> {
        let (network, namespaces) =
            text.split_once('=').ok_or("expected a network and its namespaces, as in shop=prod,staging")?;
        let namespaces = Vec::from_iter(namespaces.split(',').map(|name| name.trim().to_owned()));
        let is_label = |name: &str| {
            (1..=63).contains(&name.len())
                && name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        };
        if let Some(name) = namespaces.iter().find(|name| !is_label(name)) {
            return Err(format!("{name:?} is not a namespace; list each by name, as in shop=prod,staging"));
        }
        Ok(NamespaceGrant {
            network: network.trim().parse().map_err(|error| format!("{error}"))?,
            namespaces,
        })
    }
}

impl fmt::Display for NamespaceGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.network, self.namespaces.join(","))
    }
}

impl TryFrom<String> for NamespaceGrant {
    type Error = String;

    fn try_from(text: String) -> Result<NamespaceGrant, String> {
        text.parse()
    }
}

impl From<NamespaceGrant> for String {
    fn from(grant: NamespaceGrant) -> String {
        grant.to_string()
    }
}
