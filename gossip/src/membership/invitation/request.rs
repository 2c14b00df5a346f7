//! A joining host's request, and the response. Pure.

use std::net::{IpAddr, SocketAddr};

use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use super::token::Token;
use crate::id::HostId;
use crate::trust::Statements;
use crate::trust::identity::Identity;
use crate::trust::key::{Purpose, Signature, SigningKey, VerifyingKey};
use crate::trust::limit::Limit;
use crate::trust::statement::{self, Signed, Statement};

/// A request to join a region, as the issuer sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRequest {
    /// The public key of the invitation.
    pub invitation: VerifyingKey,
    /// The host that printed the token.
    pub issuer: HostId,
    /// The joining host's key.
    pub key: VerifyingKey,
    /// The requested certificate.
    pub wanted: WantedCertificate,
}

/// The certificate that a host asks for. Signed by its key, to prove that the host owns that key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedCertificate {
    /// The host's name.
    pub host: HostId,
    /// Where other hosts will reach it.
    pub address: SocketAddr,
    /// The joining host's time, in seconds since 1970.
    pub at: i64,
    /// The address that the request is sent from. None skips the check for NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<IpAddr>,
    /// The address that the request is sent to. Missing before 0.3.0, and if the inviting host has called first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<SocketAddr>,
    /// What the host has been so far, if it is limited or is changing its limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<FormerIdentity>,
}

/// The key and the limit that a host has when it asks for another certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerIdentity {
    /// Its key.
    pub key: VerifyingKey,
    /// Its limit, by its own account.
    pub limit: Limit,
    /// That key's signature of the key in the request.
    signature: Signature,
}

impl FormerIdentity {
    /// Proves that `next` belongs to the same host.
    pub fn new(former: &Identity, next: &VerifyingKey) -> FormerIdentity {
        let signature = former.key.sign(Purpose::Successor, &next.0);
        FormerIdentity { key: former.key.verifying_key(), limit: former.limit.clone(), signature }
    }
}

impl WantedCertificate {
    /// Whether a request that arrives `from` this address has passed through NAT that the host does not know of.
    pub fn is_behind_nat(&self, from: IpAddr) -> bool {
        self.source.is_some_and(|source| ![source, self.address.ip()].contains(&from.to_canonical()))
    }
}

/// A [`WantedCertificate`] in the form that the token's key signs.
#[derive(Serialize, Deserialize)]
struct Invited {
    issuer: HostId,
    request: Signed,
}

impl Statement for WantedCertificate {
    const PURPOSE: Purpose = Purpose::Certificate;
    const BYTES_MAX: usize = 1024;
}

impl Statement for Invited {
    const PURPOSE: Purpose = Purpose::Join;
    const BYTES_MAX: usize = 2048;
}

impl JoinRequest {
    /// Signs a request with the host's key and the token's.
    pub fn sign(token: &Token, key: &SigningKey, wanted: &WantedCertificate) -> Signed {
        let request = Signed::new(wanted, key);
        Signed::new(&Invited { issuer: token.issuer().clone(), request }, &token.key())
    }

    /// Verifies a request's signatures and parses it. The issuer must still check that the invitation exists.
    pub fn verify(signed: &Signed) -> Option<Self> {
        let Invited { issuer, request } = signed.verify().ok()?;
        let wanted: WantedCertificate = request.verify().ok()?;
        let is_proven =
            |of: &FormerIdentity| of.key.verifies(Purpose::Successor, &request.signer().0, &of.signature);
        wanted.former.as_ref().is_none_or(is_proven).then(|| Self {
            invitation: signed.signer(),
            issuer,
            key: request.signer(),
            wanted,
        })
    }
}

