//! Reads from the output of ufw and firewalld whether they admit a port. Pure.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// A port that other hosts send to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostPort {
    Udp(u16),
    Tcp(u16),
}

/// The packets that a firewall is asked about. A field without a value stands for any.
#[derive(Debug, Clone, Copy)]
pub struct IncomingPackets<'a> {
    pub port: HostPort,
    pub interface: Option<&'a str>,
    pub destination: Option<IpAddr>,
    pub source: Option<IpAddr>,
}

/// What a firewall does with such packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// An operator's rule refuses them.
    Denied,
    /// No rule admits them.
    Closed,
    /// It admits some, which may or may not be those of the other hosts.
    Restricted,
    Open,
}

/// To how many of the packets a rule, or a part of one, applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Coverage {
    Nothing,
    Part,
    All,
}

impl Coverage {
    fn all_if(applies: bool) -> Coverage {
        if applies { Coverage::All } else { Coverage::Nothing }
    }

    /// Of an address or a subnet. Anything else, such as an IP set, may contain the address.
    fn of_subnet(subnet: &str, address: Option<IpAddr>) -> Coverage {
        match (parse_subnet(subnet), address) {
            (Some(subnet), Some(address)) => Coverage::all_if(subnet.contains(&address)),
            (Some(subnet), None) if subnet.addr().is_loopback() => Coverage::Nothing,
            _ => Coverage::Part,
        }
    }
}

fn parse_subnet(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

impl IncomingPackets<'_> {
    fn is_ipv6(&self) -> bool {
        self.source.or(self.destination).is_some_and(|address| address.is_ipv6())
    }
}

/// The first rule that applies to all of the packets decides.
fn evaluate(rules: impl IntoIterator<Item = FirewallRule>, default: Access) -> Access {
    let mut least = Access::Denied;
    for rule in rules {
        match rule.coverage {
            Coverage::All if rule.admits => return Access::Open,
            Coverage::All => return least,
            Coverage::Part if rule.admits => least = Access::Restricted,
            Coverage::Part | Coverage::Nothing => {}
        }
    }
    least.max(default)
}

struct FirewallRule {
    coverage: Coverage,
    admits: bool,
}

impl HostPort {
    pub(super) fn number(self) -> u16 {
        let (HostPort::Udp(number) | HostPort::Tcp(number)) = self;
        number
    }

