//! Docker's options for networks and endpoints: those that warren honours, and warnings about the others. Pure.

use std::net::Ipv4Addr;

use gossip::id::IfnamePrefix;

use super::engine::{EndpointSettings, NETWORK, Network};

/// The network option for the start of its interfaces' names.
pub(super) const IFNAME_PREFIX: &str = "com.docker.network.container_iface_prefix";
/// The endpoint option for the interface's name. Compose sets it for `interface_name`.
pub(super) const IFNAME: &str = "com.docker.network.endpoint.ifname";
/// The endpoint option that Docker applies itself.
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";
/// Network options that Docker adds itself.
const FAMILIES: [&str; 2] = ["com.docker.network.enable_ipv4", "com.docker.network.enable_ipv6"];

/// The prefix that comes closest to an interface's name. A plugin can choose only a prefix, to which Docker appends the
/// lowest free number.
pub(super) fn prefix_for(ifname: &str) -> Option<IfnamePrefix> {
    ifname.strip_suffix('0').unwrap_or(ifname.trim_end_matches(|c: char| c.is_ascii_digit())).parse().ok()
}

/// The options of a Docker network that have no effect.
pub(crate) fn of_network(network: &Network) -> Vec<String> {
    let mut ignored = Vec::new();
    for (key, value) in &network.options {
        let why = match key.as_str() {
            key if key == NETWORK || FAMILIES.contains(&key) => continue,
            IFNAME_PREFIX if value.parse::<IfnamePrefix>().is_ok() => continue,
            IFNAME_PREFIX => "a prefix is a letter and up to 11 more letters or digits",
            "com.docker.network.driver.mtu" => "the region's smallest underlay decides the MTU",
            _ => "warren has no such option",
        };
        ignored.push(format!("--opt {key}: {why}"));
    }
    let pool = &network.ipam.config[0];
    let gateway = pool["Gateway"].as_str().and_then(|text| text.split('/').next()?.parse::<Ipv4Addr>().ok());
    if gateway.is_some_and(|gateway| network.subnet().is_some_and(|subnet| subnet.network() != gateway)) {
        ignored.push("--gateway: a private network has no gateway".to_owned());
    }
    if pool["AuxiliaryAddresses"].as_object().is_some_and(|addresses| !addresses.is_empty()) {
        ignored.push("--aux-address: any host may give that address to a container".to_owned());
    }
    let sentence = |ignored| {
        format!("the Docker network {} ignores {ignored}. Create it without that option", network.name)
    };
    ignored.into_iter().map(sentence).collect()
}

/// The options of a running container's endpoint that do not have the effect that they have on a bridge. `ifname` is
/// the name that its interface got. `is_local` says whether a container on this host has a name.
pub(crate) fn of_endpoint(
    settings: &EndpointSettings,
    ifname: &str,
    is_local: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (key, value) in &settings.driver_opts {
        warnings.push(match key.as_str() {
            SYSCTLS => continue,
            IFNAME if value == ifname => continue,
            IFNAME => format!(
                "its interface is {ifname}, not {value}, because Docker numbers the interfaces of network plugins. A name \
                 that ends in 0 is exact from the container's next start"
            ),
            _ => format!("warren has no option {key}. Remove it from --driver-opt (in Compose: driver_opts)"),
        });
    }
    if settings.addresses["LinkLocalIPs"].as_array().is_some_and(|addresses| !addresses.is_empty()) {
        warnings.push(
            "no container can reach its link-local address. Use --ip instead of --link-local-ip".to_owned(),
        );
    }
    for (target, alias) in settings.links.iter().filter_map(|link| link.split_once(':')) {
        if target != alias && !is_local(target.trim_start_matches('/')) {
            warnings.push(format!(
                "{alias} does not resolve, because --link works only for containers on this host. Start {target} with \
                 --network-alias {alias}"
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_name_becomes_the_prefix_that_docker_completes_to_it() {
        for (ifname, prefix) in [
            ("eth0", Some("eth")),
            ("net10", Some("net1")),
            ("eth1", Some("eth")),
            ("lan", Some("lan")),
            ("0", None),
        ] {
            assert_eq!(prefix_for(ifname).as_ref().map(IfnamePrefix::as_str), prefix, "{ifname}");
        }
    }
}
