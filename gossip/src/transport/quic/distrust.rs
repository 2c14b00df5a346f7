//! Connections to hosts that the region no longer trusts, because they were revoked, their CA or their key
//! was replaced, or their grace has ended.

use std::time::Duration;

use quinn::Connection;
use tokio::time;

use super::FLUSH_PAUSE;
use super::hello::presented;
use super::peer::Kind;
use crate::clock::unix_s;
use crate::transport::spread;
use crate::transport::wire::Rejection;
use crate::trust::certificate::HostCertificate;
use crate::trust::{Statements, TrustStore, Untrusted};

/// Timeout for delivering the proof of revocation to a revoked host.
const PROOF_BOUND: Duration = Duration::from_secs(1);

/// Verifies the certificate of an open connection again, because the TLS handshake accepts revoked and expired ones.
pub(super) fn verify(connection: &Connection, trust: &TrustStore) -> Result<HostCertificate, Rejection> {
    let chain = presented(connection).unwrap_or_default();
    let (certificate, issuers) =
        chain.split_first().ok_or_else(|| Rejection::Tls("no certificate was presented".to_owned()))?;
    let verified = trust.admit(certificate, issuers, unix_s()).map_err(|error| match error {
        Untrusted::Revoked(revocation) => Rejection::Revoked(revocation),
        error @ Untrusted::Time { .. } => Rejection::Tls(format!("certificate expired: {error}")),
        error => Rejection::Tls(error.to_string()),
    })?;
    if trust.is_replaced(&verified.host.node_id(), &verified.key, verified.validity.from) {
        return Err(Rejection::Name(format!("the name {} has passed to another machine", verified.host)));
    }
    Ok(verified)
}

/// Waits until the host at the other end is no longer trusted.
pub(super) async fn distrusted(connection: &Connection, trust: &TrustStore) -> Rejection {
    let mut changes = trust.subscribe();
    let mut grace = trust.subscribe_to_grace();
    loop {
        changes.mark_unchanged();
        grace.mark_unchanged();
        let certificate = match verify(connection, trust) {
            Ok(certificate) => certificate,
            Err(rejection) => return rejection,
        };
        let node_id = certificate.host.node_id();
        tokio::select! {
            // Cannot fail: `trust` owns the channels' senders.
            _ = changes.changed() => {}
            _ = grace.changed() => {}
            () = trust.replaced(&node_id, &certificate.key, certificate.validity.from) => {}
        }
    }
}

/// Sends a host the proof that it was revoked. A host leaves the region only on signed proof, so that no other host can
/// force it out.
pub(super) async fn send_proof(connection: &Connection, proof: &Statements) {
    let sending = async {
        let mut stream = connection.open_uni().await.ok()?;
        stream.write_all(&[Kind::Frame as u8]).await.ok()?;
        stream.write_chunk(spread::frame(proof)).await.ok()?;
        stream.finish().ok()?;
        stream.stopped().await.ok()
    };
    // If the proof is lost, it is sent again the next time the host connects.
    if let Ok(Some(_)) = time::timeout(PROOF_BOUND, sending).await {
        time::sleep(FLUSH_PAUSE).await;
    }
}