    pub(super) fn protocol(self) -> &'static str {
        match self {
            HostPort::Udp(_) => "udp",
            HostPort::Tcp(_) => "tcp",
        }
    }

    /// Whether it is among ports as both firewalls write them: `7946`, `80,7000:8000/udp`, `7000-8000/udp`.
    fn is_in(self, ports: &str) -> bool {
        let (numbers, protocol) = ports.split_once('/').unwrap_or((ports, self.protocol()));
        protocol == self.protocol() && numbers.split(',').any(|range| self.is_in_range(range))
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

/// Reads the output of `ufw status verbose`.
pub fn ufw_access(status: &str, packets: IncomingPackets<'_>) -> Access {
    let default = if status.contains("Default: allow (incoming)") { Access::Open } else { Access::Closed };
    evaluate(status.lines().filter_map(|line| ufw_rule(line, packets)), default)
}

/// Reads a line such as `192.0.2.1 7946/udp (My App) on eth0  ALLOW IN  192.0.2.0/24  # comment`.
fn ufw_rule(line: &str, packets: IncomingPackets<'_>) -> Option<FirewallRule> {
    let line = line.split('#').next()?;
    let (left, source) = line.split_once(" IN ")?;
    let (destination, action) = left.rsplit_once(' ')?;

    let is_ipv6 = line.contains("(v6)")
        || line.split(['/', ' ']).any(|word| word.parse::<std::net::Ipv6Addr>().is_ok());
    let mut coverage = Coverage::all_if(is_ipv6 == packets.is_ipv6());
    if let Some((_, interface)) = destination.split_once(" on ") {
        coverage = coverage.min(ufw_interface(interface.trim(), packets.interface));
    }

    for word in ufw_words(destination) {
        let of_ports = Coverage::all_if(packets.port.is_in(word));
        coverage = coverage.min(ufw_address(word, packets.port, packets.destination).unwrap_or(of_ports));
    }
    for word in ufw_words(source) {
        // The source port is unknown.
        coverage = coverage.min(ufw_address(word, packets.port, packets.source).unwrap_or(Coverage::Part));
    }
    Some(FirewallRule { coverage, admits: matches!(action, "ALLOW" | "LIMIT") })
}

/// The address and the ports in a column.
fn ufw_words(column: &str) -> impl Iterator<Item = &str> {
    column.split_whitespace().take_while(|word| *word != "on" && !word.starts_with('('))
}

/// None unless the word is an address. In a rule without ports, it ends with the protocol: `192.0.2.0/24/udp`.
fn ufw_address(word: &str, port: HostPort, address: Option<IpAddr>) -> Option<Coverage> {
    let with_protocol = word.rsplit_once('/').filter(|(_, last)| last.starts_with(char::is_alphabetic));
    let (subnet, protocol) = with_protocol.unwrap_or((word, port.protocol()));
    let of_protocol = Coverage::all_if(protocol == port.protocol());
    if subnet == "Anywhere" {
        return Some(of_protocol);
    }
    parse_subnet(subnet).map(|_| of_protocol.min(Coverage::of_subnet(subnet, address)))
}

fn ufw_interface(pattern: &str, interface: Option<&str>) -> Coverage {
    match interface {
        Some(name) => Coverage::all_if(is_interface(pattern, name)),
        None if pattern == "lo" => Coverage::Nothing,
        None => Coverage::Part,
    }
}

/// In both firewalls, `eth+` stands for all names that start with `eth`.
fn is_interface(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('+').map_or(pattern == name, |start| name.starts_with(start))
}

/// Reads the output of `firewall-cmd --list-all-zones`, for packets that arrive in `zone`. `service_ports` are the ports
/// of that zone's services.
pub fn firewalld_access(
    zones: &str,
    zone: &str,
    service_ports: &[String],
    packets: IncomingPackets<'_>,
) -> Access {
    let mut access = Access::Denied;
    for section in zones.split("\n\n") {
        if zone_name(section) == zone {
            access = access.max(zone_access(section, service_ports, packets));
        } else if sources_coverage(section, packets.source) == Coverage::Part
            && zone_access(section, &[], packets) >= Access::Restricted
        {
            access = access.max(Access::Restricted);
        }
    }
    access
}

fn zone_access(section: &str, service_ports: &[String], packets: IncomingPackets<'_>) -> Access {
    let mut ports = field(section, "ports");
    ports.extend(service_ports.iter().map(String::as_str));
    let is_open = field(section, "target") == ["ACCEPT"]
        || field(section, "protocols").contains(&packets.port.protocol())
        || ports.iter().any(|ports| packets.port.is_in(ports));

    // Rich rules go by their priority, and refusals come first. The zone's ports have the priority 0.
    let mut lines: Vec<&str> =
        section.lines().filter(|line| line.trim_start().starts_with("rule ")).collect();
    lines.retain(|line| !is_open || priority(line) <= 0);
    lines.sort_by_key(|line| (priority(line), line.contains(" accept")));

    let rules = lines.into_iter().filter_map(|line| rich_rule(line, packets));
    evaluate(rules, if is_open { Access::Open } else { Access::Closed })
}

fn priority(rule: &str) -> i32 {
    quoted(rule, "priority").and_then(|number| number.parse().ok()).unwrap_or_default()
}

/// Reads a line such as `rule family="ipv4" source address="192.0.2.2" port port="7946" protocol="udp" accept`.
fn rich_rule(line: &str, packets: IncomingPackets<'_>) -> Option<FirewallRule> {
    let action = line.split(' ').find(|word| ["accept", "reject", "drop"].contains(word))?;
    let protocol = quoted(line, "protocol").or(quoted(line, "protocol value"));
    let applies = !line.contains(" service ")
        && !line.contains(" icmp-")
        && quoted(line, "family").is_none_or(|family| (family == "ipv6") == packets.is_ipv6())
        && protocol.is_none_or(|protocol| protocol == packets.port.protocol())
        && quoted(line, "port port").is_none_or(|range| packets.port.is_in_range(range));

    let mut coverage = Coverage::all_if(applies);
    for (key, address) in [("source address", packets.source), ("destination address", packets.destination)] {
        if let Some(subnet) = quoted(line, key) {
            coverage = coverage.min(Coverage::of_subnet(subnet, address));
        }
    }
    if [" NOT ", " ipset=", " mac=", " source-port "].iter().any(|word| line.contains(word)) {
        coverage = coverage.min(Coverage::Part);
    }
    Some(FirewallRule { coverage, admits: action == "accept" })
}

/// The value of `key="value"` in a rich rule.
fn quoted<'r>(rule: &'r str, key: &str) -> Option<&'r str> {
    rule.split_once(&format!(" {key}=\""))?.1.split('"').next()
}

