//! Joining a region by invitation. A token contains the hash of the region's CA, the addresses of some hosts, and a
//! secret that proves that its holder was invited.

mod refused;
mod request;
mod token;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use rustls::pki_types::CertificateDer;
use tokio::time;

use crate::clock::unix_s;
use crate::id::{HostId, Region};
use crate::records::stand_in::LinkId;
use crate::transport::quic::join::{Unanswered, ask};
use crate::trust::key::SigningKey;
use crate::trust::{Statements, Trust, Untrusted};

pub use refused::JoinRefused;
pub use request::{FormerIdentity, IssuedCertificate, JoinRequest, WantedCertificate};
pub use token::{MalformedToken, RelayHints, Token};

/// How long to keep retrying if no host responds.
const ASKING_BOUND: Duration = Duration::from_secs(8);
/// Delay before an address is tried again.
const PAUSE: Duration = Duration::from_millis(500);
/// How long the first address is tried alone. It is the one that the inviting host prefers.
const HEAD_START: Duration = Duration::from_secs(1);
/// How long UDP is tried alone.
const TCP_DELAY: Duration = Duration::from_secs(3);
/// How long other addresses may take after one has found NAT. They may be on a path without it.
const AFTER_NAT: Duration = Duration::from_secs(2);

/// The host that asks for a certificate.
pub struct JoiningHost {
    /// Its name.
    pub name: HostId,
    /// The key to certify.
    pub key: SigningKey,
    /// See [`WantedCertificate::former`].
    pub former: Option<FormerIdentity>,
}

/// A way from a joining host to an address in its token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoinRoute {
    /// The address in the token.
    pub to: SocketAddr,
    /// The local address to send from.
    pub from: SocketAddr,
    /// Where other hosts will reach the joining host.
    pub advertise: SocketAddr,
    /// Whether to refuse the join if the region sees another address than `from` or `advertise`.
    pub refuses_nat: bool,
    /// Whether the host joins as a remote host.
    pub remoteness: Remoteness,
}

/// When a host joins as a remote host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remoteness {
    /// If the region's side of the path has NAT, or another address family.
    IfOutside,
    /// Also if its own side has NAT.
    IfTranslated,
    /// Always.
    Always,
    /// Always, and the inviting host has called it: that host cannot be dialled later.
    Called,
}

impl JoinRoute {
    /// The routes to all addresses in a token, for a host that has the address it advertises.
    pub fn direct(token: &Token, advertise: SocketAddr) -> Vec<JoinRoute> {
        let route = |to: &SocketAddr| JoinRoute {
            to: *to,
            from: (advertise.ip(), 0).into(),
            advertise,
            refuses_nat: true,
            remoteness: Remoteness::IfOutside,
        };
        token.addresses().iter().map(route).collect()
    }
}

/// What a host needs to be part of a region, besides its own key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    /// The region.
    pub region: Region,
    /// The certificates of the region's CAs.
    pub cas: Vec<CertificateDer<'static>>,
    /// The host's certificate, followed by its issuer's intermediate certificate, if any.
    pub chain: Vec<CertificateDer<'static>>,
    /// The region's statements.
    pub statements: Statements,
    /// Gossip addresses of other hosts, first the one that answered.
    pub seeds: Vec<SocketAddr>,
    /// The issuer's VXLAN port, if it has told it.
    pub vxlan_port: Option<u16>,
    /// The route that has worked, if the host is remote.
    pub remote: Option<JoinRoute>,
}

/// Asks the hosts in a token for a certificate with this host's name and key.
///
/// Retrying is safe: repeats of the same request count as one use of the token.
///
/// # Errors
/// No host responds, or the request is refused. The error says why, and what to do next.
pub async fn request_certificate(
    token: &Token,
    host: &JoiningHost,
    routes: &[JoinRoute],
) -> Result<Admission, JoinRefused> {
    let outcome = request_from_any(token, host, routes).await;
    let Some(route) = outcome.remote_route else { return outcome.answer };

    let route = JoinRoute { remoteness: Remoteness::Always, ..route };
    request_from_any(token, host, &[route]).await.answer
}

/// How a request to several hosts has ended.
struct JoinOutcome {
    answer: Result<Admission, JoinRefused>,
    /// After a refusal, a route on which this host may still join as a remote host.
    remote_route: Option<JoinRoute>,
}

