//! Signed statements about a region: its authorities and its revocations. Every host stores and forwards them. Pure.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustls::pki_types::CertificateDer;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::certificate::MalformedCertificate;
use super::key::{Purpose, Signature, SigningKey, VerifyingKey};
use crate::id::{HostId, Region};

/// A statement with a signature. It keeps the signed text, so that newer versions can add fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    text: String,
    signer: VerifyingKey,
    signature: Signature,
}

/// A statement about a region.
pub trait Statement: Serialize + DeserializeOwned {
    /// What its signature is for.
    const PURPOSE: Purpose;
    /// Maximum length of the text in bytes.
    const BYTES_MAX: usize;
}

/// Why a statement is rejected. Honest hosts never forward invalid statements.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidStatement {
    /// The statement cannot be read.
    #[error("the statement cannot be read: {0}")]
    Format(String),
    /// The statement is for another region.
    #[error("the statement is for region {0}")]
    Region(Region),
    /// The statement contains certificates that cannot be used.
    #[error("the statement contains an unusable certificate: {0}")]
    Certificate(#[from] MalformedCertificate),
    /// The signature does not match.
    #[error("the statement's signature does not match")]
    Signature,
    /// The signer is not authorized to make this statement.
    #[error("the signer is not authorized to make this statement")]
    Signer,
    /// The region has reached its limit of revoked keys.
    #[error("the region has reached the limit of {} revoked keys", super::REVOCATIONS_MAX)]
    TooMany,
}

/// The region's CAs, and the hosts that may issue certificates. Signed by a CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorities {
    /// The region.
    pub region: Region,
    /// The list's sequence number. The list with the highest number wins.
    pub number: u64,
    /// Certificates of the CAs: one, or during a rotation the old one and its successor.
    #[serde(serialize_with = "encode", deserialize_with = "decode")]
    pub cas: Vec<CertificateDer<'static>>,
    /// Intermediate certificates of the issuers.
    #[serde(serialize_with = "encode", deserialize_with = "decode")]
    pub issuers: Vec<CertificateDer<'static>>,
    /// Issuers that are being removed. They no longer issue certificates, and hosts replace the ones issued earlier.
    pub retiring: BTreeSet<VerifyingKey>,
    /// Former issuers. The certificates that they have issued are invalid.
    pub removed: BTreeSet<VerifyingKey>,
}

impl Authorities {
    /// The list that a region starts with.
    pub fn new(region: Region, cas: Vec<CertificateDer<'static>>) -> Self {
        let (retiring, removed) = Default::default();
        Self { region, number: 0, cas, issuers: Vec::new(), retiring, removed }
    }

    /// Whether the region is replacing its CA.
    pub fn is_rotating(&self) -> bool {
        self.cas.len() > 1
    }
}

/// A statement that a host's key is no longer trusted. Signed by a CA or an issuer, and never withdrawn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// The region.
    pub region: Region,
    /// The host's name.
    pub host: HostId,
    /// The revoked key. Every certificate for this key is invalid.
    pub key: VerifyingKey,
    /// When it was revoked, in seconds since 1970.
    pub at: i64,
}

impl Statement for Authorities {
    const PURPOSE: Purpose = Purpose::Authorities;
    // Room for about 40 certificates. The list must fit into a frame.
    const BYTES_MAX: usize = 24 * 1024;
}

impl Statement for Revocation {
    const PURPOSE: Purpose = Purpose::Revocation;
    const BYTES_MAX: usize = 512;
}

impl Signed {
    /// Signs a statement.
    pub fn new<S: Statement>(statement: &S, key: &SigningKey) -> Self {
        let text = serde_json::to_string(statement).expect("statements are serializable");
        let signature = key.sign(S::PURPOSE, text.as_bytes());
        Self { text, signer: key.verifying_key(), signature }
    }

    /// The key of the claimed signer. This method does not verify the signature.
    pub fn signer(&self) -> VerifyingKey {
        self.signer
    }

    /// The signature, which identifies the statement.
    pub fn signature(&self) -> Signature {
        self.signature
    }

    /// The signed text.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Parses the statement without verifying its signature.
    ///
    /// # Errors
    /// The text is too long, or is not such a statement.
    pub fn read<S: Statement>(&self) -> Result<S, InvalidStatement> {
        if self.text.len() > S::BYTES_MAX {
            return Err(InvalidStatement::Format(format!("it is longer than {} bytes", S::BYTES_MAX)));
        }
        serde_json::from_str(&self.text).map_err(|error| InvalidStatement::Format(error.to_string()))
    }

    /// Returns the statement if its signature is valid.
    ///
    /// # Errors
    /// The signature does not match, or the text cannot be read.
    pub fn verify<S: Statement>(&self) -> Result<S, InvalidStatement> {
        match self.signer.verifies(S::PURPOSE, self.text.as_bytes(), &self.signature) {
            true => self.read(),
            false => Err(InvalidStatement::Signature),
        }
    }
}

/// Writes certificates as a list of base64 strings.
pub fn encode<S: Serializer>(certificates: &[CertificateDer<'_>], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(certificates.iter().map(|certificate| BASE64.encode(certificate)))
}

/// Reads the output of [`encode`].
pub fn decode<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<CertificateDer<'static>>, D::Error> {
    let texts = Vec::<String>::deserialize(from)?;
    texts.iter().map(|text| Ok(BASE64.decode(text).map_err(D::Error::custom)?.into())).collect()
}
