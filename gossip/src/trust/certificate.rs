//! Reads X.509 certificates (RFC 5280).

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use blake2::{Blake2b512, Digest as _};
use ring::signature::{ED25519, UnparsedPublicKey};
pub use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::FromDer;

use super::key::VerifyingKey;
use super::limit::Limit;
use super::pem;
use crate::id::{HostId, Region};

/// The DNS name in every host certificate. rustls requires one; the host's name is in the `warren://` URI.
pub const SERVER_NAME: &str = "warren.internal";

/// Starts the URI that lists the networks of a limited host.
pub(super) const LIMIT_SCHEME: &str = "warren-networks:";

/// Tolerated clock skew in seconds. Certificates are backdated by this much.
pub const CLOCK_SLACK_S: i64 = 3600;
/// How much of its certificate's lifetime a host tries to have left at all times, in seconds.
const RESERVE_S: i64 = 85 * 86_400;

/// A certificate's validity period, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The first second.
    pub from: i64,
    /// The last second.
    pub to: i64,
}

impl Validity {
    /// The validity period of a certificate that is issued `now` and lasts for `seconds`.
    pub fn after(now: i64, seconds: i64) -> Self {
        Self { from: now - CLOCK_SLACK_S, to: now + seconds }
    }

    /// Whether it is valid at this time.
    pub fn contains(&self, now: i64) -> bool {
        (self.from..=self.to).contains(&now)
    }

    /// Whether it is over, for a host whose own certificate starts at `own_from`. A clock in 1970 finds every certificate
    /// still to come, but the host's own shows how late it is at least.
    pub fn has_expired(&self, now: i64, own_from: i64) -> bool {
        !self.contains(now) && self.to < now.max(own_from)
    }

    /// When the certificate was issued.
    pub fn issued(&self) -> i64 {
        (self.from + CLOCK_SLACK_S).min(self.to)
    }

    /// When the host should renew the certificate. That is early, so that the host or its issuer can be off for long: a
    /// certificate of 90 days is renewed after 5.
    pub fn renewal(&self) -> i64 {
        let lifetime = self.to - self.issued();
        self.to - RESERVE_S.clamp(lifetime / 3, lifetime * 17 / 18)
    }

    /// Whether a certificate with this validity should take the place of another. The newer one wins, unless it is not
    /// valid yet: then a wrong clock has made it.
    pub fn replaces(&self, other: &Validity, now: i64) -> bool {
        (self.from <= now, self.from, self.to) >= (other.from <= now, other.from, other.to)
    }

    /// Whether renewal is overdue: only a sixth of the lifetime is left.
    pub fn is_overdue(&self, now: i64) -> bool {
        now > self.overdue_after()
    }

    /// The last second before renewal is overdue.
    pub fn overdue_after(&self) -> i64 {
        self.to - (self.to - self.issued()) / 6
    }
}

/// Identifies a certificate by its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateHash([u8; 32]);

impl CertificateHash {
    /// The hash of a certificate.
    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        let hash = Blake2b512::digest(certificate);
        Self(*hash.first_chunk().expect("the hash is 64 bytes"))
    }
}

/// The contents of a host's certificate. Rely on them only after [`Trust::verify`](super::Trust::verify).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostCertificate {
    /// The region.
    pub region: Region,
    /// The host's name.
    pub host: HostId,
    /// The host's key.
    pub key: VerifyingKey,
    /// The validity period.
    pub validity: Validity,
    /// The networks that the host may use.
    pub limit: Limit,
}

/// The contents of a CA or issuer certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorityCertificate {
    /// The region.
    pub region: Region,
    /// The host that issues certificates with it. `None` for the region's CA.
    pub host: Option<HostId>,
    /// The key that signs certificates and statements.
    pub key: VerifyingKey,
    /// The validity period.
    pub validity: Validity,
}

/// Why a certificate cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MalformedCertificate {
    /// Not a certificate.
    #[error("it is not an X.509 certificate")]
    Format,
    /// An unsupported key type.
    #[error("its key is not an Ed25519 key")]
    Algorithm,
    /// It names no host.
    #[error("it has no warren name (a URI `warren://<region>/<host>` and the DNS name {SERVER_NAME})")]
    Name,
    /// Not an authority's certificate.
    #[error("it is not a CA certificate issued by warren")]
    Authority,
    /// The certificate and the key do not belong together.
    #[error("the key belongs to another certificate")]
    OtherKey,
}

