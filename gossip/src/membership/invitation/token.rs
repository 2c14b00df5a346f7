//! The token that people copy to a new host. No I/O.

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
use crate::trust::limit::Limit;

/// Maximum number of addresses in a token. More would make it too long to copy.
const ADDRESSES_MAX: usize = 6;
/// Release 3d01b4c refuses a longer list. It ignores the bytes after the list, so the other addresses go there.
const FIRST_ADDRESSES_MAX: usize = 3;

const PREFIX: &str = "wr1.";
/// The prefix of a token that sets a limit. Older versions refuse it, and ask for an upgrade.
const LIMIT_PREFIX: &str = "wr2.";
/// The same for a token of ephemeral hosts.
const EPHEMERAL_PREFIX: &str = "wr3.";
const CHECKSUM_BYTES: usize = 4;
/// Maximum length of a token. It leaves room for 6 IPv6 addresses and a 63-character host name.
const TEXT_BYTES_MAX: usize = 512;

/// An invitation to a region. Its text is secret: anyone who has it can join.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    ca: CertificateHash,
    secret: [u8; 16],
    issuer: HostId,
    addresses: Vec<SocketAddr>,
    /// It follows the further addresses, where release c9670f05 ignores it.
    #[serde(skip)]
    relay: RelayHints,
    /// The fingerprint of the limit that the issuer will set.
    #[serde(skip)]
    limit: Option<u64>,
    #[serde(skip)]
    is_ephemeral: bool,
}

/// What helps a host from outside to reach a relay.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayHints {
    /// A `name:port`, which outlasts the addresses.
    pub name: Option<String>,
    /// The port for networks that block UDP.
    pub tcp_port: Option<u16>,
}

/// Why a string is not a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MalformedToken {
    /// A character is wrong or missing.
    #[error("the token is mistyped: copy all of it, from `wr` to its last character")]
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
        Self {
            ca: CertificateHash::of(ca),
            secret: rand::random(),
            issuer,
            addresses,
            relay: RelayHints::default(),
            limit: None,
            is_ephemeral: false,
        }
    }

    /// Announces the limit that the issuer will set. With `None`, a host keeps the one that it has.
    #[must_use]
    pub fn with_limit(self, limit: Option<&Limit>) -> Self {
        Self { limit: limit.map(Limit::fingerprint), ..self }
    }

    /// Sets whether the new hosts are ephemeral.
    #[must_use]
    pub fn with_ephemeral(self, is_ephemeral: bool) -> Self {
        Self { is_ephemeral, ..self }
    }

    /// Whether the new hosts are ephemeral.
    pub fn is_ephemeral(&self) -> bool {
        self.is_ephemeral
    }

    /// Whether it gives a host with this limit another one.
    pub fn changes(&self, limit: &Limit) -> bool {
        self.limit.is_some_and(|fingerprint| fingerprint != limit.fingerprint())
    }

    /// Adds these hints. Leaves out a name that would make the token too long.
    #[must_use]
    pub fn with_relay(mut self, relay: RelayHints) -> Self {
        self.relay = relay;
        if self.to_string().len() > TEXT_BYTES_MAX {
            self.relay.name = None;
        }
        self
    }

    /// What helps a host from outside to reach a relay.
    pub fn relay(&self) -> &RelayHints {
        &self.relay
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
        let (first, rest) = self.addresses.split_at(self.addresses.len().min(FIRST_ADDRESSES_MAX));
        let token = Token { addresses: first.to_vec(), ..self.clone() };
        let mut bytes = postcard::to_vec(&token).map_err(|_| fmt::Error)?;
        if let Some(limit) = self.limit {
            postcard::to_extend(&(rest, &self.relay, limit), &mut bytes).map_err(|_| fmt::Error)?;
        } else if self.relay != RelayHints::default() {
            postcard::to_extend(&(rest, &self.relay), &mut bytes).map_err(|_| fmt::Error)?;
        } else if !rest.is_empty() {
            postcard::to_extend(rest, &mut bytes).map_err(|_| fmt::Error)?;
        }
        bytes.extend(hash::<CHECKSUM_BYTES>(&[&bytes]));
        let prefix = match self.limit {
            _ if self.is_ephemeral => EPHEMERAL_PREFIX,
            Some(_) => LIMIT_PREFIX,
            None => PREFIX,
        };
        write!(f, "{prefix}{}", BASE64.encode(bytes))
    }
}

impl FromStr for Token {
    type Err = MalformedToken;

