//! This host's identity: its certificate, its key, and the region's CA.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;

use tokio::sync::watch;

use crate::clock::unix_s;
use crate::id::{HostId, Region};
use crate::trust::certificate::{
    HostCertificate, MalformedCertificate, SERVER_NAME, Validity, all_from_pem_file,
};
use crate::trust::key::SigningKey;
use crate::trust::limit::Limit;
use crate::trust::statement::{InvalidStatement, Revocation};
use crate::trust::{Statements, Trust, TrustStore, Untrusted};

/// A host's certificate, key and trust store, verified against each other. Clones share the certificate, which can be
/// renewed while the agent runs.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The host's name.
    pub host: HostId,
    /// The region it belongs to.
    pub region: Region,
    /// The networks that it may use. They change only with its key.
    pub limit: Limit,
    /// Decides which hosts belong to the region.
    pub trust: TrustStore,
    pub(crate) key: SigningKey,
    certificate: Arc<watch::Sender<Arc<OwnCertificate>>>,
}

/// This host's certificate.
#[derive(Debug, PartialEq, Eq)]
pub struct OwnCertificate {
    /// The validity period.
    pub validity: Validity,
    /// The host's certificate, followed by any intermediate certificates.
    pub chain: Vec<CertificateDer<'static>>,
}

/// Why an identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file is missing or unreadable, or has no PEM block of the kind needed.
    #[error(
        "{path} cannot be read: {error}; it must hold a {expected} in PEM format, as written by `warren region issue`"
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// What it should hold.
        expected: &'static str,
        /// What went wrong.
        error: String,
    },
    /// The CA file holds something that is not a CA certificate.
    #[error("{path} is not a usable CA certificate: {error}; use the ca.pem that `warren region init` wrote")]
    Ca {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        error: String,
    },
    /// The certificate is not signed by this CA.
    #[error(
        "{path} is not signed by the CA in {ca}; issue it with that region's CA, or use the CA that issued it"
    )]
    OtherCa {
        /// The file.
        path: PathBuf,
        /// The CA's file.
        ca: PathBuf,
    },
    /// The certificate cannot be used for another reason.
    #[error("{path} is not a usable host certificate: {error}; issue it with `warren region issue`")]
    Unusable {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        error: String,
    },
    /// The key belongs to another certificate.
    #[error(
        "the key in {path} does not belong to the certificate in {cert}; use the two files that were issued together"
    )]
    OtherKey {
        /// The key's file.
        path: PathBuf,
        /// The certificate's file.
        cert: PathBuf,
    },
    /// The certificate names no host.
    #[error(
        "{path} has no warren name (a URI `warren://<region>/<host>` and the DNS name {SERVER_NAME}); issue it with `warren region issue`"
    )]
    Nameless {
        /// The file.
        path: PathBuf,
    },
}

impl Identity {
    /// Reads and checks the three PEM files.
    pub fn load(ca: &Path, cert: &Path, key: &Path) -> Result<Self, IdentityError> {
        let malformed_ca =
            |error: MalformedCertificate| IdentityError::Ca { path: ca.into(), error: error.to_string() };
        let trust = Trust::new(read_certificates(ca, "CA certificate")?).map_err(malformed_ca)?;
        let chain = read_certificates(cert, "certificate")?;
        let signing_key =
            SigningKey::from_pem_file(key).map_err(|error| unreadable(key, "private key", error))?;
        Self::new(chain, signing_key, TrustStore::new(trust)).map_err(|error| {
            let path = cert.to_path_buf();
            match error {
                Untrusted::Malformed(MalformedCertificate::OtherKey) => {
                    IdentityError::OtherKey { path: key.into(), cert: path }
                }
                Untrusted::Malformed(MalformedCertificate::Name) => IdentityError::Nameless { path },
                Untrusted::Authority => IdentityError::OtherCa { path, ca: ca.into() },
                error => IdentityError::Unusable { path, error: error.to_string() },
            }
        })
    }

