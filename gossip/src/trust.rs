//! Decides which hosts belong to the region, based on its CAs and issuers, and the keys that were revoked. Pure, except
//! for [`TrustStore`].
//!
//! Every host stores these signed statements and forwards them. Only a CA of the region can change the list of CAs, so
//! no host has to trust the host that forwards the list.

pub mod authority;
pub mod certificate;
pub mod grace;
pub mod identity;
pub mod key;
pub mod limit;
mod pem;
pub mod statement;
mod store;
pub mod text_file;

use std::collections::BTreeMap;
use std::time::Duration;

use ring::digest::{Context, SHA256};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use serde::{Deserialize, Serialize};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use crate::id::Region;
use certificate::{AuthorityCertificate, CertificateHash, HostCertificate, MalformedCertificate};
use key::{Signature, VerifyingKey};
use statement::{Authorities, InvalidStatement, Revocation, Signed};
pub use store::TrustStore;

/// Maximum number of keys that the CA can revoke. The issuers share a separate limit of the same size.
/// Rotating the CA frees up entries: see `Trust::is_obsolete`.
pub const REVOCATIONS_MAX: usize = 1024;

/// How long a revocation may take to reach all issuers, in seconds. Until then, an issuer may still renew the
/// certificate of the revoked key.
const REVOCATION_DELAY_S: i64 = 7 * 86_400;

/// The signed statements of a region, as hosts exchange and store them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statements {
    /// The newest [`Authorities`]. `None` until the region's CA has signed any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorities: Option<Signed>,
    /// [`Revocation`]s.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revocations: Vec<Signed>,
}

/// A hash of a host's statements. Hosts with the same statements have the same fingerprint.
pub type TrustFingerprint = [u8; 16];

/// See [`Trust::authorities_version`].
pub(crate) type AuthoritiesVersion = (Option<Signature>, usize);

/// The region's authorities and revocations, as this host knows them.
#[derive(Debug, Clone)]
pub struct Trust {
    authorities: Authorities,
    anchors: Vec<TrustAnchor<'static>>,
    cas: Vec<AuthorityCertificate>,
    issuers: Vec<AuthorityCertificate>,
    revoked: BTreeMap<VerifyingKey, Revocation>,
    /// The signed form of the authorities and of each revocation.
    signed_authorities: Option<Signed>,
    signed_revocations: BTreeMap<VerifyingKey, Signed>,
}

/// Why a certificate is not trusted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Untrusted {
    /// It cannot be read.
    #[error("the certificate cannot be used: {0}")]
    Malformed(#[from] MalformedCertificate),
    /// It is for another region.
    #[error("the certificate is for region {0}")]
    Region(Region),
    /// Its key was revoked.
    #[error("{} was revoked", .0.host)]
    Revoked(Revocation),
    /// It has expired, or is not valid yet.
    #[error("the certificate is valid from {} to {}, but the time is {now} (seconds since 1970)", .validity.from, .validity.to)]
    Time {
        /// The validity period.
        validity: certificate::Validity,
        /// The current time on this host.
        now: i64,
    },
    /// No current authority of the region has signed it.
    #[error("the certificate is not signed by the region's CA")]
    Authority,
}

impl Trust {
    /// Creates a trust state with these CA certificates and no statements.
    ///
    /// # Errors
    /// A certificate is not a CA's, or the certificates belong to different regions.
    pub fn new(cas: Vec<CertificateDer<'static>>) -> Result<Self, MalformedCertificate> {
        let first = cas.first().ok_or(MalformedCertificate::Authority)?;
        let region = AuthorityCertificate::read(first)?.region;
        Self::of(Authorities::new(region, cas))
    }

