//! Reads from the output of ufw and firewalld whether they admit a port. Pure.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A port that other hosts send to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostPort {
    Udp(u16),
    Tcp(u16),
}

/// Whom a firewall admits to a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// An operator's rule refuses everybody.
    Denied,
    /// No rule admits anybody.
    Closed,
    /// Only some addresses or interfaces, which may or may not be those of the other hosts.
    Restricted,
    Open,
}

impl HostPort {
    fn number(self) -> u16 {
        let (HostPort::Udp(number) | HostPort::Tcp(number)) = self;
        number
    }

    fn protocol(self) -> &'static str {
        match self {
            HostPort::Udp(_) => "udp",
            HostPort::Tcp(_) => "tcp",
        }
    }

    /// Whether it is among ports as both firewalls write them: `7946`, `80,7000:8000/udp`, `7000-8000/udp`, `Anywhere`.
    fn is_in(self, ports: &str) -> bool {
        let (numbers, protocol) = ports.split_once('/').unwrap_or((ports, self.protocol()));
        protocol == self.protocol()
            && (numbers == "Anywhere" || numbers.split(',').any(|range| self.is_in_range(range)))
    }

    fn is_in_range(self, range: &str) -> bool {
        let (first, last) = range.split_once([':', '-']).unwrap_or((range, range));
        first.parse().is_ok_and(|first: u16| first <= self.number())
            && last.parse().is_ok_and(|last: u16| self.number() <= last)
    }
}

/// As both firewalls take it: `7946/udp`.
impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number(), self.protocol())
    }
}

/// Reads the output of `ufw status verbose`. The first rule that matches decides.
pub fn ufw_access(status: &str, port: HostPort) -> Access {
    let mut is_open_to_some = false;
    for line in status.lines() {
        let Some((left, source)) = line.split_once(" IN ") else { continue };
        let Some((destination, action)) = left.rsplit_once(' ') else { continue };

        // The destination is an address, ports or both, and then perhaps a profile's name and an interface.
        let words = Vec::from_iter(
            destination.split_whitespace().take_while(|word| *word != "on" && !word.starts_with('(')),
        );
        let has_address = words.first().is_some_and(|word| is_address(word));
        if !words.last().is_some_and(|word| port.is_in(word) || is_address(word)) {
            continue;
        }

        let is_for_all =
            !has_address && !destination.contains(" on ") && source.trim_start().starts_with("Anywhere");
        match action {
            "ALLOW" | "LIMIT" if is_for_all => return Access::Open,
            "ALLOW" | "LIMIT" => is_open_to_some = true,
            _ if is_for_all && is_open_to_some => return Access::Restricted,
            _ if is_for_all => return Access::Denied,
            _ => {}
        }
    }

    if status.contains("Default: allow (incoming)") {
        Access::Open
    } else if is_open_to_some {
        Access::Restricted
    } else {
        Access::Closed
    }
}

fn is_address(word: &str) -> bool {
    word.split('/').next().is_some_and(|address| address.parse::<std::net::IpAddr>().is_ok())
}

/// Reads the output of `firewall-cmd --list-all-zones`. `zone` is that of the host's interface, and `service_ports` are
/// the ports of its services.
pub fn firewalld_access(zones: &str, zone: &str, service_ports: &[String], port: HostPort) -> Access {
    let mut access = Access::Closed;
    for section in zones.split("\n\n") {
        let admits = field(section, "target") == ["ACCEPT"]
            || field(section, "ports").iter().any(|ports| port.is_in(ports));
        if section.split_whitespace().next() == Some(zone) {
            if admits || service_ports.iter().any(|ports| port.is_in(ports)) {
                return Access::Open;
            }
            if section.lines().any(|rule| rich_rule_admits(rule, port)) {
                access = Access::Restricted;
            }
        } else if admits && !field(section, "sources").is_empty() {
            access = Access::Restricted;
        }
    }
    access
}

fn rich_rule_admits(rule: &str, port: HostPort) -> bool {
    if !rule.trim_start().starts_with("rule ") || !rule.contains(" accept") {
        return false;
    }
    match rule.split_once("port port=\"") {
        Some((_, rest)) => {
            rest.contains(port.protocol())
                && rest.split('"').next().is_some_and(|range| port.is_in_range(range))
        }
        None => !rule.contains(" service "),
    }
}

/// The part of `firewall-cmd --list-all-zones` about the zone that has this interface.
pub fn zone_with_interface<'z>(zones: &'z str, interface: &str) -> Option<&'z str> {
    zones.split("\n\n").find(|section| field(section, "interfaces").contains(&interface))
}

/// The words of a line such as `  ports: 80/tcp 7946/udp`.
pub fn field<'s>(section: &'s str, name: &str) -> Vec<&'s str> {
    let line = section.lines().find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().split_whitespace().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOSSIP: HostPort = HostPort::Udp(7946);

    #[test]
    fn the_rules_of_ufw_are_read_in_order() {
        for (status, access) in [
            ("22/tcp (OpenSSH)           ALLOW IN    Anywhere", Access::Closed),
            ("7946/tcp                   ALLOW IN    Anywhere", Access::Closed),
            ("17946/udp                  ALLOW IN    Anywhere", Access::Closed),
            ("7946/udp                   ALLOW OUT   Anywhere", Access::Closed),
            ("192.0.2.1 80               ALLOW IN    Anywhere", Access::Closed),
            ("7946                       ALLOW IN    Anywhere    # ours", Access::Open),
            ("80,7000:8000/udp (My App)  ALLOW IN    Anywhere", Access::Open),
            ("Default: allow (incoming), allow (outgoing)", Access::Open),
            ("Anywhere                   ALLOW IN    192.0.2.0/24", Access::Restricted),
            ("Anywhere on eth1           ALLOW IN    Anywhere", Access::Restricted),
            ("192.0.2.1 7946/udp         ALLOW IN    Anywhere", Access::Restricted),
            ("7946/udp   DENY IN     Anywhere\n7946   ALLOW IN    Anywhere", Access::Denied),
            ("Anywhere   DENY IN     192.0.2.9\n7946   ALLOW IN    Anywhere", Access::Open),
        ] {
            assert_eq!(ufw_access(status, GOSSIP), access, "{status}");
        }
    }

    #[test]
    fn only_the_zone_of_the_interface_opens_a_port_to_all() {
        for (zones, access) in [
            (
                "docker (active)\n  target: ACCEPT\n  sources: \n\npublic (default)\n  ports: 7946/tcp",
                Access::Closed,
            ),
            ("public\n  source-ports: 7946/udp\n  ports: ", Access::Closed),
            ("public\n  ports: 1025-65535/udp", Access::Open),
            ("public\n  ports: \n\ntrusted\n  target: ACCEPT\n  sources: 192.0.2.0/24", Access::Restricted),
            (
                "public\n\trule source address=\"192.0.2.2\" port port=\"7946\" protocol=\"udp\" accept",
                Access::Restricted,
            ),
            ("public\n\trule source address=\"192.0.2.2\" service name=\"ssh\" accept", Access::Closed),
        ] {
            assert_eq!(firewalld_access(zones, "public", &[], GOSSIP), access, "{zones}");
        }
        assert_eq!(firewalld_access("public", "public", &["7946/udp".to_owned()], GOSSIP), Access::Open);
    }
}