impl HostCertificate {
    /// Reads a certificate without verifying it.
    pub fn read(certificate: &CertificateDer<'_>) -> Result<Self, MalformedCertificate> {
        let certificate = parse(certificate)?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let names = names.map(|names| &names.value.general_names).ok_or(MalformedCertificate::Name)?;
        let name = names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => {
                let (region, host) = uri.strip_prefix("warren://")?.split_once('/')?;
                Some((region.parse().ok()?, host.parse().ok()?))
            }
            _ => None,
        });
        let has_server_name = names.contains(&GeneralName::DNSName(SERVER_NAME));
        let (region, host) = name.filter(|_| has_server_name).ok_or(MalformedCertificate::Name)?;
        let limit = names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(LIMIT_SCHEME),
            _ => None,
        });
        let limit = limit.map_or(Some(Limit::default()), Limit::decode).ok_or(MalformedCertificate::Name)?;
        Ok(Self { region, host, key: key(&certificate)?, validity: validity(&certificate), limit })
    }
}

impl AuthorityCertificate {
    /// Whether this authority's key has signed a certificate.
    pub(super) fn has_signed(&self, certificate: &CertificateDer<'_>) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, self.key.0);
        parse(certificate)
            .is_ok_and(|c| key.verify(c.tbs_certificate.as_ref(), &c.signature_value.data).is_ok())
    }

    /// Reads a certificate without verifying it.
    pub(super) fn read(certificate: &CertificateDer<'_>) -> Result<Self, MalformedCertificate> {
        let certificate = parse(certificate)?;
        let subject = certificate.subject();
        let unit = subject.iter_organizational_unit().next().and_then(|unit| unit.as_str().ok());
        let region: Region = unit
            .and_then(|unit| unit.parse().ok())
            .filter(|_| certificate.is_ca())
            .ok_or(MalformedCertificate::Authority)?;
        let name = subject.iter_common_name().next().and_then(|name| name.as_str().ok());
        let host =
            name.and_then(|name| name.strip_suffix(region.as_str())?.strip_suffix(" of ")?.parse().ok());
        Ok(Self { host, key: key(&certificate)?, validity: validity(&certificate), region })
    }
}

/// The region or the host that a P-256 certificate of release 0.1.0 is for.
pub fn first_release_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = parse(certificate).ok().filter(|certificate| key(certificate).is_err())?;
    let is_ours =
        certificate.issuer().iter_organization().any(|name| name.as_str().is_ok_and(|name| name == "warren"));
    Some(certificate.subject().iter_common_name().next().filter(|_| is_ours)?.as_str().ok()?.to_owned())
}

/// A certificate in PEM form (RFC 7468).
pub fn to_pem(certificate: &CertificateDer<'_>) -> String {
    let text = BASE64.encode(certificate);
    let lines = text.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line));
    let lines: Vec<_> = lines.collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// Reads the first PEM certificate in a string.
///
/// # Errors
/// The text contains no certificate or is not valid PEM.
pub fn from_pem(text: &str) -> Result<CertificateDer<'static>, String> {
    pem::first(text, "CERTIFICATE").map(Into::into)
}

/// Reads the first certificate of a PEM file.
///
/// # Errors
/// The file cannot be read, contains no certificate, or is not valid PEM.
pub fn from_pem_file(path: &Path) -> Result<CertificateDer<'static>, String> {
    from_pem(&pem::open(path)?)
}

/// Reads all certificates of a PEM file.
///
/// # Errors
/// The file cannot be read or is not valid PEM.
pub fn all_from_pem_file(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    all_from_pem(&pem::open(path)?)
}

/// Reads all PEM certificates in a string.
///
/// # Errors
/// The text is not valid PEM.
pub fn all_from_pem(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    Ok(pem::blocks(text, "CERTIFICATE")?.into_iter().map(Into::into).collect())
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, MalformedCertificate> {
    match X509Certificate::from_der(certificate) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(MalformedCertificate::Format),
    }
}

fn validity(certificate: &X509Certificate<'_>) -> Validity {
    let validity = certificate.validity();
    Validity { from: validity.not_before.timestamp(), to: validity.not_after.timestamp() }
}

fn key(certificate: &X509Certificate<'_>) -> Result<VerifyingKey, MalformedCertificate> {
    let key = certificate.public_key();
    let bytes = key.subject_public_key.data.as_ref().try_into();
    let bytes = bytes.ok().filter(|_| key.algorithm.algorithm == OID_SIG_ED25519);
    bytes.map(VerifyingKey).ok_or(MalformedCertificate::Algorithm)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_early_in_its_lifetime() {
        let (now, day) = (1_800_000_000, 86_400);
        let validity = Validity::after(now, 90 * day);
        assert_eq!((validity.issued(), validity.renewal()), (now, now + 5 * day));
        assert!(!validity.is_overdue(now + 75 * day) && validity.is_overdue(now + 75 * day + 1));
        let short = Validity::after(now, 60);
        assert_eq!(short.renewal(), now + 4, "backdating does not affect the renewal time");
    }
}
