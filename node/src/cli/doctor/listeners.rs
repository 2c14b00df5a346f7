//! Checks the firewall for the ports that no probe between the hosts tries.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use node_features::forwards::ForwardRow;
use node_state::config::Config;
use node_state::host::model::{ForwardCommand, PortAddress};

use super::checks::{self, CheckResult};
use crate::setup::firewall::{Access, Firewall, HostPort};
use crate::setup::guests;

/// One result for each listener that is blocked.
pub(super) fn blocked(config: &Config, forwards: &[ForwardRow]) -> Vec<CheckResult> {
    let mut results = Vec::new();
    results.extend(check(
        config,
        config.http.ip(),
        HostPort::Tcp(config.http.port()),
        "the metrics and the status page",
    ));
    if let Some(address) = config.relay.tcp_listen {
        results.extend(check(
            config,
            address.ip(),
            HostPort::Tcp(address.port()),
            "hosts whose network blocks UDP",
        ));
    }

    if !guests::names(config).is_empty() {
        results.extend(check(
            config,
            Ipv4Addr::UNSPECIFIED.into(),
            HostPort::Udp(config.guests.port),
            "guests",
        ));
    }

    let on_host = forwards.iter().filter(|row| row.forward.command == ForwardCommand::Forward);
    for forwarded in on_host.flat_map(|row| &row.forward.ports) {
        if let PortAddress::Ip { host, port } = &forwarded.listen
            && let Ok(address) = host.parse()
        {
            let port = if forwarded.udp { HostPort::Udp(*port) } else { HostPort::Tcp(*port) };
            results.extend(check(config, address, port, &format!("the forward to {}", forwarded.target)));
        }
    }
    results
}

/// A listener on all addresses is checked at that of the underlay.
fn check(config: &Config, address: IpAddr, port: HostPort, purpose: &str) -> Option<CheckResult> {
    if address.is_loopback() {
        return None;
    }
    let firewall =
        if address.is_unspecified() { Firewall::of_host(config) } else { Firewall::at(Some(address)) };
    let blockage = firewall?.blockage(&[port], &BTreeSet::new(), Access::Restricted)?;

    let is_open_elsewhere = address.is_unspecified() && is_open_on_chosen_interfaces(port);
    Some(checks::blocked_listener(&blockage, purpose, is_open_elsewhere))
}

fn is_open_on_chosen_interfaces(port: HostPort) -> bool {
    let Some(firewall) = Firewall::at(None) else { return false };
    let unknown_clients = BTreeSet::new();
    firewall.blockage(&[port], &unknown_clients, Access::Restricted).is_none()
        && firewall.blockage(&[port], &unknown_clients, Access::Open).is_some()
}
