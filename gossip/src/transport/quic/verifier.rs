//! Decides in the TLS handshake whether the other side belongs to the region, and presents this host's certificate.
//! The trust store and the certificate may change at any time, so each handshake reads their current values.

use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, PeerIncompatible,
    SignatureScheme,
};

use crate::trust::certificate::CertificateHash;
use crate::trust::identity::Identity;
use crate::trust::{Trust, TrustStore, Untrusted};

/// The ALPN protocol for hosts that have no certificate yet.
pub(super) const JOIN_ALPN: &[u8] = b"warren-join/1";

/// The cryptography provider. The process-wide default is not used, as another crate may have set it.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but neither has WireGuard")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    // If P-384 is listed at all, a server of rustls chooses it, and it is far slower in ring. Every release has X25519.
    let kx_groups = vec![rustls::crypto::ring::kx_group::X25519];
    Arc::new(CryptoProvider { kx_groups, ..rustls::crypto::ring::default_provider() })
}

/// The hosts that this host trusts.
#[derive(Debug)]
pub(super) enum Trusted {
    /// The hosts of its region.
    Region(TrustStore),
    /// Hosts that present the CA with this hash and a certificate issued under it. Used by a joining host. Expiry is
    /// not checked, because that host's clock may be wrong; the response to its join request reports any clock skew.
    Ca(CertificateHash),
}

#[derive(Debug)]
pub(super) struct RegionVerifier {
    trusted: Trusted,
    provider: Arc<CryptoProvider>,
}

impl RegionVerifier {
    pub(super) fn new(trusted: Trusted) -> Arc<Self> {
        Arc::new(Self { trusted, provider: provider() })
    }

    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let verified = match &self.trusted {
            Trusted::Region(trust) => {
                // Expiry is checked after the hellos, which tell both sides whether a clock is wrong.
                let trust = trust.current();
                match trust.verify(certificate, issuers, now) {
                    Err(Untrusted::Time { .. }) => trust.verify_when_issued(certificate, issuers),
                    verified => verified,
                }
            }
            Trusted::Ca(ca) => Trust::in_presented(issuers, *ca)
                .ok_or(Untrusted::Authority)
                .and_then(|trust| trust.verify_when_issued(certificate, issuers)),
        };
        let error = match verified {
            // Let a revoked host through for now. It is rejected during the hello exchange, after it has been sent
            // proof of its revocation.
            Ok(_) | Err(Untrusted::Revoked(_)) => return Ok(()),
            Err(error) => error,
        };
        // Each of these has a TLS alert of its own, which tells the other side why it was rejected.
        Err(Error::InvalidCertificate(match error {
            Untrusted::Authority | Untrusted::Region(_) => CertificateError::UnknownIssuer,
            Untrusted::Time { .. } | Untrusted::Revoked(_) | Untrusted::Malformed(_) => {
                CertificateError::Other(OtherError(Arc::new(error)))
            }
        }))
    }

    fn verify_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Presents the host's current certificate.
#[derive(Debug)]
pub(super) struct Presenter {
    identity: Identity,
    key: Arc<dyn SigningKey>,
}

impl Presenter {
    pub(super) fn new(identity: &Identity) -> Result<Arc<Self>, Error> {
        let key = provider().key_provider.load_private_key(identity.key.for_tls())?;
        Ok(Arc::new(Self { identity: identity.clone(), key }))
    }

    /// Builds the certificate chain to present. A joining host has only the hash of a CA, so it gets all CA
    /// certificates. Other hosts get only the successor CA's certificate during a rotation, because they may not have
    /// it yet.
    fn present(&self, to_joining_host: bool) -> Option<Arc<CertifiedKey>> {
        let trust = self.identity.trust.current();
        let cas = trust.authorities().cas.iter().skip(usize::from(!to_joining_host));
        let chain = self.identity.certificate().chain.iter().chain(cas).cloned().collect();
        Some(Arc::new(CertifiedKey::new(chain, self.key.clone())))
    }
}

impl ResolvesServerCert for Presenter {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let joins = hello.alpn().is_some_and(|mut protocols| protocols.any(|name| name == JOIN_ALPN));
        self.present(joins)
    }
}

impl ResolvesClientCert for Presenter {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.present(false)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Rejects a TLS 1.2 signature, because only TLS 1.3 is enabled.
fn tls12() -> Result<HandshakeSignatureValid, Error> {
    Err(PeerIncompatible::Tls12NotOffered.into())
}

impl ServerCertVerifier for RegionVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(certificate, issuers, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

impl ClientCertVerifier for RegionVerifier {
    /// Client certificates are optional, because joining hosts have none yet. All other hosts are checked during the
    /// hello exchange.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(certificate, issuers, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}
