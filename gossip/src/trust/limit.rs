//! The networks that a certificate admits its host to. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use serde::{Deserialize, Serialize};

use crate::id::NetworkId;

/// The most networks of a limited host. Its certificate has to fit into a record.
pub const NETWORKS_MAX: usize = 8;

/// The networks that a host may use. The default is no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<NetworkId>", into = "Vec<NetworkId>")]
pub struct Limit(Option<Arc<BTreeSet<NetworkId>>>);

/// A limit has more than [`NETWORKS_MAX`] networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a host can be limited to at most {NETWORKS_MAX} networks")]
pub struct TooManyNetworks;

impl Limit {
    /// Whether the host is limited.
    pub fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the host may use this network.
    pub fn allows(&self, network: NetworkId) -> bool {
        self.0.as_ref().is_none_or(|networks| networks.contains(&network))
    }

    /// The networks of a limited host.
    pub fn networks(&self) -> impl Iterator<Item = NetworkId> {
        self.0.iter().flat_map(|networks| networks.iter().copied())
    }

    /// A hash that is short enough for a token.
    pub fn fingerprint(&self) -> u64 {
        u64::from_be_bytes(Blake2b::<U8>::digest(self.encode()).into())
    }

    /// The form in a certificate.
    pub(super) fn encode(&self) -> String {
        BASE64.encode(Vec::from_iter(self.networks().flat_map(|network| *network.as_bytes())))
    }

    /// `None` unless the text lists at least one network.
    pub(super) fn decode(text: &str) -> Option<Limit> {
        let bytes = BASE64.decode(text).ok()?;
        let (ids @ [_, ..], []) = bytes.as_chunks() else { return None };
        Some(Limit(Some(Arc::new(ids.iter().copied().map(NetworkId::from_bytes).collect()))))
    }
}

/// An empty list is no limit.
impl TryFrom<Vec<NetworkId>> for Limit {
    type Error = TooManyNetworks;

    fn try_from(networks: Vec<NetworkId>) -> Result<Limit, TooManyNetworks> {
        let networks = BTreeSet::from_iter(networks);
        match networks.len() {
            0 => Ok(Limit(None)),
            1..=NETWORKS_MAX => Ok(Limit(Some(Arc::new(networks)))),
            _ => Err(TooManyNetworks),
        }
    }
}

impl From<Limit> for Vec<NetworkId> {
    fn from(limit: Limit) -> Vec<NetworkId> {
        limit.networks().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_limit_is_never_read_as_no_limit() {
        let networks = |count| Vec::from_iter((0..count).map(|_| NetworkId::random()));
        let limit = Limit::try_from(networks(NETWORKS_MAX)).unwrap();
        assert_eq!(Limit::decode(&limit.encode()), Some(limit.clone()));
        assert_eq!(["", "AAAA", "!"].map(Limit::decode), [None, None, None]);
        assert!(limit.networks().all(|own| limit.allows(own)) && !limit.allows(NetworkId::random()));
        assert_eq!(Limit::try_from(networks(NETWORKS_MAX + 1)), Err(TooManyNetworks));
    }
}
