//! Identities of simulated hosts. Their keys are derived from their names, so each run has the same ones.

use std::sync::Arc;

use ring::digest::{SHA256, digest};

use crate::id::{HostId, Region};
use crate::trust::authority::Authority;
use crate::trust::certificate::Validity;
use crate::trust::identity::Identity;
use crate::trust::key::SigningKey;
use crate::trust::limit::Limit;
use crate::trust::{Trust, TrustStore};

/// From 1970 to 2170.
const VALIDITY: Validity = Validity { from: 0, to: 200 * 365 * 86_400 };

fn key(name: &str) -> SigningKey {
    let hash = digest(&SHA256, name.as_bytes());
    SigningKey::from_seed(hash.as_ref().try_into().expect("the hash is 32 bytes"))
}

/// The CA of a simulated region.
pub fn authority(region: &Region) -> Authority {
    Authority::create(region, key(&format!("the CA of {region}")), VALIDITY)
}

/// Creates the identity of a host in a simulated region. Each returned identity has its own trust store.
pub fn identity(region: &Region, host: &HostId) -> Arc<Identity> {
    identity_within(&Limit::default(), region, host)
}

/// Like [`identity`], for a host that may be limited.
pub fn identity_within(limit: &Limit, region: &Region, host: &HostId) -> Arc<Identity> {
    let (ca, key) = (authority(region), key(host.as_str()));
    let certificate = ca.issue_within(limit, host, &key.verifying_key(), VALIDITY);
    let trust = Trust::new(vec![ca.certificate().clone()]).expect("the CA is valid");
    Arc::new(Identity::new(vec![certificate], key, TrustStore::new(trust)).expect("the certificate is valid"))
}
