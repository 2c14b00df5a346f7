//! Where a device calls this host. Pure.

use std::net::{IpAddr, SocketAddr};

use gossip::stand_in::is_private;
use node_agent::AgentState;
use node_state::config::Config;
use node_state::error::Error;
use node_state::text::quotable;

/// The addresses at which this host may be reached, the most likely first.
pub(super) fn own_addresses(config: &Config, state: &AgentState) -> Vec<IpAddr> {
    let mut addresses = Vec::from_iter(config.relay.addresses.iter().map(SocketAddr::ip));
    addresses.extend(config.underlay.public);
    addresses.push(config.underlay.address);
    addresses.extend(state.journal.host.paths.reached_at.iter().map(SocketAddr::ip));
    // Many mobile networks and hotels have only IPv4.
    addresses.sort_by_key(|address| (is_private(*address), address.is_ipv6()));
    addresses
}

/// The address for a guest without `--endpoint`.
pub(super) fn detect(config: &Config, state: &AgentState) -> Result<IpAddr, Error> {
    let address = own_addresses(config, state)[0];
    if config.is_remote() && is_private(address) {
        return Err(Error::invalid(format!("{} is behind NAT, so a device cannot call it", config.host)).hint(format!(
            "add the guest on a host with a public address, through which it reaches this host's containers too; or \
             forward UDP port {} on the router, and name the router with --endpoint",
            config.guests.port
        )));
    }
    Ok(address)
}

/// Reads `HOST[:PORT]`, and returns it as WireGuard's files have it.
pub(super) fn parse(text: &str, default_port: u16) -> Result<String, Error> {
    let text = text.trim().to_ascii_lowercase();
    let bare_address = text.trim_start_matches('[').trim_end_matches(']').parse();
    let address = bare_address.map(|ip| SocketAddr::new(ip, default_port)).or_else(|_| text.parse());

    let endpoint = match address {
        Ok(address) => is_callable(address).then(|| address.to_string()),
        Err(_) => with_name(&text, default_port),
    };
    endpoint.ok_or_else(|| {
        Error::invalid(quotable(&format!("a device cannot call the endpoint {text:?}"))).hint(
            "write a DNS name without `_`, or an address, with an optional port: vpn.example.com, 192.0.2.1:51900 or \
             [2001:db8::1]:51900",
        )
    })
}

fn is_callable(address: SocketAddr) -> bool {
    address.port() != 0 && !address.ip().is_unspecified() && !address.ip().is_multicast()
}

fn with_name(text: &str, default_port: u16) -> Option<String> {
    let mut parts = text.splitn(2, ':');
    let name = parts.next()?.trim_end_matches('.');
    let port = parts.next().map_or(Ok(default_port), str::parse).ok()?;
    (port != 0 && is_host_name(name)).then(|| format!("{name}:{port}"))
}

/// Android refuses a file with any other name.
pub(super) fn is_host_name(name: &str) -> bool {
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    name.len() <= 253 && !is_numeric && name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.trim_matches('-') == label
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_people_write_them() {
        for [text, endpoint] in [
            [" VPN.Example.com. ", "vpn.example.com:51900"],
            ["vpn.example.com:443", "vpn.example.com:443"],
            ["192.0.2.1", "192.0.2.1:51900"],
            ["2001:db8::1", "[2001:db8::1]:51900"],
            ["[2001:db8::1]", "[2001:db8::1]:51900"],
            ["[2001:db8::1]:53", "[2001:db8::1]:53"],
        ] {
            assert_eq!(parse(text, 51900).unwrap(), endpoint);
        }

        for text in [
            "",
            "a_b.lan",
            "a:0",
            "a:",
            "a:65536",
            "0.0.0.0",
            "192.0.2",
            "https://a",
            "a\nPostUp = id",
            "a..b",
        ] {
            assert!(parse(text, 51900).is_err(), "{text}");
        }
    }
}
