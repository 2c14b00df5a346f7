//! Seals: a host signs all of its records together, so that no other host can forge, change or omit any of them.
//!
//! The signature is itself a record, and always the last one that the host writes. The host's certificate is also a
//! record. Before a receiver stores a delta, it checks the seal of the resulting state.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::digest::{Context, SHA256};
use rustls::pki_types::CertificateDer;

use super::owner::Owner;
use super::record::{CERTIFICATE_KEY, SEAL_KEY, Seal};
use super::shared::shared;
use super::stand_in::LinkId;
use crate::clock::{WallClock, generation_max};
use crate::id::{HostId, Region};
use crate::trust::certificate::HostCertificate;
use crate::trust::identity::Identity;
use crate::trust::key::{Purpose, Signature, VerifyingKey};
use crate::trust::limit::Limit;
use crate::trust::{AuthoritiesVersion, Trust, TrustStore, Untrusted};

impl Seal {
    /// The limit in a certificate as its host has published it.
    pub(crate) fn limit_in(certificate: &str) -> Limit {
        let read = BASE64.decode(certificate).ok().and_then(|der| HostCertificate::read(&der.into()).ok());
        read.map(|certificate| certificate.limit).unwrap_or_default()
    }

    /// The host's certificate.
    pub(crate) fn certificate(&self) -> Option<CertificateDer<'static>> {
        Some(CertificateDer::from(BASE64.decode(&self.certificate).ok()?))
    }

    /// The key in the host's certificate.
    pub fn key(&self) -> Option<VerifyingKey> {
        Some(HostCertificate::read(&self.certificate()?).ok()?.key)
    }
}

/// The data that a host's seal covers.
#[derive(Debug, Clone, Hash)]
pub(crate) struct SealedRecords<'a> {
    pub(crate) node_id: &'a str,
    pub(crate) generation: u64,
    pub(crate) address: SocketAddr,
    /// The version of the seal.
    pub(crate) version: u64,
    /// All records that are not deleted.
    pub(crate) key_values: BTreeMap<&'a str, &'a str>,
}

/// Why a host's records are rejected as a whole.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidSeal {
    #[error("the records lack a seal or a certificate")]
    Missing,
    #[error("{0}")]
    Untrusted(#[from] Untrusted),
    #[error("the certificate in the records belongs to {0}")]
    OtherHost(HostId),
    #[error("the host's name has passed to another machine")]
    Replaced,
    #[error("the seal does not match the records")]
    Signature,
    #[error("a limited host has not published its own stand-in address")]
    Address,
}

impl InvalidSeal {
    /// Whether the sender must have forged the records. An honest sender may not know of a recent revocation, a new CA
    /// or a new machine.
    pub(crate) fn is_forgery(&self) -> bool {
        !matches!(
            self,
            InvalidSeal::Untrusted(Untrusted::Revoked(_) | Untrusted::Authority | Untrusted::Time { .. })
                | InvalidSeal::Replaced
        )
    }
}

impl<'a> SealedRecords<'a> {
    pub(crate) fn new(
        owner: &'a Owner,
        version: u64,
        key_values: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        Self {
            node_id: &owner.node_id,
            generation: owner.generation,
            address: owner.address,
            version,
            key_values: key_values.collect(),
        }
    }

    /// Signs the records. The result is the value of [`SEAL_KEY`].
    pub(crate) fn sign(&self, identity: &Identity) -> String {
        identity.key.sign(Purpose::Records, &self.message(&identity.region)).to_string()
    }

    /// What the seal signs.
    fn message(&self, region: &Region) -> Vec<u8> {
        let mut hash = Context::new(&SHA256);
        for (key, value) in self.key_values.iter().filter(|(key, _)| **key != SEAL_KEY) {
            for text in [key, value] {
                hash.update(&(text.len() as u64).to_le_bytes());
                hash.update(text.as_bytes());
            }
        }
        let hash = hash.finish();
        let head =
            (region.as_str(), self.node_id, self.generation, self.address, self.version, hash.as_ref());
        postcard::to_vec(&head).expect("text and numbers are serializable")
    }
}

/// The value of [`CERTIFICATE_KEY`].
pub(crate) fn certificate_value(identity: &Identity) -> String {
    BASE64.encode(&identity.certificate().chain[0])
}

/// A host's certificate that has been verified.
struct VerifiedCertificate {
    /// The certificate as its host publishes it.
    text: String,
    key: VerifyingKey,
    /// The only address that a limited host may have. With another one, it could attract the gossip for another host.
    fixed_address: Option<SocketAddr>,
    /// The start of its validity, in seconds since 1970.
    since: i64,
    /// The authorities that it was verified with.
    authorities: AuthoritiesVersion,
}

