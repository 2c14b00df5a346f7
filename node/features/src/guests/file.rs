//! The file for a device's WireGuard app. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gossip::record::NetworkRecord;
use netplumb::state::{GUEST_MTU, PrivateKey, PublicKey};
use node_state::host::model::Guest;

use super::endpoint::is_host_name;

/// How often an idle device sends a packet. That keeps its NAT open, and shows that it is connected.
pub(super) const KEEPALIVE_S: u64 = 25;

/// The file has only keys that all of WireGuard's apps accept.
pub(super) fn text(
    guest: &Guest,
    device_key: &PrivateKey,
    gate_key: PublicKey,
    networks: &[NetworkRecord],
) -> String {
    let mut lines = vec![
        "[Interface]".to_owned(),
        format!("PrivateKey = {}", STANDARD.encode(device_key.0)),
        format!("Address = {}/32", guest.address()),
    ];
    if guest.has_dns {
        let mut entries = vec![guest.gateway.to_string()];
        entries.extend(search_domains(networks));
        lines.push(format!("DNS = {}", entries.join(", ")));
    }

    // Even without DNS, the gateway sends ICMP errors.
    let mut routes = vec![format!("{}/32", guest.gateway)];
    routes.extend(guest.networks.iter().map(|network| network.subnet.to_string()));
    lines.extend([
        format!("MTU = {GUEST_MTU}"),
        String::new(),
        "[Peer]".to_owned(),
        format!("PublicKey = {gate_key}"),
        format!("Endpoint = {}", guest.endpoint),
        format!("AllowedIPs = {}", routes.join(", ")),
        format!("PersistentKeepalive = {KEEPALIVE_S}\n"),
    ]);
    lines.join("\n")
}

/// NetworkManager sends only the queries for these domains through the tunnel. Devices search them in this order, so the
/// private ones come first.
fn search_domains(networks: &[NetworkRecord]) -> Vec<String> {
    let private = networks.iter().map(private_domain);
    let listed = networks.iter().flat_map(NetworkRecord::domains).map(ToString::to_string);

    let mut domains = Vec::new();
    for domain in private.chain(listed.filter(|domain| is_host_name(domain))) {
        if !domains.contains(&domain) {
            domains.push(domain);
        }
    }
    domains
}

fn private_domain(network: &NetworkRecord) -> String {
    let own = network.name.as_ref().map(|name| format!("{name}.internal"));
    own.filter(|domain| is_host_name(domain)).unwrap_or("internal".to_owned())
}