fn sources_coverage(section: &str, source: Option<IpAddr>) -> Coverage {
    let subnets = field(section, "sources").into_iter();
    subnets.map(|subnet| Coverage::of_subnet(subnet, source)).max().unwrap_or(Coverage::Nothing)
}

/// The zone that lists this source. It wins over the zone of the interface.
pub fn zone_of_source(zones: &str, source: IpAddr) -> Option<&str> {
    zones
        .split("\n\n")
        .find(|section| sources_coverage(section, Some(source)) == Coverage::All)
        .map(zone_name)
}

pub fn zone_name(section: &str) -> &str {
    section.split_whitespace().next().unwrap_or_default()
}

/// The part of `firewall-cmd --list-all-zones` about the zone that has this interface.
pub fn zone_with_interface<'z>(zones: &'z str, interface: &str) -> Option<&'z str> {
    zones
        .split("\n\n")
        .find(|section| field(section, "interfaces").iter().any(|pattern| is_interface(pattern, interface)))
}

/// The words of a line such as `  ports: 80/tcp 7946/udp`.
pub fn field<'s>(section: &'s str, name: &str) -> Vec<&'s str> {
    let line = section.lines().find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().split_whitespace().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOSSIP: IncomingPackets<'_> =
        IncomingPackets { port: HostPort::Udp(7946), interface: None, destination: None, source: None };

    fn from_host_b() -> IncomingPackets<'static> {
        IncomingPackets {
            interface: Some("lan0"),
            destination: "192.0.2.1".parse().ok(),
            source: "192.0.2.2".parse().ok(),
            ..GOSSIP
        }
    }

    #[test]
    fn rules_of_ufw_count_only_for_their_interface_and_addresses() {
        for (status, access) in [
            ("Anywhere on lo    ALLOW IN  Anywhere", Access::Closed),
            ("Anywhere on lan+  ALLOW IN  Anywhere", Access::Open),
            ("Anywhere on lan0  DENY IN   Anywhere\n7946  ALLOW IN  Anywhere", Access::Denied),
            ("Anywhere on wan0  DENY IN   Anywhere\n7946  ALLOW IN  Anywhere", Access::Open),
            ("Anywhere          REJECT IN 192.0.2.2\n7946  ALLOW IN  Anywhere", Access::Denied),
            ("Anywhere          ALLOW IN  198.51.100.0/24", Access::Closed),
            ("Anywhere          ALLOW IN  192.0.2.0/24/udp", Access::Open),
            ("Anywhere          ALLOW IN  192.0.2.0/24/tcp", Access::Closed),
            ("192.0.2.7 7946    ALLOW IN  Anywhere", Access::Closed),
            ("7946/udp (v6)     ALLOW IN  Anywhere (v6)", Access::Closed),
        ] {
            assert_eq!(ufw_access(status, from_host_b()), access, "{status}");
        }
    }

    #[test]
    fn rich_rules_count_only_for_their_source() {
        for (ports, rule, access) in [
            ("", r#"source address="192.0.2.0/24" accept"#, Access::Open),
            ("", r#"source address="192.0.2.9" accept"#, Access::Closed),
            ("", r#"source ipset="hosts" accept"#, Access::Restricted),
            ("7946/udp", r#"source address="192.0.2.2" drop"#, Access::Denied),
            ("7946/udp", r#"priority="9" source address="192.0.2.2" drop"#, Access::Open),
            ("7946/udp", r#"protocol value="icmp" drop"#, Access::Open),
        ] {
            let zones = format!("public\n  ports: {ports}\n\trule {rule}");
            assert_eq!(firewalld_access(&zones, "public", &[], from_host_b()), access, "{zones}");
        }
    }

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