/// The cached result of a host's last verification. Caching saves work because a host's certificate rarely changes, and
/// the same records may arrive several times.
struct VerifiedHost {
    certificate: Arc<VerifiedCertificate>,
    /// The signed message and the signature.
    last: (Vec<u8>, String),
}

/// Checks the seals of other hosts.
pub(crate) struct SealVerifier {
    trust: TrustStore,
    now_ns: WallClock,
    hosts: BTreeMap<String, VerifiedHost>,
}

impl fmt::Debug for SealVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SealVerifier").finish_non_exhaustive()
    }
}

impl SealVerifier {
    pub(crate) fn new(trust: TrustStore, now_ns: WallClock) -> Self {
        Self { trust, now_ns, hosts: BTreeMap::new() }
    }

    /// The highest generation that another host may currently have.
    pub(crate) fn generation_max(&self) -> u64 {
        generation_max((self.now_ns)())
    }

    /// Forgets the certificates of all hosts whose node ids are not known.
    pub(crate) fn retain_hosts(&mut self, is_known: impl Fn(&str) -> bool) {
        self.hosts.retain(|node_id, _| is_known(node_id));
        self.trust.retain_names(is_known);
    }

    /// Whether the region trusts the certificate that a host has published.
    pub(crate) fn is_trusted(&mut self, node_id: &str, certificate: &str) -> bool {
        self.verified(&self.trust.current(), node_id, certificate).is_ok()
    }

    /// Checks that a host has published exactly these records.
    pub(crate) fn verify(&mut self, records: &SealedRecords<'_>) -> Result<(), InvalidSeal> {
        let certificate = records.key_values.get(CERTIFICATE_KEY).ok_or(InvalidSeal::Missing)?;
        let seal = *records.key_values.get(SEAL_KEY).ok_or(InvalidSeal::Missing)?;
        let trust = self.trust.current();
        let host = self.verified(&trust, records.node_id, certificate)?;
        if host.certificate.fixed_address.is_some_and(|fixed| fixed != records.address) {
            return Err(InvalidSeal::Address);
        }
        let verify = || {
            let message = records.message(trust.region());
            if host.last.0 != message || host.last.1 != seal {
                let signature = Signature::try_from(seal.to_owned()).map_err(|_| InvalidSeal::Signature)?;
                if !host.certificate.key.verifies(Purpose::Records, &message, &signature) {
                    return Err(InvalidSeal::Signature);
                }
                host.last = (message, seal.to_owned());
            }
            Ok(Arc::new(()))
        };
        shared([records], verify).map(drop)
    }

    /// Verifies a host's certificate, unless it was verified with the same authorities before.
    fn verified(
        &mut self,
        trust: &Trust,
        node_id: &str,
        text: &str,
    ) -> Result<&mut VerifiedHost, InvalidSeal> {
        let authorities = trust.authorities_version();
        let known = self.hosts.get(node_id).map(|host| &host.certificate);
        if known.is_none_or(|known| known.text != text || known.authorities != authorities) {
            let verify = || verify_certificate(trust, (self.now_ns)(), node_id, text).map(Arc::new);
            let certificate = shared([(node_id, text, authorities)], verify)?;
            self.trust.note_certificate(node_id, certificate.key, certificate.since);
            self.hosts.insert(node_id.to_owned(), VerifiedHost { certificate, last: Default::default() });
        }
        let host = self.hosts.get_mut(node_id).expect("the entry exists or was just inserted");
        match trust.revoked().get(&host.certificate.key) {
            Some(revocation) => Err(Untrusted::Revoked(revocation.clone()).into()),
            None if self.trust.is_replaced(node_id, &host.certificate.key, host.certificate.since) => {
                Err(InvalidSeal::Replaced)
            }
            None => Ok(host),
        }
    }
}

fn verify_certificate(
    trust: &Trust,
    now_ns: u64,
    node_id: &str,
    text: &str,
) -> Result<VerifiedCertificate, InvalidSeal> {
    let der = CertificateDer::from(BASE64.decode(text).map_err(|_| InvalidSeal::Missing)?);
    let HostCertificate { host, validity, limit, .. } =
        HostCertificate::read(&der).map_err(Untrusted::from)?;
    if host.node_id() != node_id {
        return Err(InvalidSeal::OtherHost(host));
    }
    // Ignore expiry here: an expired certificate blocks new connections, but records published earlier stay valid.
    let now = i64::try_from(now_ns / 1_000_000_000).unwrap_or(i64::MAX);
    let key = trust.verify(&der, &[], now.max(validity.from).min(validity.to))?.key;
    Ok(VerifiedCertificate {
        text: text.to_owned(),
        key,
        fixed_address: limit.is_set().then(|| LinkId::of(&host).address()),
        since: validity.from,
        authorities: trust.authorities_version(),
    })
}

#[cfg(test)]
mod tests;
