//! Renews this host's certificate before it expires. The host keeps its key, and its connections stay open.

use std::time::Duration;

use gossip::unix_s;
use netplumb::kernel::Kernel;
use rand::seq::SliceRandom as _;
use tokio::time::timeout;

use super::Handle;
use super::command::Command;
use super::host_requests::CertificateRequest;
use crate::certificates::Certificates;
use crate::store::Store;

/// Longest time between two expiry checks, in seconds. Kept short because the wall clock may jump.
const PAUSE_S: i64 = 60;
/// A failed renewal is retried within `1 / RETRY_PART` of the certificate's remaining lifetime.
const RETRY_PART: i64 = 20;

/// Renews the certificate after two thirds of its lifetime, or when the region retires its authority. Never returns.
pub(super) async fn renew_certificate<K: Kernel, S: Store>(certificates: Certificates, agent: Handle<K, S>) {
    let mut trust = certificates.identity.trust.subscribe();
    let mut attempts = 0;
    loop {
        let (validity, now) = (certificates.identity.certificate().validity, unix_s());
        let mut pause = validity.renewal() - now;
        if pause <= 0 || certificates.is_retiring() || certificates.depends_on_other_issuer() {
            let renewed = renew(&certificates, &agent).await;
            match &renewed {
                Ok(()) => tracing::info!("renewed the certificate"),
                Err(error) => tracing::warn!("cannot renew the certificate, will retry: {error}"),
            }
            certificates.set_renewal_error(renewed.err());
            attempts += 1;
            pause = ((validity.to - now) / RETRY_PART).min(attempts);
        } else {
            attempts = 0;
        }
        _ = timeout(Duration::from_secs(pause.clamp(1, PAUSE_S).cast_unsigned()), trust.changed()).await;
    }
}

/// Issues a new certificate locally if this host is an issuer. Otherwise requests one from each issuer in turn.
async fn renew<K: Kernel, S: Store>(certificates: &Certificates, agent: &Handle<K, S>) -> Result<(), String> {
    let identity = &certificates.identity;
    if let Some(authority) = certificates.authority().map_err(|error| error.message)? {
        let chain = certificates.issue(&authority, &identity.host, &identity.key().verifying_key());
        return certificates.replace(chain).map_err(|error| error.message);
    }
    let mut issuers = agent.send(Command::ListIssuers).await.map_err(|error| error.message)?;
    issuers.shuffle(&mut rand::rng());
    let mut why = "no host that can issue certificates is responding".to_owned();
    for issuer in issuers {
        let request = CertificateRequest::Renew(identity.certificate().chain.clone());
        let issued = agent.request_certificate(issuer.clone(), request).await;
        let replaced = issued.and_then(|issued| {
            let issued = issued.map_err(|refusal| refusal.to_string())?;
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
