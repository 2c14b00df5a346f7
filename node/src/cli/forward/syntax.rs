//! Reads listeners and targets, also in the forms of other tools.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::str::FromStr;

use gossip::id::DomainName;
use hickory_proto::rr::Name;
use node_state::host::model::PortAddress;

use super::checks::PORTS_MAX;

const LISTEN_FORMS: &str = "use a port, an address such as 127.0.0.1:8080, or a path such as /run/api.sock";
const TARGET_FORM: &str = "use a container's name and its port, such as api:3000; --listen or 8080=api:3000 sets the host's port, and \
                           `warren expose` leads the other way";
const EXPOSED_FORMS: &str = "use an address or a name with a port, such as 127.0.0.1:5432, [::1]:5432 or nas.lan:161/udp; \
                             80=127.0.0.1:8080 gives the containers another port. A range starts at its lowest \
                             port, and a URL has no path";

/// Text without the protocol of `8080/tcp`, `udp/53` or `tcp://api:3000`.
struct WithoutProtocol<'a> {
    text: &'a str,
    /// None if no protocol was named.
    is_udp: Option<bool>,
}

fn without_protocol(text: &str) -> WithoutProtocol<'_> {
    for protocol in ["tcp", "udp", "TCP", "UDP"] {
        let before = text.strip_suffix(protocol).and_then(|rest| rest.strip_suffix('/'));
        let after =
            text.strip_prefix(protocol).and_then(|rest| rest.strip_prefix("://").or(rest.strip_prefix('/')));
        if let Some(text) = before.or(after) {
            return WithoutProtocol { text, is_udp: Some(protocol.eq_ignore_ascii_case("udp")) };
        }
    }
    WithoutProtocol { text, is_udp: None }
}

/// The socket, if `text` is a path. A slash alone does not say so: `8080/tcp`, `tcp/8080` and URLs have one too.
fn unix_socket(text: &str) -> Option<PortAddress> {
    if let Some(path) = text.strip_prefix("unix://").or(text.strip_prefix("unix:")) {
        return (!path.is_empty()).then(|| PortAddress::Unix(path.into()));
    }
    let (first, rest) = text.split_once('/')?;
    let is_address =
        first.contains([':', ',']) || first.parse::<u64>().is_ok() || first.parse::<Ipv4Addr>().is_ok();
    let is_port = (["tcp", "udp"].contains(&first) && rest.parse::<u64>().is_ok())
        || (["tcp", "udp"].contains(&rest) && port_range(first).is_some());
    if is_address || is_port { None } else { Some(PortAddress::Unix(text.into())) }
}

fn port_number(text: &str) -> Option<u16> {
    text.parse().ok().map(NonZeroU16::get)
}

/// Reads `80` or `8000-8010`.
fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(port_number(first)?..=port_number(last)?).filter(|range| !range.is_empty())
}

/// Turns `http://web` or `https://web:8443/` into a name with a port.
fn without_web_scheme(text: &str) -> Cow<'_, str> {
    let Some((scheme, rest)) = text.split_once("://") else { return text.into() };
    let default_port = match scheme.to_ascii_lowercase().as_str() {
        "http" => 80,
        "https" => 443,
        _ => return text.into(),
    };

    let address = rest.trim_end_matches('/');
    if address.contains(':') && !address.ends_with(']') {
        address.into()
    } else {
        format!("{address}:{default_port}").into()
    }
}

/// What `rm` looks for if it is given an argument of the command that it undoes: each port, in its plain form.
pub(super) fn plain_ports(text: &str) -> Vec<String> {
    let listener = text.split('=').next().unwrap_or(text).to_ascii_lowercase();
    let Ok(PortList { host, ports }) = PortList::read(&listener, None, EXPOSED_FORMS) else {
        return vec![listener];
    };

    let prefix = match host.as_str() {
        "" => String::new(),
        "localhost" => "127.0.0.1:".to_owned(),
        _ => format!("{host}:"),
    };
    ports.iter().map(|port| format!("{prefix}{}", port.number)).collect()
}

/// Whether the first port is UDP. None if the text does not say.
pub(super) fn is_first_port_udp(text: &str) -> Option<bool> {
    text.split(['=', ',']).find_map(|part| without_protocol(part).is_udp)
}

/// `HOST:PORT,FIRST-LAST`, with at least one port.
struct PortList {
    /// Empty if there is none.
    host: String,
    ports: Vec<ListedPort>,
}

