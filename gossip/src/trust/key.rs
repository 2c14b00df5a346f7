//! Ed25519 keys and signatures (RFC 8032). Pure, except for reading key files.

use std::fmt;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde::{Deserialize, Serialize};

/// An Ed25519 private key in PKCS #8 (RFC 8410, section 7) is this prefix followed by the seed.
const PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// What a signature is for. It is part of the signed bytes, so that a signature cannot be used for anything else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// All records of a host.
    Records,
    /// The region's CAs and issuers.
    Authorities,
    /// A revoked host key.
    Revocation,
    /// A request for a host's certificate, signed by the host.
    Certificate,
    /// A certificate request, countersigned with an invitation's key.
    Join,
    /// The rules of a network.
    Rules,
    /// A host's new key, signed by its former one.
    Successor,
}

impl Purpose {
    fn signed(self, message: &[u8]) -> Vec<u8> {
        let purpose: &[u8] = match self {
            Purpose::Records => b"warren records\0",
            Purpose::Authorities => b"warren authorities\0",
            Purpose::Revocation => b"warren revocation\0",
            Purpose::Certificate => b"warren certificate\0",
            Purpose::Join => b"warren join\0",
            Purpose::Rules => b"warren rules\0",
            Purpose::Successor => b"warren successor\0",
        };
        [purpose, message].concat()
    }
}

/// Text that is not the base64 form of a key or signature.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected {bytes} bytes in base64")]
pub struct MalformedKey {
    bytes: usize,
}

macro_rules! base64_bytes {
    ($(#[$doc:meta])* $name:ident, $bytes:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub [u8; $bytes]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&BASE64.encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> String {
                value.to_string()
            }
        }

        impl TryFrom<String> for $name {
            type Error = MalformedKey;
            fn try_from(text: String) -> Result<Self, MalformedKey> {
                let bytes = BASE64.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
                bytes.map($name).ok_or(MalformedKey { bytes: $bytes })
            }
        }
    };
}

base64_bytes! {
    /// A public key that verifies signatures; base64 in text.
    VerifyingKey, 32
}

base64_bytes! {
    /// A signature; base64 in text.
    Signature, 64
}

impl VerifyingKey {
    /// Whether the key's owner has signed the message for this purpose.
    pub fn verifies(&self, purpose: Purpose, message: &[u8], signature: &Signature) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(&purpose.signed(message), &signature.0).is_ok()
    }
}

impl rcgen::PublicKeyData for VerifyingKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// A private key.
pub struct SigningKey {
    seed: [u8; 32],
    pair: Ed25519KeyPair,
}

impl fmt::Debug for SigningKey {
    /// Does not show the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SigningKey").field(&self.verifying_key()).finish()
    }
}

impl Clone for SigningKey {
    fn clone(&self) -> Self {
        Self::from_seed(self.seed)
    }
}

impl SigningKey {
    /// A new random key.
    pub fn generate() -> Self {
        Self::from_seed(rand::random())
    }

    /// Derives a key from a seed.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a valid seed");
        Self { seed, pair }
    }

    /// Reads a PEM file in the format written by [`to_pem`](Self::to_pem) or `openssl genpkey -algorithm ed25519`.
    ///
    /// # Errors
    /// Returns a description of the problem if the file is unreadable or does not contain an Ed25519 key.
    pub fn from_pem_file(path: &Path) -> Result<Self, String> {
        Self::from_pem(&super::pem::open(path)?)
    }

    /// Reads the text of such a file.
    ///
    /// # Errors
    /// Returns a description of the problem if the text does not contain an Ed25519 key.
    pub fn from_pem(text: &str) -> Result<Self, String> {
        let der = &super::pem::first(text, "PRIVATE KEY")?;
        // PKCS #8 v2 appends the public key and has different length and version bytes, but the seed is at the same
        // offset.
        let is_ed25519 = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).is_ok();
        let seed = der.get(PKCS8_PREFIX.len()..).and_then(|rest| rest.first_chunk());
        match seed.filter(|_| is_ed25519) {
            Some(seed) => Ok(Self::from_seed(*seed)),
            None => Err("it is not an Ed25519 key".to_owned()),
        }
    }

    /// The key in PEM form (RFC 7468).
    pub fn to_pem(&self) -> String {
        format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", BASE64.encode(self.to_der()))
    }

    fn to_der(&self) -> Vec<u8> {
        [&PKCS8_PREFIX[..], &self.seed].concat()
    }

    /// The key for TLS.
    pub(crate) fn for_tls(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.to_der()).into()
    }

    /// The public key.
    pub fn verifying_key(&self) -> VerifyingKey {
        VerifyingKey(self.pair.public_key().as_ref().try_into().expect("a public key is 32 bytes"))
    }

    /// Signs a message for a purpose.
    pub fn sign(&self, purpose: Purpose, message: &[u8]) -> Signature {
        Signature(self.sign_bytes(&purpose.signed(message)))
    }

    fn sign_bytes(&self, bytes: &[u8]) -> [u8; 64] {
        self.pair.sign(bytes).as_ref().try_into().expect("a signature is 64 bytes")
    }
}

impl rcgen::PublicKeyData for SigningKey {
    fn der_bytes(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// Signs certificates.
impl rcgen::SigningKey for SigningKey {
    fn sign(&self, certificate: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.sign_bytes(certificate).to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_valid_for_one_key_message_and_purpose() {
        let (key, other) = (SigningKey::generate(), SigningKey::generate());
        let signature = key.sign(Purpose::Records, b"a");
        let public = key.verifying_key();
        assert!(public.verifies(Purpose::Records, b"a", &signature));
        assert!(!public.verifies(Purpose::Records, b"b", &signature));
        assert!(!public.verifies(Purpose::Join, b"a", &signature));
        assert!(!other.verifying_key().verifies(Purpose::Records, b"a", &signature));
    }

    #[test]
    fn a_key_file_holds_the_key() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let key = SigningKey::generate();
        std::fs::write(file.path(), key.to_pem()).unwrap();
        let read = SigningKey::from_pem_file(file.path()).unwrap();
        assert_eq!(read.verifying_key(), key.verifying_key());
        let ecdsa = rcgen::KeyPair::generate().unwrap().serialize_pem();
        for (text, expected) in [("", "no PRIVATE KEY block"), (&ecdsa, "not an Ed25519 key")] {
            std::fs::write(file.path(), text).unwrap();
            let error = SigningKey::from_pem_file(file.path()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_key_file_is_read_in_any_layout_and_never_quoted() {
        let (file, key) = (tempfile::NamedTempFile::new().unwrap(), SigningKey::from_seed([7; 32]));
        let read = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            SigningKey::from_pem_file(file.path()).map(|key| key.verifying_key())
        };
        let pem = key.to_pem();
        for newline in ["", " ", "\r\n", "\\n", "\n    "] {
            let text = format!("\u{feff}\"{}\"", pem.replace('\n', newline));
            assert_eq!(read(&text), Ok(key.verifying_key()), "{newline:?}");
        }
        for at in 0..pem.trim_end().len() {
            for damaged in [pem[..at].to_owned(), format!("{}!{}", &pem[..at], &pem[at + 1..])] {
                let error = read(&damaged).unwrap_err();
                assert!(error.len() < 60 && !error.contains(|c: char| c.is_ascii_digit()), "{error}");
            }
        }
    }
}