/// What an issuer sends to a host that joins, or renews its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedCertificate {
    /// The host's certificate, followed by its issuer's intermediate certificate, if any.
    #[serde(serialize_with = "statement::encode", deserialize_with = "statement::decode")]
    pub chain: Vec<CertificateDer<'static>>,
    /// The region's statements.
    pub statements: Statements,
    /// Gossip addresses of other hosts.
    pub seeds: Vec<SocketAddr>,
    /// The issuer's VXLAN port. Release 3d01b4c sends none.
    #[serde(default)]
    pub vxlan_port: Option<u16>,
    /// Whether the host has joined as a remote host. `seeds` then lists relays.
    #[serde(default)]
    pub is_remote: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NetworkId;
    use crate::trust::limit::NETWORKS_MAX;

    #[test]
    fn a_request_modified_in_transit_is_invalid() {
        let addresses = vec!["192.0.2.1:7946".parse().unwrap()];
        let token = Token::new(&b"ca"[..].into(), "a".parse().unwrap(), addresses);
        let (key, thief) = (SigningKey::generate(), SigningKey::generate());
        let address = "192.0.2.7:7946".parse().unwrap();
        let wanted = WantedCertificate {
            host: "host-b".parse().unwrap(),
            address,
            at: 7,
            source: None,
            via: None,
            former: None,
        };
        let signed = JoinRequest::sign(&token, &key, &wanted);
        let request = JoinRequest::verify(&signed).unwrap();
        assert_eq!((request.key, &request.wanted), (key.verifying_key(), &wanted));
        assert_eq!(request.invitation, token.key().verifying_key());

        let text = serde_json::to_string(&signed).unwrap();
        let keys = [key.verifying_key().to_string(), thief.verifying_key().to_string()];
        for (old, new) in [("host-b", "host-c"), ("192.0.2.7", "192.0.2.8"), (&keys[0], &keys[1])] {
            let changed = text.replace(old, new);
            assert_ne!(changed, text);
            let changed: Signed = serde_json::from_str(&changed).unwrap();
            assert_eq!(JoinRequest::verify(&changed), None, "{old}");
        }
    }

    #[test]
    fn a_former_key_vouches_only_for_the_key_that_it_has_signed() {
        let limit = Limit::try_from(Vec::from_iter((0..NETWORKS_MAX).map(|_| NetworkId::random()))).unwrap();
        let host: HostId = "n".repeat(63).parse().unwrap();
        let old = crate::testing::identity_within(&limit, &"r".parse().unwrap(), &host);
        let token = Token::new(&b"ca"[..].into(), host.clone(), Vec::new());
        let (next, thief) = (SigningKey::generate(), SigningKey::generate());
        let address = "[2001:db8:1111:2222:3333:4444:5555:6666]:17946".parse().unwrap();
        let former = Some(FormerIdentity::new(&old, &next.verifying_key()));
        let wanted =
            WantedCertificate { host, address, at: 1 << 31, source: None, via: Some(address), former };
        let is_valid = |key| JoinRequest::verify(&JoinRequest::sign(&token, key, &wanted)).is_some();
        assert_eq!([&next, &thief].map(is_valid), [true, false]);
    }

    #[test]
    fn a_host_cannot_get_a_certificate_for_another_hosts_key() {
        let token = Token::new(&b"ca"[..].into(), "a".parse().unwrap(), Vec::new());
        let (key, theirs) = (SigningKey::generate(), SigningKey::generate());
        let address = "192.0.2.7:7946".parse().unwrap();
        let wanted = WantedCertificate {
            host: "host-b".parse().unwrap(),
            address,
            at: 7,
            source: None,
            via: None,
            former: None,
        };
        let request = serde_json::to_string(&Signed::new(&wanted, &key)).unwrap();
        let request = request.replace(&key.verifying_key().to_string(), &theirs.verifying_key().to_string());
        let request = serde_json::from_str(&request).unwrap();
        let signed = Signed::new(&Invited { issuer: "a".parse().unwrap(), request }, &token.key());
        assert_eq!(JoinRequest::verify(&signed), None);
    }
}
