//! The bridges of container runtimes, which are closed to allocations. Members have their way to the outside on them, so an
//! allocation could reach a member there, whatever its network and rules.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;

/// The usual names, as patterns of iptables. They also close a bridge that is created later.
const PATTERNS: [&str; 8] =
    ["docker+", "br-+", "podman+", "cni+", "nerdctl+", "nomad", "cbr0", "kube-bridge"];
const PODMAN_NETWORKS: &str = "/etc/containers/networks";

/// The rules of the chain that closes the bridges, in their order. `filter_rules` are those of the table `filter`.
pub(super) fn rules(filter_rules: &str) -> Vec<String> {
    let interfaces = fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    let interfaces =
        Vec::from_iter(interfaces.lines().filter_map(|line| Some(line.split_once(':')?.0.trim())));

    let mut chosen = docker_bridges(filter_rules);
    chosen.extend(podman_bridges());
    rules_for(&interfaces, &chosen)
}

/// `chosen` are the bridges that runtimes are known to use.
fn rules_for(interfaces: &[&str], chosen: &BTreeSet<String>) -> Vec<String> {
    let mut rules = Vec::new();
    for name in interfaces {
        // Docker and nerdctl name a bridge after its network's id. `br-lan` or `br-ex` may be the host's way out.
        let Some(id) = name.strip_prefix("br-") else { continue };
        let is_generated = id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_generated && !chosen.contains(*name) {
            rules.push(format!("-o {name} -j RETURN"));
        }
    }

    for pattern in PATTERNS {
        rules.push(format!("-o {pattern} -j DROP"));
    }
    for name in interfaces {
        if chosen.contains(*name) && !PATTERNS.iter().any(|pattern| matches(pattern, name)) {
            rules.push(format!("-o {name} -j DROP"));
        }
    }
    rules
}

fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('+').map_or(name == pattern, |prefix| name.starts_with(prefix))
}

/// Docker sends the packets for each of its bridges to its own chain.
fn docker_bridges(filter_rules: &str) -> BTreeSet<String> {
    let mut bridges = BTreeSet::new();
    for rule in filter_rules.lines() {
        if let ["-A", _, "-o", name, "-j", "DOCKER"] = Vec::from_iter(rule.split(' '))[..] {
            bridges.insert(name.to_owned());
        }
    }
    bridges
}

fn podman_bridges() -> Vec<String> {
    let mut bridges = Vec::new();
    for entry in fs::read_dir(PODMAN_NETWORKS).into_iter().flatten().flatten() {
        let network: Value =
            serde_json::from_slice(&fs::read(entry.path()).unwrap_or_default()).unwrap_or_default();
        // An unmanaged bridge is the host's own.
        if network["driver"] == "bridge" && network["options"]["mode"] != "unmanaged" {
            bridges.extend(network["network_interface"].as_str().map(str::to_owned));
        }
    }
    bridges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bridges_of_runtimes_are_closed_and_those_of_the_host_are_not() {
        let filter = "-A FORWARD -o shopnet -j DOCKER\n-A DOCKER-BRIDGE -o br-shop -j DOCKER\n-A FORWARD -o eth0 -j ACCEPT";
        let interfaces = ["eth0", "br-lan", "br-shop", "br-0123456789ab", "shopnet"];
        let rules = rules_for(&interfaces, &docker_bridges(filter));

        assert_eq!(rules[..3], ["-o br-lan -j RETURN", "-o docker+ -j DROP", "-o br-+ -j DROP"]);
        assert_eq!(rules[1 + PATTERNS.len()..], ["-o shopnet -j DROP"]);
    }
}
