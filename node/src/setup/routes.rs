//! The ways from a joining host to the addresses in its token, and what blocks them.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use gossip::invitation::{JoinRoute, Remoteness, Token};
use gossip::quic::{NarrowLine, narrow_line};
use gossip::stand_in::is_private;
use netplumb::netlink::{delivery_error, host_addresses, host_routes, is_reachable, source_address};
use node_api::client::block_on;
use node_state::config::Config;
use node_state::error::{Error, ErrorCode};

/// How long to wait for an ICMP error. The kernel gives up on a silent neighbour after 3 s.
const ICMP_TIMEOUT: Duration = Duration::from_secs(4);
const TCP_TIMEOUT: Duration = Duration::from_secs(1);

/// Why an address does not answer. The later ones are the more likely to be meant to work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    OwnAddress,
    OtherFamily,
    NoRoute,
    /// Silence at a private address that this host knows only its default route to.
    ForeignNetwork,
    HostUnreachable,
    Silence,
    OwnFirewall,
    PortClosed,
    Narrow(NarrowLine),
}

/// The route to an address of the token, or why there is none.
///
/// # Errors
/// This host can tell without sending anything that it cannot reach the address.
pub fn route(to: SocketAddr, config: &Config, is_advertise_set: bool) -> Result<JoinRoute, Obstacle> {
    let fixed = config.underlay.address_key.map(|_| config.underlay.address).or(config.underlay.public);
    let own = fixed.map_or_else(|| host_addresses().unwrap_or_default(), |address| vec![address]);
    if !own.iter().any(|address| address.is_ipv6() == to.is_ipv6()) {
        return Err(Obstacle::OtherFamily);
    }
    let routed = source_address(to.ip()).ok().filter(|from| is_reachable(*from)).ok_or(Obstacle::NoRoute)?;
    if routed == to.ip() {
        return Err(Obstacle::OwnAddress);
    }
    let (listen, advertise) = (config.gossip.listen.ip(), config.gossip.advertise);
    let from = match config.underlay.address_key {
        Some(_) if !listen.is_unspecified() => listen,
        Some(_) => config.underlay.address,
        None => routed,
    };
    let advertise = if fixed.is_some() { advertise } else { SocketAddr::new(from, advertise.port()) };
    let remoteness = match config.underlay.public {
        _ if config.is_remote() => Remoteness::Always,
        // NAT that contradicts `--public` is a mistake.
        Some(_) => Remoteness::IfOutside,
        None => Remoteness::IfTranslated,
    };
    // Whoever sets `gossip.advertise` has arranged for NAT by hand.
    Ok(JoinRoute { to, from: (from, 0).into(), advertise, refuses_nat: !is_advertise_set, remoteness })
}

/// Tests a route, in case it does not answer. Blocks.
pub fn obstacle(route: &JoinRoute) -> Obstacle {
    if let Ok(Some(line)) = block_on(narrow_line(route.from.ip(), route.to)) {
        return Obstacle::Narrow(line);
    }
    let is_routed = |to: IpAddr| match to {
        IpAddr::V4(to) => host_routes().is_ok_and(|routes| routes.iter().any(|net| net.contains(&to))),
        IpAddr::V6(_) => true,
    };
    match delivery_error(route.from.ip(), route.to, ICMP_TIMEOUT).map(|error| error.kind()) {
        Some(io::ErrorKind::ConnectionRefused) => Obstacle::PortClosed,
        Some(io::ErrorKind::PermissionDenied) => Obstacle::OwnFirewall,
        _ if is_private(route.to.ip()) && !is_routed(route.to.ip()) => Obstacle::ForeignNetwork,
        Some(_) => Obstacle::HostUnreachable,
        None => Obstacle::Silence,
    }
}

/// The error for a token none of whose addresses answers.
pub fn unreachable(token: &Token, obstacles: &[(SocketAddr, Obstacle)]) -> Error {
    let issuer = token.issuer();
    let tcp = tcp_advice(token, obstacles);
    let describe = |(to, obstacle): &(SocketAddr, Obstacle)| {
        let (port, family) = (to.port(), if to.is_ipv6() { "IPv6" } else { "IPv4" });
        let public = format!(
            "add `--via ADDRESS`, with a public address that leads to {issuer}; if it has none, run \
             `warren invite --to ADDRESS` there, with this host's"
        );
        let elsewhere = if is_private(to.ip()) { "; from another network, add `--via ADDRESS`" } else { "" };
        let (why, fix) = match obstacle {
            Obstacle::OwnAddress => ("that is this host's own address".to_owned(), public),
            Obstacle::OtherFamily => (
                format!("this host has no {family} address to use"),
                format!(
                    "give this host an {family} address, or give {issuer} one of both families and use a new token"
                ),
            ),
            Obstacle::NoRoute => {
                ("this host has no route to it".to_owned(), format!("add a route to {}", to.ip()))
            }
            Obstacle::ForeignNetwork => (
                "a private address outside this host's networks".to_owned(),
                format!("{public}; otherwise allow UDP {port} to it"),
            ),
            Obstacle::HostUnreachable => (
                "the network reports it as unreachable".to_owned(),
                format!(
                    "check the address, that {issuer} is on, and that its firewall allows UDP {port}; {tcp}{elsewhere}"
                ),
            ),
            Obstacle::Silence => (
                "no reply".to_owned(),
                format!(
                    "allow UDP {port} to {issuer} in its firewall and in its provider's, and as outgoing traffic in this \
                     host's network; {tcp}{elsewhere}"
                ),
            ),
            Obstacle::Narrow(line) => {
                (line.to_string(), "raise the MTU of the VPN or the router on the way".to_owned())
            }
            Obstacle::OwnFirewall => (
                "this host's firewall drops the packets".to_owned(),
                format!("allow outgoing UDP {port} on this host; {tcp}"),
            ),
            Obstacle::PortClosed => (
                "the port is closed".to_owned(),
                format!(
                    "start the agent with `warren up` on {issuer}, or allow UDP {port} in its firewall; if the \
                     agent uses another of its addresses, add `--relay {}` there; {tcp}",
                    to.ip()
                ),
            ),
        };
        (format!("{to} ({why})"), fix)
    };
    let places: Vec<String> = obstacles.iter().map(|each| describe(each).0).collect();
    if places.is_empty() {
        return Error::unavailable("the token has no address")
            .hint("add `--via ADDRESS`, with the address of a relay")
            .with_code(ErrorCode::NoWay);
    }
    let error =
        Error::unavailable(format!("no host answers at {}", places.join(" or "))).with_code(ErrorCode::NoWay);
    match obstacles.iter().rev().max_by_key(|(_, obstacle)| *obstacle) {
        Some(likely) => error.hint(describe(likely).1),
        None => error,
    }
}

/// What TCP could do for a host whose UDP gets no answer, or why it has not helped.
fn tcp_advice(token: &Token, obstacles: &[(SocketAddr, Obstacle)]) -> String {
    let issuer = token.issuer();
    let is_open = |port| {
        obstacles
            .iter()
            .any(|(to, _)| TcpStream::connect_timeout(&(to.ip(), port).into(), TCP_TIMEOUT).is_ok())
    };
    match token.relay().tcp_port {
        Some(port) if is_open(port) => format!(
            "TCP {port} is open, but another program answers: a proxy has to pass the server name warren.internal on \
             without decrypting it"
        ),
        Some(port) => format!("TCP {port} is closed too"),
        None => format!(
            "if this network blocks UDP, run `warren up --tcp-port 443` on {issuer}, and use its new token"
        ),
    }
}
