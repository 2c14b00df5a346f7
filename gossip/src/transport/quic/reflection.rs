//! Asks another host where this one's packets come from. The hello of a link says so, and this host opens no link.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::time::timeout;

use super::hello::{self, DONE, Hello};
use super::verifier::Trusted;
use super::{HANDSHAKE_BOUND, distrust, tcp, tls};
use crate::trust::identity::Identity;

/// What another host of the region has answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reflection {
    /// Where it was asked.
    pub at: SocketAddr,
    /// The address that it advertises.
    pub advertise: SocketAddr,
    /// Where it sees this host's UDP packets come from; `None` if only TCP reaches it.
    pub sees: Option<IpAddr>,
}

/// Asks by UDP, and then by way of the TCP port. None if no other host of the region answers.
pub async fn reflect(
    identity: &Identity,
    from: IpAddr,
    at: SocketAddr,
    tcp_port: Option<u16>,
) -> Option<Reflection> {
    let ask = async |port: Option<u16>| {
        let hello = read_hello(identity, from, at, port).await?;
        let is_other = hello.host != identity.host;
        let sees = port.is_none().then_some(hello.link?.sees.ip());
        is_other.then_some(Reflection { at, advertise: hello.advertise, sees })
    };
    match ask(None).await {
        None if tcp_port.is_some() => ask(tcp_port).await,
        answer => answer,
    }
}

/// Whether an agent with this identity's name answers at an address.
pub async fn is_namesake_at(identity: &Identity, at: SocketAddr) -> bool {
    let from = if at.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    read_hello(identity, from, at, None).await.is_some_and(|hello| hello.host == identity.host)
}

/// The hello of the agent at an address, with the name from its certificate.
async fn read_hello(
    identity: &Identity,
    from: IpAddr,
    at: SocketAddr,
    tcp_port: Option<u16>,
) -> Option<Hello> {
    let trusted = Trusted::Region(identity.trust.clone());
    let (config, _) = tls::links(identity).ok()?;
    let (_, connecting) = tcp::dial_alone(((from, 0).into(), at, tcp_port), trusted, config).await.ok()?;
    let connection = timeout(HANDSHAKE_BOUND, connecting).await.ok()?.ok()?;
    let hello = timeout(HANDSHAKE_BOUND, hello::read(&connection)).await.ok()?.ok()?;
    connection.close(DONE, b"");

    let host = distrust::verify(&connection, &identity.trust).ok()?.host;
    Some(Hello { host, ..hello })
}
