//! Name, type, labels and help of every metric.

use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::MetricType::{Counter, Gauge, Histogram};

/// A metric, as it is scraped and as the reference describes it.
#[derive(Debug)]
pub(crate) struct Family {
    /// The metric's name, without the prefix `warren_`.
    pub name: &'static str,
    pub kind: MetricType,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

const fn family(
    name: &'static str,
    kind: MetricType,
    labels: &'static [&'static str],
    help: &'static str,
) -> Family {
    Family { name, kind, labels, help }
}

const APP: &[&str] = &["network", "app", "type"];
const EDGE: &[&str] = &["network", "from_app", "from_type", "app", "type"];

/// All metrics, sorted by name.
pub(crate) const FAMILIES: &[Family] = &[
    family("addresses", Gauge, &["network", "state"], "Addresses in a network by state"),
    family(
        "app_connections_active",
        Gauge,
        APP,
        "Established TCP connections to an app's members on this host",
    ),
    family(
        "app_connections_refused_total",
        Counter,
        APP,
        "TCP connections that an app's members on this host refused",
    ),
    family(
        "app_connections_total",
        Counter,
        APP,
        "TCP connections that an app's members on this host accepted",
    ),
    family(
        "app_members",
        Gauge,
        APP,
        "Ready members on this host, for apps that are listening or have had clients",
    ),
    family(
        "app_members_approximate",
        Gauge,
        &["network", "app", "type", "reason"],
        "Members whose traffic in the last minute was `sampled` and extrapolated, or partly `missed`",
    ),
    family(
        "app_request_duration_seconds",
        Histogram,
        APP,
        "Time from an HTTP request to the first byte of its response, in seconds",
    ),
    family(
        "app_requests_total",
        Counter,
        &["network", "app", "type", "status"],
        "HTTP requests to an app's members on this host, by status: 1xx to 5xx, or none",
    ),
    family("attach_duration_seconds", Histogram, &["source"], "Duration of attaches, in seconds"),
    family("attach_failures_total", Counter, &[], "Attaches that failed"),
    family(
        "audit_duration_seconds",
        Histogram,
        &[],
        "Duration of the periodic checks of kernel state, in seconds",
    ),
    family("build_info", Gauge, &["version"], "The running version"),
    family(
        "certificate_expiry_timestamp_seconds",
        Gauge,
        &[],
        "When this host's certificate expires, in seconds since 1970",
    ),
    family("claims", Gauge, &["kind", "state"], "Claims in the region by kind of resource and state"),
    family("conflicts_total", Counter, &["kind"], "Resources that this host lost to another host's claim"),
    family(
        "convergence_duration_seconds",
        Histogram,
        &[],
        "Time from publishing a member until another host has it in its kernel, in seconds",
    ),
    family("dns_queries_dropped_total", Counter, &["reason"], "DNS queries without a reply, by reason"),
    family(
        "dns_queries_forwarded_total",
        Counter,
        &["outcome"],
        "DNS queries forwarded to upstreams, by outcome",
    ),
    family("dns_queries_total", Counter, &["network", "rcode", "transport"], "DNS queries answered"),
    family("dns_query_duration_seconds", Histogram, &[], "Time from a DNS query to its reply, in seconds"),
    family("draining", Gauge, &[], "1 while this host is drained"),
    family(
        "drift_total",
        Counter,
        &["kind"],
        "Kernel objects that another program changed and the agent repaired",
    ),
    family(
        "edge_bytes_total",
        Counter,
        &["network", "from_app", "from_type", "app", "type", "direction"],
        "Bytes that servers on this host received from their clients (in) or sent to them (out)",
    ),
    family("edge_connections_refused_total", Counter, EDGE, "Refused TCP connections, by client and server"),
    family("edge_connections_total", Counter, EDGE, "Accepted TCP connections, by client and server"),
    family("edge_requests_total", Counter, EDGE, "HTTP requests, by client and server"),
    family("engine_objects", Gauge, &["kind"], "Interfaces and DNS listeners that the engine holds"),
    family("engine_restarts_total", Counter, &[], "Restarts of the engine"),
    family("engine_up", Gauge, &[], "1 while the engine is responding"),
    family("engine_uptime_seconds", Gauge, &[], "How long the engine has been running, in seconds"),
    family("findings", Gauge, &["code", "severity"], "Problems and warnings in `warren status`, by code"),
    family("gossip_bytes_total", Counter, &["direction", "kind"], "Bytes of gossip messages"),
    family(
        "gossip_connections_rejected_total",
        Counter,
        &["reason"],
        "Gossip connections rejected, by reason",
    ),
    family(
        "gossip_handshakes_total",
        Counter,
        &["outcome"],
        "Incoming gossip connections: handshake begun, address validation requested, or ignored",
    ),
    family(
        "gossip_messages_dropped_total",
        Counter,
        &["kind"],
        "Gossip messages dropped because a queue was full",
    ),
    family("gossip_messages_malformed_total", Counter, &["kind"], "Malformed gossip messages"),
    family("gossip_messages_total", Counter, &["direction", "kind"], "Gossip messages"),
    family("gossip_pushes_total", Counter, &["outcome"], "Received frames with records, by outcome"),
    family(
        "gossip_seals_invalid_total",
        Counter,
        &["kind"],
        "Received records with an invalid seal, by kind of message",
    ),
    family(
        "gossip_short_digests_total",
        Counter,
        &["outcome"],
        "Short gossip digests received: `matched`, or `mismatched` and repeated in full, as is normal after a change",
    ),
    family("gossip_snapshots_total", Counter, &["outcome"], "Snapshots requested or served, by outcome"),
    family("guest_drops_total", Counter, &["reason"], "Packets dropped at the guests' port, by reason"),
    family("guest_receive_bytes_total", Counter, &["guest"], "Bytes received from a guest's device"),
    family("guest_transmit_bytes_total", Counter, &["guest"], "Bytes sent to a guest's device"),
    family("guests", Gauge, &["state"], "This host's guests by state"),
    family("hosts", Gauge, &["liveness"], "Hosts in the region by liveness"),
    family("journal_unsaved_changes", Gauge, &[], "Journal changes that are not saved to disk"),
    family("key_rotations_total", Counter, &[], "Rotations of members' WireGuard keys"),
    family(
        "line_bad",
        Gauge,
        &["peer"],
        "1 if the line to a host loses packets or keeps failing; for the 16 worst lines",
    ),
    family(
        "line_loss_ratio",
        Gauge,
        &["peer"],
        "Share of the round trips to a host that probes have lost; for the 16 worst lines",
    ),
    family(
        "line_rtt_seconds",
        Gauge,
        &["peer"],
        "Round-trip time to a host's agent, in seconds; for the 16 worst lines",
    ),
    family(
        "lines",
        Gauge,
        &["state"],
        "Lines to the hosts that share a network with this one: `good` or `bad`",
    ),
    family(
        "link_bytes_total",
        Counter,
        &["direction"],
        "Bytes of containers' packets on links: `in`, `out`, or `relayed` for other hosts",
    ),
    family("link_drops_total", Counter, &["reason"], "Packets that links have dropped, by reason"),
    family("members", Gauge, &["network"], "Ready members on this host"),
    family("networks", Gauge, &[], "Networks in the region"),
    family("paths", Gauge, &["kind"], "Other live hosts by their path: `vxlan`, `direct`, `relay` or `none`"),
    family(
        "reconcile_duration_seconds",
        Histogram,
        &[],
        "Duration of reconciliations that changed the kernel, in seconds",
    ),
    family("reconcile_ops_total", Counter, &["kind", "outcome"], "Kernel operations by kind and outcome"),
    family(
        "records_rejected_total",
        Counter,
        &["reason"],
        "Malformed records from other hosts that were skipped",
    ),
    family("records_unpublished", Gauge, &[], "Records of this host that could not be published"),
    family(
        "rules_denied_total",
        Counter,
        &["network", "app", "type", "mode"],
        "Connection attempts and datagrams to an app's members on this host that no rule allows",
    ),
    family(
        "wireguard_handshake_age_seconds",
        Gauge,
        &["network"],
        "Age of the oldest WireGuard session, in seconds",
    ),
    family("wireguard_receive_bytes_total", Counter, &["network"], "Bytes received from WireGuard peers"),
    family("wireguard_transmit_bytes_total", Counter, &["network"], "Bytes sent to WireGuard peers"),
];

/// Looks up a metric by name. An unlisted metric has no help text and fails a debug assertion.
pub(super) fn by_name(name: &str) -> &'static Family {
    static UNKNOWN: Family = family("unknown", Gauge, &[], "");
    let found = FAMILIES.iter().find(|family| family.name == name);
    debug_assert!(found.is_some(), "metrics/families.rs does not describe {name}");
    found.unwrap_or(&UNKNOWN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_sorted_and_counters_end_in_total() {
        assert!(FAMILIES.is_sorted_by(|a, b| a.name < b.name));
        for family in FAMILIES {
            assert_eq!(family.name.ends_with("_total"), matches!(family.kind, Counter), "{}", family.name);
        }
    }
}
