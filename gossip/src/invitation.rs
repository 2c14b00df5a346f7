//! Joining a region by invitation. A token contains the hash of the region's CA, the addresses of some hosts, and a
//! secret that proves that its holder was invited.

mod refused;
mod request;
mod token;

use std::net::SocketAddr;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use tokio::time;

use crate::config::unix_s;
use crate::id::{HostId, Region};
use crate::quic::join::{Unanswered, ask};
use crate::trust::key::SigningKey;
use crate::trust::{Statements, Trust, Untrusted};

pub use refused::JoinRefused;
pub use request::{IssuedCertificate, JoinRequest, WantedCertificate};
pub use token::{MalformedToken, Token};

/// How long to keep retrying if no host responds.
const ASKING_BOUND: Duration = Duration::from_secs(10);
/// Delay before all addresses are tried again.
const PAUSE: Duration = Duration::from_millis(500);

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
    /// Gossip addresses of other hosts.
    pub seeds: Vec<SocketAddr>,
}

/// Asks the hosts in a token for a certificate with this host's name and key. `address` is where other hosts will
/// reach this one.
///
/// Retrying is safe: repeats of the same request count as one use of the token.
///
/// # Errors
/// No host responds, or the request is refused. The error says why, and what to do next.
pub async fn request_certificate(
    token: &Token,
    host: &HostId,
    address: SocketAddr,
    key: &SigningKey,
) -> Result<Admission, JoinRefused> {
    let mut refused = JoinRefused::Unreachable { addresses: token.addresses().to_vec() };
    let asking = async {
        loop {
            let mut may_change = false;
            for at in token.addresses() {
                let wanted = WantedCertificate { host: host.clone(), address, at: unix_s() };
                match request_from(*at, token, key, &wanted).await {
                    Ok(admission) => return Some(admission),
                    Err(None) => may_change = true,
                    Err(Some(refusal)) => {
                        let is_final = refusal.is_final();
                        may_change |= matches!(refusal, JoinRefused::IssuerUnreachable { .. });
                        refused = refusal;
                        if is_final {
                            return None;
                        }
                    }
                }
            }
            if !may_change {
                return None;
            }
            time::sleep(PAUSE).await;
        }
    };
    time::timeout(ASKING_BOUND, asking).await.ok().flatten().ok_or(refused)
}

/// Requests the certificate from one host. Returns `Err(None)` if that host does not respond.
async fn request_from(
    at: SocketAddr,
    token: &Token,
    key: &SigningKey,
    wanted: &WantedCertificate,
) -> Result<Admission, Option<JoinRefused>> {
    let request = JoinRequest::sign(token, key, wanted);
    let request = serde_json::to_vec(&request).expect("a request is serializable");
    let (presented, answer) = ask(at, token.ca(), &request).await.map_err(|unanswered| match unanswered {
        Unanswered::OtherCa => Some(JoinRefused::OtherRegion { address: at }),
        Unanswered::Silent(why) => {
            tracing::debug!(%at, "no answer: {why}");
            None
        }
    })?;
    let altered = || Some(JoinRefused::Altered);
    let answer: Result<IssuedCertificate, _> = serde_json::from_slice(&answer).map_err(|_| altered())?;
    let IssuedCertificate { chain, statements, seeds } = answer.map_err(Some)?;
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
    Ok(Admission { region: certified.region, cas: trust.authorities().cas.clone(), chain, statements, seeds })
}
