//! Issues certificates, as a region's CA or as an issuer.

use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyUsagePurpose, SanType,
};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;

use super::certificate::{AuthorityCertificate, LIMIT_SCHEME, MalformedCertificate, SERVER_NAME, Validity};
use super::key::{SigningKey, VerifyingKey};
use super::limit::Limit;
use crate::id::{HostId, Region};

/// The attribute `generationQualifier` of a distinguished name (RFC 5280, appendix A.1).
const GENERATION_QUALIFIER: [u64; 4] = [2, 5, 4, 44];

/// A certificate authority: the region's CA, or an issuer.
#[derive(Debug, Clone)]
pub struct Authority {
    region: Region,
    certificate: CertificateDer<'static>,
    key: SigningKey,
}

impl Authority {
    /// Creates a region's CA. Others must trust its certificate.
    pub fn create(region: &Region, key: SigningKey, validity: Validity) -> Self {
        let mut params = authority_params(region, region.as_str(), 1, validity);
        params.key_usages.push(KeyUsagePurpose::CrlSign);
        let certificate = params.self_signed(&key).expect("the parameters are valid").der().clone();
        Self { region: region.clone(), certificate, key }
    }

    /// An authority with an existing certificate.
    ///
    /// # Errors
    /// The certificate is not an authority's, or does not match the key.
    pub fn open(certificate: CertificateDer<'static>, key: SigningKey) -> Result<Self, MalformedCertificate> {
        let certified = AuthorityCertificate::read(&certificate)?;
        if certified.key != key.verifying_key() {
            return Err(MalformedCertificate::OtherKey);
        }
        Ok(Self { region: certified.region, certificate, key })
    }

    /// The region it issues certificates for.
    pub fn region(&self) -> &Region {
        &self.region
    }

    /// Its own certificate.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Its key, which also signs statements about the region.
    pub fn key(&self) -> &SigningKey {
        &self.key
    }

    /// Issues the certificate of a host without a limit.
    pub fn issue(&self, host: &HostId, key: &VerifyingKey, validity: Validity) -> CertificateDer<'static> {
        self.issue_within(&Limit::default(), host, key, validity)
    }

    /// Issues a host's certificate.
    pub fn issue_within(
        &self,
        limit: &Limit,
        host: &HostId,
        key: &VerifyingKey,
        validity: Validity,
    ) -> CertificateDer<'static> {
        let mut params = params(host.as_str(), validity);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let uri = format!("warren://{}/{host}", self.region);
        let text = |text: &str| Ia5String::try_from(text).expect("names are ASCII");
        params.subject_alt_names = vec![SanType::URI(text(&uri)), SanType::DnsName(text(SERVER_NAME))];
        if limit.is_set() {
            params.subject_alt_names.push(SanType::URI(text(&format!("{LIMIT_SCHEME}{}", limit.encode()))));
        } else {
            // Agents before 0.5.0 require this usage. So they refuse a limited host, instead of trusting it fully.
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        }
        self.sign(&params, key)
    }

    /// Issues the intermediate certificate that makes a host an issuer.
    pub fn delegate(&self, host: &HostId, key: &VerifyingKey, validity: Validity) -> CertificateDer<'static> {
        // Nothing renews this certificate, so its start must not depend on the signer's clock.
        let validity = Validity { from: 0, ..validity };
        let mut params = authority_params(&self.region, &format!("{host} of {}", self.region), 0, validity);
        // The issuer has a different name under each CA. Otherwise, the certificates that it issued before a rotation
        // would stay valid after it, including revoked ones.
        let ca: String = self.key.verifying_key().to_string().chars().take(8).collect();
        params.distinguished_name.push(DnType::CustomDnType(GENERATION_QUALIFIER.to_vec()), ca);
        self.sign(&params, key)
    }

    /// Creates the CA that replaces this one. The old CA signs the new CA's certificate, so that a host that missed the
    /// start of the rotation can still verify other hosts.
    pub fn successor(&self, key: SigningKey, validity: Validity) -> Self {
        let params = authority_params(&self.region, self.region.as_str(), 1, validity);
        Self { region: self.region.clone(), certificate: self.sign(&params, &key.verifying_key()), key }
    }

    fn sign(&self, params: &CertificateParams, key: &VerifyingKey) -> CertificateDer<'static> {
        let issuer =
            Issuer::from_ca_cert_der(&self.certificate, &self.key).expect("the certificate is valid");
        params.signed_by(key, &issuer).expect("the parameters are valid").der().clone()
    }
}

/// Builds the parameters of an authority's certificate. The region is stored as the organizational unit.
fn authority_params(region: &Region, name: &str, below: u8, validity: Validity) -> CertificateParams {
    let mut params = params(name, validity);
    params.distinguished_name.push(DnType::OrganizationalUnitName, region.as_str());
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(below));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn params(name: &str, validity: Validity) -> CertificateParams {
    let at = |seconds| OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = (at(validity.from), at(validity.to));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "warren");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}
