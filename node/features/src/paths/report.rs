//! Describes the paths to other hosts, and why they are no better. Pure.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use gossip::View;
use gossip::id::HostId;
use gossip::quic::{LinkRoute, LinkSocket};
use gossip::view::Host;
use node_state::host::projection::{Carrier, LocalHost};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::plan::share_network;
use super::port_probe::PortProbe;

/// What carries containers' packets to a host, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// The kernel's VXLAN.
    Vxlan,
    /// A link between the two agents.
    Direct,
    /// The links of both agents to a relay.
    Relay,
    /// Nothing.
    None,
}

/// The name in JSON.
impl fmt::Display for PathKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The path from one host to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PathDetail {
    /// What carries containers' packets.
    pub kind: PathKind,
    /// The relay, if there is one on the path.
    #[schemars(with = "Option<schema::HostId>")]
    pub relay: Option<HostId>,
    /// Whether this host's link runs over TCP, because UDP gets no answer.
    #[serde(default)]
    pub tcp: bool,
    /// Where the other end of a link is, as seen by this host or by the relay.
    pub address: Option<SocketAddr>,
    /// The round-trip time between the agents, in microseconds; null if they have no connection.
    pub rtt_us: Option<u64>,
    /// Why no better path is used.
    pub reason: Option<String>,
    /// What would give the hosts a better path.
    pub hint: Option<String>,
}

/// What probes have measured of the line to a host that shares a network with this one.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct LineDetail {
    /// The share of round trips that were lost, from 0 to 1. It is 0 if no probe has lost a packet for two minutes. A bad
    /// line keeps its last bad figure until it counts as steady.
    pub loss: f64,
    /// How often the line has failed altogether in the last two minutes.
    pub outages: u32,
    /// Why the line is bad; null if it is not.
    pub fault: Option<LineFault>,
    /// Whether calls avoid the host because of that. They do not if the lines to other hosts are no better.
    pub avoided: bool,
}

/// What makes a line bad.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LineFault {
    /// It loses packets.
    Loss,
    /// It keeps failing and coming back.
    Flapping,
}

impl LineDetail {
    /// The loss for people, such as `19 %`.
    pub fn loss_text(&self) -> String {
        format!("{:.0} %", 100.0 * self.loss)
    }

    /// What a bad line does, such as "loses 19 % of the round trips".
    pub fn symptom(&self) -> Option<String> {
        match self.fault? {
            LineFault::Loss => Some(format!("loses {} of the round trips", self.loss_text())),
            LineFault::Flapping => Some("keeps failing and coming back".to_owned()),
        }
    }
}

impl PathDetail {
    /// Whether a link carries the packets.
    pub fn is_link(&self) -> bool {
        matches!(self.kind, PathKind::Direct | PathKind::Relay)
    }

    /// The reason and the hint, as one sentence.
    pub fn advice(&self) -> String {
        [&self.reason, &self.hint].into_iter().flatten().cloned().collect::<Vec<_>>().join(": ")
    }
}

/// Such as `relay cloud`.
impl fmt::Display for PathDetail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(f)?;
        self.relay.iter().try_for_each(|relay| write!(f, " {relay}"))?;
        f.write_str(if self.tcp { " (tcp)" } else { "" })
    }
}

/// What the transport and the probes know about a host.
pub(super) struct Sighting {
    pub(super) route: Option<LinkRoute>,
    pub(super) gossip_rtt: Option<Duration>,
    pub(super) fault: Option<PortProbe>,
}

pub(super) fn describe(
    view: &View,
    here: &LocalHost,
    (id, host): (&HostId, &Host),
    seen: Sighting,
) -> PathDetail {
    let carrier = here.links.carrier(here.vtep, id, host);
    let route = seen.route.as_ref().filter(|_| matches!(carrier, Some(Carrier::Link(_))));
    let kind = match (carrier, route) {
        (Some(Carrier::Vxlan(_)), _) => PathKind::Vxlan,
        (_, Some(LinkRoute { relay: None, .. })) => PathKind::Direct,
        (_, Some(_)) => PathKind::Relay,
        (_, None) => PathKind::None,
    };
    let (reason, hint) = match kind {
        PathKind::Vxlan => (None, None),
        _ if here.links.is_remote_pair(host) => {
            let (reason, hint) = why_remote(view, here, (id, host), route);
            (Some(reason), hint)
        }
        _ => {
            let unknown = || (format!("VXLAN does not reach {id}"), "run `warren doctor`".to_owned());
            Some(seen.fault.and_then(|probe| probe.fault(id)).unwrap_or_else(unknown)).unzip()
        }
    };
    let rtt = seen.route.as_ref().map(|route| route.rtt).or(seen.gossip_rtt);
    PathDetail {
        kind,
        relay: route.and_then(|route| route.relay.clone()),
        tcp: route.is_some_and(|route| route.socket == LinkSocket::Tcp),
        address: route.map(|route| route.address),
        rtt_us: rtt.and_then(|rtt| rtt.as_micros().try_into().ok()),
        reason,
        hint,
    }
}

/// Why a pair with a remote host has no better path than this route, and what would help.
fn why_remote(
    view: &View,
    here: &LocalHost,
    (id, host): (&HostId, &Host),
    route: Option<&LinkRoute>,
) -> (String, Option<String>) {
    let own = &here.host;
    if !here.links.is_possible(host) {
        let lacking = if here.links.is_on { id } else { own };
        let hint = "upgrade warren there, and leave `underlay.links` on".to_owned();
        return (format!("{lacking} has no links, which remote hosts need"), Some(hint));
    }
    let Some(route) = route else {
        let hint =
            "check its agent, and that both hosts reach a relay that has `relay.enabled` on".to_owned();
        return (format!("no link and no relay reaches {id}"), Some(hint));
    };
    if route.socket == LinkSocket::Tcp {
        let other = route.relay.as_ref().unwrap_or(id);
        (
            format!("UDP does not pass between {own} and {other}"),
            Some("allow it in the firewalls of both".to_owned()),
        )
    } else if host.records.host.vtep.is_ipv6() != here.vtep.address.is_ipv6() {
        (format!("{own} and {id} use different address families"), None)
    } else if route.is_untranslated {
        let hint = format!("allow UDP {} between them", host.records.host.port);
        (format!("VXLAN does not pass between {own} and {id}"), Some(hint))
    } else if route.relay.is_none() {
        (format!("VXLAN cannot pass the NAT between {own} and {id}"), None)
    } else if !share_network(view, own, host) {
        (format!("{own} and {id} have no common network, and need no direct link"), None)
    } else if let Some(address) = host.relay_addresses().first() {
        (format!("{id} does not answer at {address}"), Some("forward and allow that UDP port".to_owned()))
    } else {
        let hint = "forward UDP 7946 to either host, and run `warren up --relay PUBLIC-ADDRESS` there";
        (
            format!("neither {own} nor {id} can dial the other, and hole punching has failed"),
            Some(hint.into()),
        )
    }
}
