//! The section `[catalog]`.

use anyhow::{Context as _, bail};
use gossip::Limit;
use gossip::id::HostId;
use schemars::JsonSchema;
use serde::Deserialize;

use super::lists;

/// Which labels this host shares, and with whom.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CatalogSettings {
    /// The labels of this host's containers that the catalog shows, besides Compose's project and service. A final `*` stands
    /// for any text, and case is ignored.
    #[serde(deserialize_with = "lists::words")]
    pub labels: Vec<String>,
    /// Limited hosts with which this host exchanges labels. Their labels can then change any route of this host's proxies.
    #[serde(deserialize_with = "lists::words")]
    pub limited_hosts: Vec<String>,
}

impl Default for CatalogSettings {
    fn default() -> CatalogSettings {
        let labels = ["traefik.*", "caddy*", "prometheus*"];
        CatalogSettings { labels: labels.map(str::to_owned).into(), limited_hosts: Vec::new() }
    }
}

impl CatalogSettings {
    pub(super) fn check(self) -> anyhow::Result<CatalogSettings> {
        for pattern in &self.labels {
            if pattern.strip_suffix('*').unwrap_or(pattern).contains(['*', '=']) {
                bail!(
                    "catalog.labels has {pattern:?}: expected a label's key, or its start and a final `*`, such as \"traefik.*\""
                );
            }
        }
        for host in &self.limited_hosts {
            host.parse::<HostId>().context("catalog.limited_hosts")?;
        }
        Ok(self)
    }

    /// Whether the label with this key is shared. Case is ignored, so that a proxy that ignores it misses no label.
    pub fn shares(&self, key: &str) -> bool {
        self.labels.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(start) => {
                key.get(..start.len()).is_some_and(|its_start| its_start.eq_ignore_ascii_case(start))
            }
            None => key.eq_ignore_ascii_case(pattern),
        })
    }

    /// Whether this host exchanges labels with another one.
    pub fn trusts(&self, host: &HostId, limit: &Limit) -> bool {
        !limit.is_set() || self.limited_hosts.iter().any(|name| name == host.as_str())
    }
}
