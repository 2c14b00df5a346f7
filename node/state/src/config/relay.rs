//! The section `[relay]`.

use std::net::{Ipv6Addr, SocketAddr};

use anyhow::bail;
use gossip::record::RELAY_ADDRESSES_MAX;
use schemars::JsonSchema;
use serde::Deserialize;

use super::lists;

/// What this host does for remote hosts.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Relay {
    /// Whether this host passes on packets between hosts that cannot reach each other. It does so only once it knows an
    /// address for that.
    pub enabled: bool,
    /// Where hosts from outside reach this one: one IPv4 and one IPv6 address at most, with `:port` unless that is 7946.
    /// Default: `underlay.public`, or the address at which a remote host has reached this one.
    #[serde(deserialize_with = "lists::agents")]
    #[schemars(with = "Vec<String>")]
    pub addresses: Vec<SocketAddr>,
    /// The most that this host passes on for others, in Mbit/s. Default: no limit.
    pub mbit_max: Option<u32>,
    /// TCP port at which hosts reach this one from networks that block UDP, such as 443. Default: none.
    pub tcp_port: Option<u16>,
    /// Address and port to listen on, if a proxy or a router passes `relay.tcp_port` on. Default: all addresses, with that
    /// port.
    pub tcp_listen: Option<SocketAddr>,
}

impl Default for Relay {
    fn default() -> Relay {
        Relay { enabled: true, addresses: Vec::new(), mbit_max: None, tcp_port: None, tcp_listen: None }
    }
}

impl Relay {
    /// Checks the section. `public` is the default for its address family.
    pub(super) fn check(mut self, public: Option<SocketAddr>) -> anyhow::Result<Relay> {
        if self.mbit_max == Some(0) {
            bail!("relay.mbit_max is 0: expected 1 or more; to relay nothing, set relay.enabled to false");
        }
        if self.tcp_port == Some(0) || self.tcp_listen.is_some_and(|at| at.port() == 0) {
            bail!(
                "relay.tcp_port or relay.tcp_listen has the port 0: expected 1 to 65535; to use no TCP, remove both"
            );
        }
        if self.tcp_listen.is_some() && self.tcp_port.is_none() {
            bail!("relay.tcp_listen is set: expected relay.tcp_port too, the port that other hosts dial");
        }
        self.tcp_port = self.tcp_port.filter(|_| self.enabled);
        self.tcp_listen =
            self.tcp_port.map(|port| self.tcp_listen.unwrap_or((Ipv6Addr::UNSPECIFIED, port).into()));
        let is_unusable =
            |at: &&SocketAddr| at.ip().is_multicast() || !netplumb::netlink::is_reachable(at.ip());
        if let Some(address) = self.addresses.iter().find(is_unusable) {
            bail!("relay.addresses has {address}: expected an address at which other hosts reach this one");
        }
        if self.addresses.len() > RELAY_ADDRESSES_MAX
            || matches!(self.addresses[..], [a, b] if a.is_ipv6() == b.is_ipv6())
        {
            bail!(
                "relay.addresses has several addresses of one family: expected one IPv4 and one IPv6 address at most"
            );
        }
        self.addresses = self.with_learned(public.as_slice());
        Ok(self)
    }

    /// The addresses to publish: the configured ones, and for other families those that this host has learned.
    pub(crate) fn with_learned(&self, learned: &[SocketAddr]) -> Vec<SocketAddr> {
        let is_new = |at: &&SocketAddr| self.addresses.iter().all(|set| set.is_ipv6() != at.is_ipv6());
        self.addresses.iter().chain(learned.iter().filter(is_new)).copied().filter(|_| self.enabled).collect()
    }
}