    /// Checks a certificate chain that starts with the host's own certificate. An expired certificate is accepted, so
    /// that the agent can still serve its containers, although other hosts will reject it.
    ///
    /// # Errors
    /// Other hosts would reject the chain, or the key belongs to another certificate.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: SigningKey,
        trust: TrustStore,
    ) -> Result<Self, Untrusted> {
        let (certificate, issuers) = chain.split_first().ok_or(MalformedCertificate::Format)?;
        let certified = trust.current().verify_when_issued(certificate, issuers)?;
        if certified.key != key.verifying_key() {
            return Err(MalformedCertificate::OtherKey.into());
        }
        let certificate = Arc::new(OwnCertificate { validity: certified.validity, chain });
        let certificate = Arc::new(watch::Sender::new(certificate));
        Ok(Self {
            host: certified.host,
            region: certified.region,
            limit: certified.limit,
            trust,
            key,
            certificate,
        })
    }

    /// The certificate in use.
    pub fn certificate(&self) -> Arc<OwnCertificate> {
        self.certificate.borrow().clone()
    }

    /// Returns a receiver that is notified of each renewal.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<OwnCertificate>> {
        self.certificate.subscribe()
    }

    /// The host's key.
    pub fn key(&self) -> &SigningKey {
        &self.key
    }

    /// Switches to the certificate of `new`, unless it is older. Existing connections stay open. Returns whether the
    /// certificate changed.
    ///
    /// # Errors
    /// `new` has a different name, limit or key.
    pub fn renew(&self, new: &Identity) -> Result<bool, MalformedCertificate> {
        let is_same = (&self.region, &self.host, &self.limit, self.key.verifying_key())
            == (&new.region, &new.host, &new.limit, new.key.verifying_key());
        if !is_same {
            return Err(MalformedCertificate::OtherKey);
        }
        let new = new.certificate();
        Ok(self.certificate.send_if_modified(|certificate| {
            let is_new = *certificate != new && new.validity.replaces(&certificate.validity, unix_s());
            if is_new {
                self.trust.set_own_from(new.validity.from);
                *certificate = new;
            }
            is_new
        }))
    }

    /// The revocation of this host or of its issuer, if there is one.
    pub fn revocation(&self) -> Option<Revocation> {
        match self.verify(&self.trust.current()) {
            Err(Untrusted::Revoked(revocation)) => Some(revocation),
            _ => None,
        }
    }

    /// Verifies this host's certificate, whether it has expired or not.
    ///
    /// # Errors
    /// Returns the reason if `trust` rejects the certificate.
    pub fn verify(&self, trust: &Trust) -> Result<HostCertificate, Untrusted> {
        let own = self.certificate();
        let (certificate, issuers) = own.chain.split_first().ok_or(MalformedCertificate::Format)?;
        trust.verify_when_issued(certificate, issuers)
    }

    /// Restores the region's saved statements, and stores each change from now on.
    pub fn restore_trust(
        &self,
        stored: &Statements,
        save: impl Fn(&Statements) -> io::Result<()> + Send + Sync + 'static,
    ) {
        self.trust.set_own_from(self.certificate().validity.from);
        let restored = self.trust.current().restored(stored).and_then(|trust| match self.verify(&trust) {
            // Discard the statements: since they were saved, this host has received a certificate from another CA.
            Err(Untrusted::Authority) => Err(InvalidStatement::Signer),
            _ => Ok(trust),
        });
        let restored = restored.inspect_err(|error| {
            tracing::warn!("ignoring the region's stored revocations and authorities: {error}");
        });
        self.trust.restore(restored.ok(), save);
    }
}

fn read_certificates(
    path: &Path,
    expected: &'static str,
) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let certificates = all_from_pem_file(path).map_err(|error| unreadable(path, expected, error))?;
    if certificates.is_empty() {
        return Err(unreadable(path, expected, "it has no CERTIFICATE PEM block"));
    }
    Ok(certificates)
}

fn unreadable(path: &Path, expected: &'static str, error: impl ToString) -> IdentityError {
    IdentityError::Unreadable { path: path.into(), expected, error: error.to_string() }
}