    /// Trusts the CA with this hash, if it is among the certificates that a host presented.
    pub fn in_presented(presented: &[CertificateDer<'_>], ca: CertificateHash) -> Option<Self> {
        let ca = presented.iter().find(|certificate| CertificateHash::of(certificate) == ca)?;
        Self::new(vec![ca.clone().into_owned()]).ok()
    }

    fn of(authorities: Authorities) -> Result<Self, MalformedCertificate> {
        let read = |certificates: &[CertificateDer<'_>]| {
            let read =
                certificates.iter().map(|certificate| match AuthorityCertificate::read(certificate)? {
                    read if read.region == authorities.region => Ok(read),
                    _ => Err(MalformedCertificate::Authority),
                });
            read.collect::<Result<Vec<_>, _>>()
        };
        let (cas, issuers) = (read(&authorities.cas)?, read(&authorities.issuers)?);
        let anchors = authorities.cas.iter().map(|ca| Ok(anchor_from_trusted_cert(ca)?.to_owned()));
        let anchors = anchors.collect::<Result<Vec<_>, webpki::Error>>();
        let anchors = anchors.map_err(|_| MalformedCertificate::Authority)?;
        Ok(Self {
            anchors,
            cas,
            issuers,
            authorities,
            revoked: BTreeMap::new(),
            signed_authorities: None,
            signed_revocations: BTreeMap::new(),
        })
    }

    /// The region.
    pub fn region(&self) -> &Region {
        &self.authorities.region
    }

    /// The CAs and issuers.
    pub fn authorities(&self) -> &Authorities {
        &self.authorities
    }

    /// The trust state as it will be once the current CA rotation or issuer removal is complete. A host must replace
    /// its certificate if that state does not accept it.
    pub fn without_retiring(&self) -> Trust {
        let mut next = self.clone();
        let old = self.cas.len().saturating_sub(1);
        next.cas.drain(..old);
        next.anchors.drain(..old);
        next.authorities.cas.drain(..old);
        next.authorities.removed.append(&mut next.authorities.retiring);
        let issuers = self.authorities.issuers.iter().cloned().zip(self.issuers.iter().cloned());
        let remaining = issuers.filter(|(certificate, issuer)| {
            !self.authorities.retiring.contains(&issuer.key)
                && (old == 0 || next.cas.iter().any(|ca| ca.has_signed(certificate)))
        });
        (next.authorities.issuers, next.issuers) = remaining.unzip();
        next
    }

    /// Whether the region is changing to a CA that the old one has not signed. Each host has to be given that CA.
    pub fn is_replacing_ca(&self) -> bool {
        let newest = self.cas.last().zip(self.authorities.cas.last());
        self.authorities.is_rotating() && newest.is_some_and(|(ca, certificate)| ca.has_signed(certificate))
    }

    /// The contents of the CAs' certificates.
    pub fn cas(&self) -> &[AuthorityCertificate] {
        &self.cas
    }

    /// The contents of the issuers' certificates.
    pub fn issuers(&self) -> &[AuthorityCertificate] {
        &self.issuers
    }

    /// A value that changes whenever an authority may have lost its rights. It consists of the signature on the list of
    /// authorities and the number of revoked issuers.
    pub(crate) fn authorities_version(&self) -> AuthoritiesVersion {
        let revoked = self.issuers.iter().filter(|issuer| self.revoked.contains_key(&issuer.key));
        (self.signed_authorities.as_ref().map(Signed::signature), revoked.count())
    }

    /// The revoked keys.
    pub fn revoked(&self) -> &BTreeMap<VerifyingKey, Revocation> {
        &self.revoked
    }

    /// The statements to send to other hosts.
    pub fn statements(&self) -> Statements {
        self.statements_with(|_| true)
    }

    /// The statements that `before` lacks. They always include the authorities, which are needed to verify the rest.
    pub fn statements_since(&self, before: &Trust) -> Statements {
        self.statements_with(|key| !before.has_valid_revocation(key))
    }

    /// The statements that prove to a host that its key was revoked.
    pub fn proof(&self, revocation: &Revocation) -> Statements {
        self.statements_with(|key| *key == revocation.key)
    }

    /// The statements to save to disk. They include revocations whose signer other hosts would no longer accept.
    pub fn stored_statements(&self) -> Statements {
        let revocations = self.signed_revocations.values().cloned().collect();
        Statements { authorities: self.signed_authorities.clone(), revocations }
    }

    fn statements_with(&self, is_wanted: impl Fn(&VerifyingKey) -> bool) -> Statements {
        let keys = self.signed_revocations.iter().filter(|(key, _)| self.has_valid_revocation(key));
        let wanted = keys.filter(|(key, _)| is_wanted(key)).map(|(_, signed)| signed.clone());
        Statements { authorities: self.signed_authorities.clone(), revocations: wanted.collect() }
    }

    /// Whether this host has a revocation of the key that other hosts with the same authorities would accept.
    fn has_valid_revocation(&self, key: &VerifyingKey) -> bool {
        self.signed_revocations.get(key).is_some_and(|signed| self.may_revoke(&signed.signer(), key))
    }

    fn is_revoked_by_ca(&self, key: &VerifyingKey) -> bool {
        self.signed_revocations.get(key).is_some_and(|signed| self.is_ca(&signed.signer()))
    }

    /// The revocations whose signer is still authorized.
    pub fn valid_revocations(&self) -> impl Iterator<Item = &Revocation> {
        self.revoked.values().filter(|revocation| self.has_valid_revocation(&revocation.key))
    }

    /// The revocations signed only by `signer`. Another authority must sign them again before `signer` loses its
    /// rights.
    pub fn revocations_by<'a>(&'a self, signer: &'a VerifyingKey) -> impl Iterator<Item = &'a Revocation> {
        let signed = self.signed_revocations.iter().filter(|(_, signed)| signed.signer() == *signer);
        signed.filter_map(|(key, _)| self.revoked.get(key))
    }

    /// The fingerprint of [`statements`](Self::statements).
    pub fn fingerprint(&self) -> TrustFingerprint {
        let mut hash = Context::new(&SHA256);
        hash.update(self.signed_authorities.as_ref().map_or("", Signed::text).as_bytes());
        for key in self.signed_revocations.keys().filter(|key| self.has_valid_revocation(key)) {
            hash.update(&key.0);
        }
        *hash.finish().as_ref().first_chunk().expect("a SHA-256 hash is 32 bytes")
    }

    /// Verifies a host's certificate. `presented` are issuers' certificates that came with it; `now` is in seconds
    /// since 1970.
    ///
    /// # Errors
    /// The certificate is not trusted. The error gives the reason.
    pub fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        presented: &[CertificateDer<'_>],
        now: i64,
    ) -> Result<HostCertificate, Untrusted> {
        let host = HostCertificate::read(certificate)?;
        if host.region != *self.region() {
            return Err(Untrusted::Region(host.region));
        }
        if let Some(revocation) = self.revoked.get(&host.key) {
            return Err(Untrusted::Revoked(revocation.clone()));
        }
        let validity = host.validity;
        if !validity.contains(now) {
            return Err(Untrusted::Time { validity, now });
        }
        let issuers: Vec<CertificateDer<'_>> =
            self.authorities.issuers.iter().chain(presented).map(|issuer| (**issuer).into()).collect();
        let entity = EndEntityCert::try_from(certificate).map_err(|_| MalformedCertificate::Format)?;
        let time = UnixTime::since_unix_epoch(Duration::from_secs(now.try_into().unwrap_or(0)));
        let path = entity
            .verify_for_usage(
                &[webpki::ring::ED25519],
                &self.anchors,
                &issuers,
                time,
                if host.limit.is_set() { KeyUsage::server_auth() } else { KeyUsage::client_auth() },
                None,
                None,
            )
            .map_err(|_| Untrusted::Authority)?;
        for issuer in path.intermediate_certificates() {
            let issuer = AuthorityCertificate::read(&issuer.der())?;
            if let Some(revocation) = self.revoked.get(&issuer.key) {
                return Err(Untrusted::Revoked(revocation.clone()));
            }
            // Reject only removed issuers: an unlisted issuer may have been added while this host was offline.
            if self.authorities.removed.contains(&issuer.key) {
                return Err(Untrusted::Authority);
            }
        }
        Ok(host)
    }

    /// Verifies a certificate as of the time when it was issued, for a host whose own clock or certificate may be
    /// wrong.
    ///
    /// # Errors
    /// The certificate is not trusted, even as of the time it was issued.
    pub fn verify_when_issued(
        &self,
        certificate: &CertificateDer<'_>,
        presented: &[CertificateDer<'_>],
    ) -> Result<HostCertificate, Untrusted> {
        let issued = HostCertificate::read(certificate)?.validity.issued();
        self.verify(certificate, presented, issued)
    }

    /// Returns a copy with the new statements added; `None` if there are none.
    ///
    /// # Errors
    /// A statement is forged. In that case, none are added.
    pub fn merged(&self, news: &Statements) -> Result<Option<Self>, InvalidStatement> {
        let mut next = self.clone();
        let mut is_changed = match &news.authorities {
            Some(signed) => next.replace_authorities(signed)?,
            None => false,
        };
        // A sender with an older list of authorities may forward revocations signed by former authorities. That is not
        // forgery.
        let is_current = news.authorities == next.signed_authorities;
        for signed in &news.revocations {
            is_changed |= next.add_revocation(signed, is_current)?;
        }
        Ok(is_changed.then_some(next))
    }

    fn replace_authorities(&mut self, signed: &Signed) -> Result<bool, InvalidStatement> {
        if self.signed_authorities.as_ref() == Some(signed) {
            return Ok(false);
        }
        let authorities: Authorities = signed.read()?;
        self.check_region(&authorities.region)?;
        // Two lists may have the same number if they were signed with separate copies of the CA's key. Break the tie by
        // comparing their text, so that all hosts choose the same list.
        let last = (self.authorities.number, self.signed_authorities.as_ref().map_or("", Signed::text));
        if (authorities.number, signed.text()) <= last {
            return Ok(false);
        }
        if !self.is_ca(&signed.signer()) {
            return Err(InvalidStatement::Signer);
        }
        signed.verify::<Authorities>()?;
        let mut next = Self::of(authorities)?;
        next.signed_authorities = Some(signed.clone());
        // Keep the revocations when the list of authorities is replaced.
        next.revoked = std::mem::take(&mut self.revoked);
        next.signed_revocations = std::mem::take(&mut self.signed_revocations);
        *self = next;
        self.remove_obsolete();
        Ok(true)
    }

    fn add_revocation(&mut self, signed: &Signed, is_current: bool) -> Result<bool, InvalidStatement> {
        let revocation: Revocation = signed.read()?;
        self.check_region(&revocation.region)?;
        // Prefer a CA's signature: it stays valid when an issuer is removed.
        let is_better = self.is_ca(&signed.signer()) && !self.is_revoked_by_ca(&revocation.key);
        if self.is_obsolete(&revocation) || self.has_valid_revocation(&revocation.key) && !is_better {
            return Ok(false);
        }
        if !self.may_revoke(&signed.signer(), &revocation.key) {
            return if is_current { Err(InvalidStatement::Signer) } else { Ok(false) };
        }
        signed.verify::<Revocation>()?;
        // Issuers have a separate quota, so they cannot use up the CA's. Their excess revocations are ignored rather
        // than rejected, so that the other statements still apply.
        let is_by_ca = self.is_ca(&signed.signer());
        let counted =
            self.signed_revocations.values().filter(|other| self.is_ca(&other.signer()) == is_by_ca);
        if counted.count() >= REVOCATIONS_MAX {
            return if is_by_ca { Err(InvalidStatement::TooMany) } else { Ok(false) };
        }
        self.insert_revocation(revocation, signed);
        Ok(true)
    }

    fn insert_revocation(&mut self, revocation: Revocation, signed: &Signed) {
        self.signed_revocations.insert(revocation.key, signed.clone());
        self.revoked.insert(revocation.key, revocation);
    }

    /// Returns a copy with this host's stored statements. They were verified when they arrived, and may since
    /// have replaced the initial CAs.
    ///
    /// # Errors
    /// They cannot be read, or belong to another region.
    pub fn restored(&self, stored: &Statements) -> Result<Self, InvalidStatement> {
        let mut restored = match &stored.authorities {
            Some(signed) => {
                let trust = Self::of(signed.verify::<Authorities>()?)?;
                Self { signed_authorities: Some(signed.clone()), ..trust }
            }
            None => self.clone(),
        };
        self.check_region(restored.region())?;
        for signed in &stored.revocations {
            let revocation: Revocation = signed.verify()?;
            self.check_region(&revocation.region)?;
            restored.insert_revocation(revocation, signed);
        }
        restored.remove_obsolete();
        Ok(restored)
    }

    fn check_region(&self, region: &Region) -> Result<(), InvalidStatement> {
        if region == self.region() { Ok(()) } else { Err(InvalidStatement::Region(region.clone())) }
    }

    /// Whether a key belongs to a CA of the region.
    pub fn is_ca(&self, key: &VerifyingKey) -> bool {
        self.cas.iter().any(|ca| ca.key == *key)
    }

    fn is_issuer(&self, key: &VerifyingKey) -> bool {
        self.issuers.iter().any(|issuer| issuer.key == *key)
    }

    /// Whether a key belongs to a CA of the region, or to an issuer that was not revoked.
    pub fn is_authority(&self, key: &VerifyingKey) -> bool {
        self.is_ca(key) || self.is_issuer(key) && !self.revoked.contains_key(key)
    }

    /// Whether the owner of `signer` may revoke a key. Issuers revoke hosts, and only a CA revokes an issuer.
    pub fn may_revoke(&self, signer: &VerifyingKey, key: &VerifyingKey) -> bool {
        self.is_authority(signer) && !self.is_ca(key) && (self.is_ca(signer) || !self.is_issuer(key))
    }

    /// Whether a revocation predates every current CA by so long that none of them could have certified the key.
    fn is_obsolete(&self, revocation: &Revocation) -> bool {
        self.cas.iter().all(|ca| revocation.at < ca.validity.from - REVOCATION_DELAY_S)
    }

    fn remove_obsolete(&mut self) {
        let obsolete = self.revoked.values().filter(|revocation| self.is_obsolete(revocation));
        for key in obsolete.map(|revocation| revocation.key).collect::<Vec<_>>() {
            self.revoked.remove(&key);
            self.signed_revocations.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests;
