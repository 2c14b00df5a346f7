//! The hello: both sides of a new connection identify themselves and verify each other.

use std::net::SocketAddr;

use quinn::{Connection, ConnectionError, ReadToEndError, VarInt, WriteError};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::id::{HostId, Region};
use crate::records::stand_in::LinkId;
use crate::transport::wire::Rejection;
use crate::trust::TrustFingerprint;
use crate::trust::limit::Limit;

/// Application error code (RFC 9000, section 20.2) for a connection that is no longer needed.
pub(super) const DONE: VarInt = VarInt::from_u32(0);
/// Application error code for a rejected connection. The reason phrase is a [`Rejection`] in JSON.
pub(super) const REFUSED: VarInt = VarInt::from_u32(1);

const HELLO_BYTES_MAX: usize = 4096;
/// TLS alerts as QUIC errors (RFC 9001, section 4.8).
const TLS_ALERTS: std::ops::Range<u64> = 0x100..0x200;

/// The first message of each side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) region: Region,
    pub(super) host: HostId,
    /// The address that other hosts send to.
    pub(super) advertise: SocketAddr,
    /// Random at each start, to tell a new process from an old one at the same address.
    pub(super) incarnation: u64,
    /// Fingerprint of the sender's statements, used to detect whether the two sides need to exchange them.
    pub(super) trust: TrustFingerprint,
    /// The sender's time, in seconds since 1970. Missing before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) now_s: Option<i64>,
    /// Set on a link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) link: Option<LinkHello>,
    /// Not sent: the receiver takes it from the sender's certificate.
    #[serde(skip)]
    pub(super) limit: Limit,
}

/// What the hello of a link adds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LinkHello {
    /// The address of the sender's packets before any NAT.
    pub(super) local: SocketAddr,
    /// Where the sender sees the receiver.
    pub(super) sees: SocketAddr,
    /// Whether the sender was told to use the receiver as its relay.
    pub(super) is_seed: bool,
    /// The `name:port` that the sender was told, unless it was told an address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<String>,
}

/// Why a connection failed or ended.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum Ended {
    /// This host rejected the other one.
    #[error("refused by this host: {0}")]
    ByUs(Rejection),
    /// The other host rejected this one.
    #[error("refused by the other host: {0}")]
    ByPeer(Rejection),
    /// The host is unreachable, or the connection failed.
    #[error(transparent)]
    Lost(#[from] ConnectionError),
    /// This host has given up before the hellos, for this reason.
    #[error("{0}")]
    Local(String),
    /// No valid response.
    #[error("no answer")]
    Silent,
}

impl Ended {
    /// The rejection, if there was one.
    pub(super) fn refusal(&self) -> Option<&Rejection> {
        match self {
            Ended::ByUs(refusal) | Ended::ByPeer(refusal) => Some(refusal),
            Ended::Lost(_) | Ended::Local(_) | Ended::Silent => None,
        }
    }

    /// Interprets a connection error.
    pub(super) fn from_connection(error: ConnectionError) -> Self {
        match &error {
            ConnectionError::ApplicationClosed(close) if close.error_code == REFUSED => {
                let refusal = serde_json::from_slice(&close.reason);
                Ended::ByPeer(refusal.unwrap_or_else(|_| {
                    Rejection::Protocol("the reason for the rejection cannot be parsed".into())
                }))
            }
            ConnectionError::TransportError(tls) if TLS_ALERTS.contains(&u64::from(tls.code)) => {
                Ended::ByUs(Rejection::Tls(tls.reason.clone()))
            }
            ConnectionError::ConnectionClosed(close) if TLS_ALERTS.contains(&u64::from(close.error_code)) => {
                Ended::ByPeer(Rejection::Tls(close.to_string()))
            }
            _ => Ended::Lost(error),
        }
    }
}

impl From<tokio::time::error::Elapsed> for Ended {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Ended::Silent
    }
}

impl From<WriteError> for Ended {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::ConnectionLost(error) => Ended::from_connection(error),
            _ => Ended::Silent,
        }
    }
}