    /// Finds the token in what a person has copied: the text may have quotes, a whole command or more around it, and an
    /// email client or a terminal may have wrapped it. The checksum shows where the token ends.
    fn from_str(text: &str) -> Result<Self, MalformedToken> {
        for (start, prefix) in
            [PREFIX, LIMIT_PREFIX, EPHEMERAL_PREFIX].into_iter().flat_map(|prefix| text.match_indices(prefix))
        {
            let mut encoded = String::new();
            for word in text[start + PREFIX.len()..].split_whitespace() {
                let end = word.find(|c| !is_base64(c));
                encoded.push_str(&word[..end.unwrap_or(word.len())]);
                if encoded.len() > TEXT_BYTES_MAX {
                    break;
                }
                match (decode(&encoded), end) {
                    (Some(token), _) => return Ok(token.with_ephemeral(prefix == EPHEMERAL_PREFIX)),
                    (None, Some(_)) => break,
                    (None, None) => {}
                }
            }
        }
        let mut versions = text.split("wr").skip(1).filter_map(|rest| rest.split_once('.')?.0.parse().ok());
        Err(match versions.next() {
            Some(4_u32..) => MalformedToken::Version,
            _ => MalformedToken::Mistyped,
        })
    }
}

fn is_base64(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

fn decode(encoded: &str) -> Option<Token> {
    let bytes = BASE64.decode(encoded).ok()?;
    let (bytes, checksum) = bytes.split_last_chunk()?;
    if *checksum != hash::<CHECKSUM_BYTES>(&[bytes]) {
        return None;
    }
    let (mut token, rest): (Token, _) = postcard::take_from_bytes(bytes).ok()?;
    let (further, rest) = postcard::take_from_bytes::<Vec<SocketAddr>>(rest).unwrap_or_default();
    token.addresses.extend(further);
    let (relay, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    (token.relay, token.limit) = (relay, postcard::from_bytes(rest).ok());
    (1..=ADDRESSES_MAX).contains(&token.addresses.len()).then_some(token)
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
        assert_eq!(token.addresses().len(), 4);
        assert!(!format!("{token:?}").contains(&text[10..20]));
    }

    #[test]
    fn a_token_is_found_in_what_people_copy() {
        let token = token();
        for text in [
            format!("\"{token}\""),
            format!("'{token}'\r\n"),
            format!("\u{feff}“{token}”."),
            format!("sudo warren up {token} --host b"),
            format!("Add a host with this command, within the next hour:\n  warren up {token}\nmore"),
            format!(r#"{{"token":"{token}","uses":1}}"#),
            format!("warren up wr1.… {token}"),
        ] {
            assert_eq!(text.parse(), Ok(token.clone()), "{text}");
        }
    }

    #[test]
    fn release_3d01b4c_reads_the_first_addresses_of_the_longest_token() {
        let addresses = vec!["[2001:db8:1:2:3:4:5:6]:65535".parse().unwrap(); 9];
        let token = Token::new(&b"ca"[..].into(), "a".repeat(63).parse().unwrap(), addresses);
        let text = token.to_string();
        assert!(text.len() <= TEXT_BYTES_MAX);
        assert_eq!(text.parse::<Token>().unwrap().addresses().len(), ADDRESSES_MAX);
        let old: Token = postcard::from_bytes(&BASE64.decode(&text[PREFIX.len()..]).unwrap()).unwrap();
        assert_eq!(old.addresses, token.addresses[..3]);
    }

    #[test]
    fn hints_travel_where_release_c9670f05_ignores_them() {
        let relay = RelayHints { name: Some("vps.example.com:7946".into()), tcp_port: Some(443) };
        for count in [1, 4] {
            let mut token = token().with_relay(relay.clone());
            token.addresses.truncate(count);
            assert_eq!(token.to_string().parse::<Token>().unwrap().relay(), &relay);
            let bytes = BASE64.decode(&token.to_string()[PREFIX.len()..]).unwrap();
            let (old, further): (Token, Vec<SocketAddr>) = postcard::from_bytes(&bytes).unwrap();
            assert_eq!([old.addresses, further].concat(), token.addresses);
        }
        let long = Token { issuer: "a".repeat(63).parse().unwrap(), ..token() };
        let long = long.with_relay(RelayHints { name: Some("a".repeat(258)), ..relay });
        assert_eq!(long.to_string().parse::<Token>().unwrap().relay, RelayHints { name: None, ..relay });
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
        assert_eq!(text.replace("wr1.", "wr4.").parse::<Token>(), Err(MalformedToken::Version));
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
