//! Renews this host's certificate.

use std::time::Duration;

use gossip::invitation::{IssuedCertificate, JoinRefused};
use gossip::trust::certificate::CertificateDer;
use gossip::trust::statement::{self, Signed};
use gossip::{Identity, Limit, unix_s};
use node_agent::{Handle, HostRequest, TICK};
use rand::seq::SliceRandom as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::Certificates;

/// How long another host may take to issue a certificate.
pub(crate) const ISSUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time between two attempts, in seconds.
const RETRY_MAX_S: i64 = 60;
/// A failed renewal is retried within `1 / RETRY_PART` of the certificate's remaining lifetime.
const RETRY_PART: i64 = 20;
/// How long other hosts get to contradict this host's clock, before a certificate is replaced because of that clock.
const CLOCK_WAIT: Duration = Duration::from_secs(6);
/// The start of 2020. A clock before that was never set, even if no other host is there to say so.
const PLAUSIBLE_FROM_S: i64 = 1_577_836_800;

/// A request to an issuer.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CertificateRequest {
    /// A signed [`JoinRequest`] from a host without a certificate. Any host may relay it to the issuer.
    Join(Signed),
    /// The chain of a certificate to renew. Any host may request this, because a certificate is useless without its
    /// key.
    Renew(
        #[serde(serialize_with = "statement::encode", deserialize_with = "statement::decode")]
        Vec<CertificateDer<'static>>,
    ),
}

impl HostRequest for CertificateRequest {
    const NAME: &'static [&'static str] = &["certificate"];
    type Response = Result<IssuedCertificate, JoinRefused>;

    fn is_within(&self, _: &Limit) -> bool {
        matches!(self, CertificateRequest::Renew(_))
    }
}

/// Renews the certificate when it is due, or when the region retires its authority. Never returns.
pub(super) async fn renew_certificate(certificates: Certificates, handle: Handle) {
    let mut trust = certificates.identity.trust.subscribe();
    let mut premature_since = None;
    let mut attempts = 0;
    let mut retry_at = Instant::now();
    loop {
        let validity = certificates.identity.certificate().validity;
        let now = unix_s();
        premature_since = (now < validity.from).then(|| premature_since.unwrap_or_else(Instant::now));

        let is_premature = premature_since.is_some_and(|since| since.elapsed() >= CLOCK_WAIT);
        let trusts_clock = now >= PLAUSIBLE_FROM_S && !handle.state.borrow().clock.is_doubted();
        let is_due =
            validity.is_overdue(now) || (trusts_clock && (is_premature || now >= validity.renewal()));

        if !(is_due || certificates.is_retiring() || certificates.depends_on_other_issuer()) {
            attempts = 0;
            retry_at = Instant::now();
        } else if Instant::now() >= retry_at {
            attempt(&certificates, &handle).await;
            // Without an issuer, an attempt costs nothing, and the first one after its return should not wait.
            let has_issuer = handle.state.borrow().gossiped.issuers().any(|(_, host)| host.liveness.is_up());
            attempts = if has_issuer { attempts + 1 } else { 0 };
            let pause_s = ((validity.to - now) / RETRY_PART).min(attempts).clamp(0, RETRY_MAX_S);
            retry_at = Instant::now() + Duration::from_secs(pause_s.cast_unsigned());
        }

        // The pause is short, because the wall clock may jump.
        if timeout(2 * TICK, trust.changed()).await.is_ok() {
            retry_at = Instant::now();
        }
    }
}

async fn attempt(certificates: &Certificates, handle: &Handle) {
    let error = renew(certificates, handle).await.err();
    let is_news = certificates.set_renewal_error(error.clone());
    match error {
        None => tracing::info!("renewed the certificate"),
        Some(error) if is_news => tracing::warn!("cannot renew the certificate, will retry: {error}"),
        Some(error) => tracing::debug!("cannot renew the certificate, will retry: {error}"),
    }
}

/// Issues a new certificate locally if this host is an issuer. Otherwise requests one from each issuer in turn.
async fn renew(certificates: &Certificates, handle: &Handle) -> Result<(), String> {
    let identity = &certificates.identity;
    if let Some(authority) = certificates.authority().map_err(|error| error.message)? {
        let chain = certificates.issue(
            &authority,
            &identity.host,
            (&identity.key().verifying_key(), &identity.limit),
        );
        return certificates.replace(chain).map_err(|error| error.message);
    }
    let mut issuers = handle.change(|local| local.live_issuers()).await.map_err(|error| error.message)?;
    issuers.shuffle(&mut rand::rng());
    let mut why = "no host that can issue certificates is responding".to_owned();
    for issuer in issuers {
        let request = CertificateRequest::Renew(identity.certificate().chain.clone());
        tracing::debug!(%issuer, "asking for a new certificate");
        let issued = handle.ask(&issuer, &request, ISSUE_TIMEOUT).await;
        let replaced = issued.and_then(|issued| {
            let issued = issued.map_err(|refusal| explain(&refusal, identity))?;
            identity.trust.merge(&issued.statements).map_err(|error| error.to_string())?;
            certificates.replace(issued.chain).map_err(|error| error.message)
        });
        match replaced {
            Ok(()) => return Ok(()),
            Err(error) => why = format!("{issuer}: {error}"),
        }
    }
    Err(why)
}

/// An issuer has no refusal of its own for an expired certificate, because older agents could not read it.
fn explain(refusal: &JoinRefused, identity: &Identity) -> String {
    if *refusal == JoinRefused::Altered && identity.certificate().validity.to < unix_s() {
        return "this host has not been readmitted".to_owned();
    }
    refusal.to_string()
}