#[derive(Debug, Clone)]
pub struct ListedPort {
    pub number: u16,
    pub is_udp: bool,
}

impl PortList {
    /// `is_udp` is the protocol if it was named elsewhere. `forms` is the error for text of another form.
    fn read(text: &str, is_udp: Option<bool>, forms: &'static str) -> Result<PortList, &'static str> {
        let text = without_web_scheme(text);
        let mut items: Vec<_> = text.split(',').map(without_protocol).collect();
        let (host, first_port) = items[0].text.rsplit_once(':').unwrap_or(("", items[0].text));
        items[0].text = first_port;

        if items.iter().any(|item| item.is_udp == Some(true))
            && items.iter().any(|item| item.is_udp.is_none())
        {
            return Err("it is unclear which ports are UDP: name each protocol, such as 445/tcp,161/udp");
        }

        let mut ports = Vec::new();
        for item in items {
            if item.is_udp.zip(is_udp).is_some_and(|(one, other)| one != other) {
                return Err("both ends of a port need the same protocol");
            }
            let is_udp = item.is_udp.or(is_udp) == Some(true);
            ports.extend(port_range(item.text).ok_or(forms)?.map(|number| ListedPort { number, is_udp }));
            if ports.len() > PORTS_MAX {
                return Err("too many ports are listed: list 1 to 64");
            }
        }
        Ok(PortList { host: host.to_owned(), ports })
    }
}

fn is_number(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_digit() || c == '.')
}

/// Where `warren forward` listens.
#[derive(Debug, Clone)]
pub struct ListenOption {
    address: PortAddress,
    /// `:8080` means all addresses in most programs. Here that also takes `--public`.
    is_any_address: bool,
    pub is_udp: Option<bool>,
}

impl ListenOption {
    pub fn address(&self, is_public: bool) -> PortAddress {
        match self.address {
            PortAddress::Ip { port, .. } if self.is_any_address && is_public => {
                PortAddress::at(Ipv4Addr::UNSPECIFIED, port)
            }
            _ => self.address.clone(),
        }
    }
}

impl FromStr for ListenOption {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(address) = unix_socket(text) {
            return Ok(ListenOption { address, is_any_address: false, is_udp: None });
        }

        let WithoutProtocol { text, is_udp } = without_protocol(text);
        let port = text.strip_prefix("localhost:").or(text.strip_prefix(':')).unwrap_or(text);
        let address = match port.parse() {
            Ok(port) => PortAddress::at(Ipv4Addr::LOCALHOST, port),
            Err(_) => match text.parse().map_err(|_| LISTEN_FORMS)? {
                SocketAddr::V6(scoped) if scoped.scope_id() != 0 => {
                    PortAddress::at(format!("{}%{}", scoped.ip(), scoped.scope_id()), scoped.port())
                }
                address => PortAddress::at(address.ip(), address.port()),
            },
        };
        Ok(ListenOption { address, is_any_address: text.starts_with(':'), is_udp })
    }
}

/// Ports of a container, for `warren forward`.
#[derive(Debug, Clone)]
pub struct ForwardTarget {
    pub listen: Option<ListenOption>,
    pub name: String,
    pub ports: Vec<ListedPort>,
}

impl FromStr for ForwardTarget {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let halves = text.rsplit_once('=');
        let listen = halves.map(|(listen, _)| listen.parse()).transpose()?;
        let PortList { host, ports } =
            PortList::read(halves.map_or(text, |(_, target)| target), None, TARGET_FORM)?;

        if host.contains(':') || !can_be_container(&host) {
            return Err(TARGET_FORM);
        }
        Ok(ForwardTarget { listen, name: host, ports })
    }
}

/// False for the host's side of Docker's `8080:80`, and for names of this process itself.
fn can_be_container(name: &str) -> bool {
    if let Ok(address) = name.parse::<Ipv4Addr>() {
        return !(address.is_loopback()
            || address.is_unspecified()
            || address.is_multicast()
            || address.is_broadcast());
    }
    !is_number(name)
        && name != "*"
        && !name.eq_ignore_ascii_case("localhost")
        && Name::from_ascii(name).is_ok()
}

/// A port of a service, for `warren expose`.
#[derive(Debug, Clone)]
pub struct ExposedTarget {
    /// The port that containers use.
    pub port: u16,
    pub address: PortAddress,
    /// Whether it was written without a host, and so is on 127.0.0.1.
    pub is_bare: bool,
    pub is_udp: bool,
}

/// The ports in one argument, such as `nas.lan:139,445`.
#[derive(Debug, Clone)]
pub struct ExposedTargets(pub Vec<ExposedTarget>);

