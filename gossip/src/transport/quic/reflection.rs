//! Asks another host where this one's packets come from. The hello of a link says so, and this host opens no link.

use std::net::{IpAddr, SocketAddr};

use tokio::time::timeout;

use super::hello::{self, DONE};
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
        let (trusted, (config, _)) = (Trusted::Region(identity.trust.clone()), tls::links(identity).ok()?);
        let (_, connecting) = tcp::dial_alone(((from, 0).into(), at, port), trusted, config).await.ok()?;
        let connection = timeout(HANDSHAKE_BOUND, connecting).await.ok()?.ok()?;
        let hello = timeout(HANDSHAKE_BOUND, hello::read(&connection)).await.ok()?.ok()?;
        connection.close(DONE, b"");
        let is_other = distrust::verify(&connection, &identity.trust).ok()?.host != identity.host;
        let sees = port.is_none().then_some(hello.link?.sees.ip());
        is_other.then_some(Reflection { at, advertise: hello.advertise, sees })
    };
    match ask(None).await {
        None if tcp_port.is_some() => ask(tcp_port).await,
        answer => answer,
    }
}