async fn request_from_any(token: &Token, host: &JoiningHost, routes: &[JoinRoute]) -> JoinOutcome {
    let has_answer = AtomicBool::new(false);
    let attempt = async |(route, tcp_port): (JoinRoute, Option<u16>), delay: Duration| {
        time::sleep(delay).await;
        if tcp_port.is_some() && has_answer.load(Relaxed) {
            return None;
        }
        let outcome = request_from(route, tcp_port, token, host).await;
        let is_answer = !matches!(outcome, Err(None | Some(JoinRefused::OtherRegion { .. })));
        has_answer.fetch_or(is_answer && tcp_port.is_none(), Relaxed);
        Some(((route, tcp_port), outcome))
    };
    let delays = std::iter::once(Duration::ZERO).chain(std::iter::repeat(HEAD_START));
    let mut attempts: FuturesUnordered<_> =
        routes.iter().zip(delays).map(|(route, delay)| attempt((*route, None), delay)).collect();
    // Only links run over TCP, so a host that needs it is remote.
    let tcp_port = token.relay().tcp_port;
    for route in routes.iter().filter(|route| tcp_port.is_some() && route.remoteness != Remoteness::Called) {
        attempts.push(attempt((JoinRoute { remoteness: Remoteness::Always, ..*route }, tcp_port), TCP_DELAY));
    }
    let mut refused = JoinRefused::Unreachable { addresses: routes.iter().map(|route| route.to).collect() };
    let bound = ASKING_BOUND + if tcp_port.is_some() { 2 * TCP_DELAY } else { Duration::ZERO };
    let (mut deadline, mut outside) = (time::Instant::now() + bound, None);
    while let Ok(Some(ended)) = time::timeout_at(deadline, attempts.next()).await {
        let Some((way @ (route, _), outcome)) = ended else { continue };
        match outcome {
            Ok(admission) => return JoinOutcome { answer: Ok(admission), remote_route: None },
            Err(Some(refusal)) if refusal.is_final() => {
                return JoinOutcome { answer: Err(refusal), remote_route: None };
            }
            Err(None) => attempts.push(attempt(way, PAUSE)),
            Err(Some(refusal)) => {
                match refusal {
                    JoinRefused::IssuerUnreachable { .. } => attempts.push(attempt(way, PAUSE)),
                    JoinRefused::Nat { .. } | JoinRefused::Outside { .. } => {
                        deadline = deadline.min(time::Instant::now() + AFTER_NAT);
                        let is_nat = matches!(refusal, JoinRefused::Nat { .. });
                        outside = outside
                            .or((!is_nat || route.remoteness == Remoteness::IfTranslated).then_some(route));
                    }
                    _ => {}
                }
                refused = refusal;
            }
        }
    }
    JoinOutcome { answer: Err(refused), remote_route: outside }
}

/// Requests the certificate from one host. Returns `Err(None)` if that host does not respond.
async fn request_from(
    route: JoinRoute,
    tcp_port: Option<u16>,
    token: &Token,
    host: &JoiningHost,
) -> Result<Admission, Option<JoinRefused>> {
    let JoiningHost { name: host, key, former } = host;
    let (at, is_remote) = (route.to, matches!(route.remoteness, Remoteness::Always | Remoteness::Called));
    let wanted = &WantedCertificate {
        host: host.clone(),
        address: if is_remote { LinkId::of(host).address() } else { route.advertise },
        at: unix_s(),
        source: (route.refuses_nat && !is_remote).then_some(route.from.ip()),
        via: (route.remoteness != Remoteness::Called).then_some(at),
        former: former.clone(),
    };
    let request = JoinRequest::sign(token, key, wanted);
    let request = serde_json::to_vec(&request).expect("a request is serializable");
    let (presented, answer) = ask((route.from, at, tcp_port), token.ca(), &request).await.map_err(
        |unanswered| match unanswered {
            Unanswered::OtherCa => Some(JoinRefused::OtherRegion { address: at }),
            Unanswered::Silent(why) => {
                tracing::debug!(%at, "no answer: {why}");
                None
            }
        },
    )?;
    let altered = || Some(JoinRefused::Altered);
    let answer: Result<IssuedCertificate, _> = serde_json::from_slice(&answer).map_err(|_| altered())?;
    let issued = answer.map_err(Some)?;
    if issued.is_remote != is_remote {
        return Err(Some(JoinRefused::NoLinks { hosts: vec![token.issuer().clone()] }));
    }
    let IssuedCertificate { chain, statements, mut seeds, vxlan_port, .. } = issued;
    seeds.sort_by_key(|seed| *seed != at);
    let trust = Trust::in_presented(&presented, token.ca()).ok_or_else(altered)?;
    let trust = trust.merged(&statements).map_err(|_| altered())?.unwrap_or(trust);
    let (certificate, issuers) = chain.split_first().ok_or_else(altered)?;
    let certified = trust.verify(certificate, issuers, unix_s()).map_err(|error| match error {
        Untrusted::Revoked(_) => Some(JoinRefused::Revoked { host: wanted.host.clone() }),
        _ => altered(),
    })?;
    if (&certified.host, certified.key) != (&wanted.host, key.verifying_key()) {
        return Err(altered());
    }
    let cas = trust.authorities().cas.clone();
    Ok(Admission {
        region: certified.region,
        cas,
        chain,
        statements,
        seeds,
        vxlan_port,
        remote: is_remote.then_some(route),
    })
}
