//! The TLS settings for an orchestrator's API.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::ApiAccess;

pub(super) fn client_config(access: &ApiAccess) -> anyhow::Result<ClientConfig> {
    #[expect(deprecated, reason = "the agent links only ring, which has no post-quantum key exchange")]
    let provider = Arc::new(ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;

    let builder = if access.is_insecure {
        let verifier = AnyServer(provider.signature_verification_algorithms);
        builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
    } else {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(access.ca.as_deref().unwrap_or_default()));
        ensure!(!roots.is_empty(), "no certificate of its certificate authority is configured");
        builder.with_root_certificates(roots)
    };

    let (Some(cert), Some(key)) = (&access.cert, &access.key) else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = certificates(cert);
    ensure!(!chain.is_empty(), "the client's certificate is not in PEM");
    // The parser's errors quote the key.
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok().context("the client's key is not in PEM")?;
    // `with_client_auth_cert` would parse the certificate, and refuse the X.509 v1 that MicroK8s issues.
    let own = CertifiedKey::new(chain, provider.key_provider.load_private_key(key)?);
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))))
}

fn certificates(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect()
}

/// Accepts any certificate, as a kubeconfig with `insecure-skip-tls-verify` asks.
#[derive(Debug)]
struct AnyServer(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
