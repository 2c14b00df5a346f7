//! The token that people copy to a new host. Pure.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use blake2::{Blake2b512, Digest as _};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::id::HostId;
use crate::trust::certificate::CertificateHash;
use crate::trust::key::SigningKey;

/// Maximum number of addresses in a token. More would make it too long to copy.
pub const ADDRESSES_MAX: usize = 3;

const PREFIX: &str = "wr1.";
const CHECKSUM_BYTES: usize = 4;
/// Maximum length of a token. It leaves room for 3 IPv6 addresses and a 63-character host name.
const TEXT_BYTES_MAX: usize = 512;

/// An invitation to a region. Its text is secret: anyone who has it can join.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    ca: CertificateHash,
    secret: [u8; 16],
    issuer: HostId,
    addresses: Vec<SocketAddr>,
}

/// Why a string is not a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MalformedToken {
    /// A character is wrong or missing.
    #[error("the token is mistyped: copy all of it, from `{PREFIX}` to its last character")]
    Mistyped,
    /// The prefix indicates an unsupported token format.
    #[error("the token is for another version of warren: install the same version as the inviting host")]
    Version,
}

impl Token {
    /// Creates an invitation to a CA's region, with a new secret. `addresses` are gossip addresses of its hosts, best
    /// first.
    pub fn new(ca: &CertificateDer<'_>, issuer: HostId, mut addresses: Vec<SocketAddr>) -> Self {
        addresses.truncate(ADDRESSES_MAX);
        Self { ca: CertificateHash::of(ca), secret: rand::random(), issuer, addresses }
    }

    /// The host that issues the certificate.
    pub fn issuer(&self) -> &HostId {
        &self.issuer
    }

    /// Gossip addresses of hosts in the region.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The hash of the region's CA certificate.
    pub fn ca(&self) -> CertificateHash {
        self.ca
    }

    /// Whether the token was made for the region of this CA.
    pub fn names(&self, ca: &CertificateDer<'_>) -> bool {
        self.ca == CertificateHash::of(ca)
    }

    /// The key with which a joining host proves that it was invited. The issuer knows only its public half.
    pub fn key(&self) -> SigningKey {
        SigningKey::from_seed(hash(&[b"warren invitation", &self.secret]))
    }
}

fn hash<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    let mut hash = Blake2b512::new();
    parts.iter().for_each(|part| hash.update(part));
    *hash.finalize().first_chunk().expect("the hash is 64 bytes")
}

impl fmt::Debug for Token {
    /// Does not show the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token of {}", self.issuer)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = postcard::to_stdvec(self).map_err(|_| fmt::Error)?;
        bytes.extend(hash::<CHECKSUM_BYTES>(&[&bytes]));
        write!(f, "{PREFIX}{}", BASE64.encode(bytes))
    }
}

impl FromStr for Token {
    type Err = MalformedToken;

    /// Ignores whitespace, because an email client or a terminal may have wrapped the text.
    fn from_str(text: &str) -> Result<Self, MalformedToken> {
        let text: String = text.split_whitespace().collect();
        let Some(encoded) = text.strip_prefix(PREFIX).filter(|_| text.len() <= TEXT_BYTES_MAX) else {
            let version = text.strip_prefix("wr").and_then(|rest| rest.split_once('.'));
            let is_version = version.is_some_and(|(number, _)| number.parse::<u32>().is_ok_and(|n| n != 1));
            return Err(if is_version { MalformedToken::Version } else { MalformedToken::Mistyped });
        };
        let bytes = BASE64.decode(encoded).map_err(|_| MalformedToken::Mistyped)?;
        let (bytes, checksum) = bytes.split_last_chunk().ok_or(MalformedToken::Mistyped)?;
        if *checksum != hash::<CHECKSUM_BYTES>(&[bytes]) {
            return Err(MalformedToken::Mistyped);
        }
        let token: Self = postcard::from_bytes(bytes).map_err(|_| MalformedToken::Mistyped)?;
        let is_usable = (1..=ADDRESSES_MAX).contains(&token.addresses.len());
        if is_usable { Ok(token) } else { Err(MalformedToken::Mistyped) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        let addresses = ["192.0.2.1:7946", "[2001:db8::2]:7946", "192.0.2.3:7946", "192.0.2.4:7946"];
        let addresses = addresses.map(|address| address.parse().unwrap()).to_vec();
        Token::new(&b"ca"[..].into(), "host-a".parse().unwrap(), addresses)
    }

    #[test]
    fn a_token_round_trips() {
        let token = token();
        let text = token.to_string();
        assert_eq!(text.parse(), Ok(token.clone()));
        assert_eq!(format!(" {}\n  {}\n", &text[..40], &text[40..]).parse(), Ok(token.clone()), "wrapped");
        assert_eq!(token.addresses().len(), ADDRESSES_MAX);
        assert!(!format!("{token:?}").contains(&text[10..20]));
    }

    #[test]
    fn each_mistyped_character_is_noticed() {
        let text = token().to_string();
        for at in 0..text.len() {
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            let mistyped = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert_eq!(mistyped.parse::<Token>(), Err(MalformedToken::Mistyped), "{mistyped}");
            assert_eq!(text[..at].parse::<Token>(), Err(MalformedToken::Mistyped), "{at} characters");
        }
        assert_eq!(text.replace("wr1.", "wr2.").parse::<Token>(), Err(MalformedToken::Version));
        assert_eq!("wr1.".parse::<Token>(), Err(MalformedToken::Mistyped));
    }

    #[test]
    fn each_token_has_its_own_key() {
        let (one, other) = (token(), token());
        let read: Token = one.to_string().parse().unwrap();
        assert_eq!(one.key().verifying_key(), read.key().verifying_key());
        assert_ne!(one.key().verifying_key(), other.key().verifying_key());
    }
}
