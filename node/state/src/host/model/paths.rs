//! What this host has found out about its paths. It is stored, so that a restart changes no path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use gossip::id::HostId;
use gossip::stand_in::is_private;
use serde::{Deserialize, Serialize};

/// What this host has found out about its paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LearnedPaths {
    /// Where remote hosts have reached this one: one address for each family.
    pub reached_at: Vec<SocketAddr>,
    /// The `name:port` by which one has last reached it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whether VXLAN reaches a host, for those hosts where probes have found the opposite of the default.
    pub vxlan: BTreeMap<HostId, bool>,
    /// The hosts that have joined in reverse, each with the address or name at which this host calls it. They cannot
    /// dial this host, and the view forgets them after a day of silence.
    pub called: BTreeMap<HostId, String>,
    /// Where this host last had a direct link to each host that only a relay can find.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub former: BTreeMap<HostId, SocketAddr>,
    /// The hosts whose containers answer although their agent is down.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without_agent: BTreeSet<HostId>,
}

impl LearnedPaths {
    /// Whether this address would be news. A private address does not replace a public one, which more hosts reach.
    pub fn is_news(&self, address: SocketAddr) -> bool {
        let known = self.reached_at.iter().find(|at| at.is_ipv6() == address.is_ipv6());
        known.is_none_or(|known| *known != address && (is_private(known.ip()) || !is_private(address.ip())))
    }

    /// Replaces the address of this one's family.
    pub fn set_reached_at(&mut self, address: SocketAddr) {
        self.reached_at.retain(|at| at.is_ipv6() != address.is_ipv6());
        self.reached_at.push(address);
    }
}