impl FromStr for ExposedTargets {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let Some((own_port, text)) = text.split_once('=') else {
            if unix_socket(text).is_some() {
                return Err("a Unix socket needs the port that containers use, such as 6379=/run/redis.sock");
            }
            return ip_targets(text, None).map(ExposedTargets);
        };

        let own_port = without_protocol(own_port);
        let own_ports = port_range(own_port.text).ok_or(EXPOSED_FORMS)?;
        let mut targets = match unix_socket(text) {
            Some(address) => vec![ExposedTarget {
                port: 0,
                address,
                is_bare: false,
                is_udp: own_port.is_udp == Some(true),
            }],
            None => ip_targets(text, own_port.is_udp)?,
        };
        if targets.len() != own_ports.len() {
            return Err("one port leads to one target: write each as an argument of its own");
        }

        for (target, port) in targets.iter_mut().zip(own_ports) {
            target.port = port;
        }
        Ok(ExposedTargets(targets))
    }
}

/// Without a host, the ports are on 127.0.0.1. `is_udp` is the protocol if it was named elsewhere.
fn ip_targets(text: &str, is_udp: Option<bool>) -> Result<Vec<ExposedTarget>, &'static str> {
    let list = PortList::read(text, is_udp, EXPOSED_FORMS)?;
    let host = outside_host(&list.host).ok_or(EXPOSED_FORMS)?;

    let mut targets = Vec::new();
    for ListedPort { number, is_udp } in list.ports {
        let address = PortAddress::at(&host, number);
        targets.push(ExposedTarget { port: number, address, is_bare: list.host.is_empty(), is_udp });
    }
    Ok(targets)
}

fn outside_host(text: &str) -> Option<String> {
    if text.is_empty() {
        return Some(Ipv4Addr::LOCALHOST.to_string());
    }
    if let Some(address) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return address
            .parse::<Ipv6Addr>()
            .ok()
            .map(|address| IpAddr::V6(address).to_canonical().to_string());
    }

    let host = text.to_ascii_lowercase();
    let is_name = !is_number(&host) && host.trim_end_matches('.').parse::<DomainName>().is_ok();
    (is_name || host.parse::<Ipv4Addr>().is_ok()).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, &'static str> {
        let mut ports = Vec::new();
        for target in text.parse::<ExposedTargets>()?.0 {
            ports.push(format!(
                "{}={}{}",
                target.port,
                target.address,
                if target.is_udp { "/udp" } else { "" }
            ));
        }
        Ok(ports.join(" "))
    }

    #[test]
    fn exposed_targets_are_read_in_their_ordinary_forms() {
        for (text, expected) in [
            ("5432", "5432=127.0.0.1:5432"),
            (":53/udp", "53=127.0.0.1:53/udp"),
            ("80=8080", "80=127.0.0.1:8080"),
            ("tcp://DB.example.com.:5432", "5432=db.example.com.:5432"),
            ("[::1]:5432/tcp", "5432=[::1]:5432"),
            ("53/udp=nas:5353", "53=nas:5353/udp"),
            ("nas:139,445", "139=nas:139 445=nas:445"),
            ("nas:445/tcp,161/UDP", "445=nas:445 161=nas:161/udp"),
            ("80-81/udp", "80=127.0.0.1:80/udp 81=127.0.0.1:81/udp"),
            ("80-81=my-nas:90-91", "80=my-nas:90 81=my-nas:91"),
            ("http://nas:8080/", "8080=nas:8080"),
            ("8443=https://[::1]", "8443=[::1]:443"),
            ("6379=unix:///run/redis.sock", "6379=/run/redis.sock"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn unclear_targets_are_refused() {
        for (text, words) in [
            ("nas:445,161/udp", "which ports are UDP"),
            ("445,161/udp", "which ports are UDP"),
            ("53/tcp=nas:53/udp", "same protocol"),
            ("80=nas:80,81", "one port"),
            ("1-65535", "1 to 64"),
            ("/run/redis.sock", "needs the port"),
        ] {
            assert!(read(text).unwrap_err().contains(words), "{text}");
        }
        for text in [
            "",
            "nas",
            "8080:80",
            "::1:80",
            "nas:0",
            "nas:70000",
            "nas:9-1",
            "192.168.7.0/24",
            "http://nas:80/admin",
        ] {
            assert_eq!(read(text), Err(EXPOSED_FORMS), "{text}");
        }
    }
}