impl From<ReadToEndError> for Ended {
    fn from(error: ReadToEndError) -> Self {
        match error {
            ReadToEndError::Read(quinn::ReadError::ConnectionLost(error)) => Ended::from_connection(error),
            _ => Ended::Silent,
        }
    }
}

/// Exchanges hellos. The caller must [`check`] the received hello before using the connection.
pub(super) async fn exchange(connection: &Connection, own: &Hello) -> Result<Hello, Ended> {
    if presented(connection).is_none() {
        // Require the certificate here. It is optional in the TLS handshake, because joining hosts have none.
        return Err(Ended::ByUs(Rejection::Tls("no host certificate".into())));
    }
    let mut stream = connection.open_uni().await.map_err(Ended::from_connection)?;
    let words = serde_json::to_vec(own).expect("a hello is serializable");
    stream.write_all(&words).await?;
    // This fails if the connection is closed. The next read reports that error.
    _ = stream.finish();
    read(connection).await
}

/// Reads the other side's hello.
pub(super) async fn read(connection: &Connection) -> Result<Hello, Ended> {
    let mut stream = connection.accept_uni().await.map_err(Ended::from_connection)?;
    let words = stream.read_to_end(HELLO_BYTES_MAX).await?;
    serde_json::from_slice(&words)
        .map_err(|error| Ended::ByUs(Rejection::Protocol(format!("the hello message is malformed: {error}"))))
}

/// The certificates of the other side, as it presented them in the handshake.
pub(super) fn presented(connection: &Connection) -> Option<Vec<CertificateDer<'static>>> {
    Some(*connection.peer_identity()?.downcast().ok()?)
}

/// Checks that the other side's hello matches its certificate, and that it is a different host in the same region.
pub(super) fn check(own: &Hello, peer: &Hello, (region, host): (Region, HostId)) -> Result<(), Rejection> {
    if region != own.region || peer.region != own.region {
        let text = format!(
            "{host} has a certificate for region {region} and claims region {}, but {} is in region {}",
            peer.region, own.host, own.region
        );
        return Err(Rejection::Region(text));
    }
    if host != peer.host {
        return Err(Rejection::Name(format!(
            "the certificate of {host} is used by an agent that claims to be {}",
            peer.host
        )));
    }
    if LinkId::in_address(peer.advertise).is_some_and(|id| id != LinkId::of(&host)) {
        return Err(Rejection::Protocol(format!("{host} advertises the stand-in address of another host")));
    }
    if peer.limit.is_set() && peer.advertise != LinkId::of(&host).address() {
        return Err(Rejection::Protocol(format!("{host} is limited, but is not a remote host")));
    }
    if peer.host == own.host {
        return Err(Rejection::DuplicateHost { host, address: peer.advertise });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_must_be_the_host_in_its_certificate() {
        let hello = |region: &str, host: &str| Hello {
            region: region.parse().unwrap(),
            host: host.parse().unwrap(),
            advertise: "192.0.2.1:7946".parse().unwrap(),
            incarnation: 1,
            trust: [0; 16],
            now_s: None,
            link: None,
            limit: Limit::default(),
        };
        let own = hello("r", "a");
        let cases = [
            ("peer", hello("r", "b"), ("r", "b"), None),
            ("other region in the certificate", hello("r", "b"), ("s", "b"), Some("region")),
            ("other region claimed", hello("s", "b"), ("r", "b"), Some("region")),
            ("other host claimed", hello("r", "c"), ("r", "b"), Some("name")),
            ("our name claimed", hello("r", "a"), ("r", "b"), Some("name")),
            (
                "stand-in of another host",
                Hello { advertise: LinkId(1).address(), ..hello("r", "b") },
                ("r", "b"),
                Some("protocol"),
            ),
            ("our own certificate", hello("r", "a"), ("r", "a"), Some("duplicate")),
        ];
        for (case, peer, (region, host), expected) in cases {
            let refusal = check(&own, &peer, (region.parse().unwrap(), host.parse().unwrap())).err();
            assert_eq!(refusal.as_ref().map(Rejection::reason), expected, "{case}");
        }
    }
}
