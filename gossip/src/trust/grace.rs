//! Which expired certificates a host accepts while nobody renews any. Pure.

use std::collections::BTreeSet;

use super::certificate::HostCertificate;
use super::key::VerifyingKey;

/// The terms on which a host without an issuer goes on trusting the hosts that it knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grace {
    /// When the region last had an issuer, in seconds since 1970. A certificate that had expired by then stays expired.
    pub since_s: i64,
    /// A time that has certainly passed. Without it, a clock that is set back would make any old certificate valid.
    pub confirmed_s: Option<i64>,
    /// The keys of the hosts that are known, and were not removed.
    pub keys: BTreeSet<VerifyingKey>,
}

impl Grace {
    /// Whether a genuine certificate is accepted although it has expired.
    pub fn covers(&self, certificate: &HostCertificate) -> bool {
        certificate.validity.to >= self.since_s && self.keys.contains(&certificate.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trust::authority::Authority;
    use crate::trust::certificate::Validity;
    use crate::trust::key::SigningKey;
    use crate::trust::statement::{Revocation, Signed};
    use crate::trust::{Statements, Trust, TrustStore};

    const DAY: i64 = 86_400;
    const LOSS: i64 = 1_800_000_000;
    const NOW: i64 = LOSS + 400 * DAY;

    fn new_ca() -> Authority {
        let validity = Validity::after(LOSS - 200 * DAY, 3650 * DAY);
        Authority::create(&"r".parse().unwrap(), SigningKey::generate(), validity)
    }

    /// A store whose grace covers one key.
    fn store(ca: &Authority, key: VerifyingKey) -> TrustStore {
        let store = TrustStore::new(Trust::new(vec![ca.certificate().clone()]).unwrap());
        store.set_grace(Some(Grace { since_s: LOSS, confirmed_s: Some(NOW), keys: BTreeSet::from([key]) }));
        store
    }

    fn admits(store: &TrustStore, ca: &Authority, key: VerifyingKey, expires: i64, now: i64) -> bool {
        let certificate =
            ca.issue(&"a".parse().unwrap(), &key, Validity::after(expires - 90 * DAY, 90 * DAY));
        store.admit(&certificate, &[], now).is_ok()
    }

    #[test]
    fn grace_covers_only_known_keys_that_were_valid_at_the_loss_whatever_the_clock_says() {
        let ca = new_ca();
        let known = SigningKey::generate().verifying_key();
        let stranger = SigningKey::generate().verifying_key();
        let store = store(&ca, known);

        for now in [0, LOSS - DAY, LOSS + DAY, NOW, NOW + 7300 * DAY] {
            assert!(admits(&store, &ca, known, LOSS, now), "{now}");
            assert!(!admits(&store, &ca, known, LOSS - 1, now), "{now}");
            assert!(!admits(&store, &ca, stranger, LOSS + 85 * DAY, now), "{now}");
            assert!(!admits(&store, &new_ca(), known, LOSS + 85 * DAY, now), "{now}");
        }
        assert!(admits(&store, &ca, stranger, NOW + DAY, NOW), "a valid certificate needs no grace");

        store.set_grace(None);
        assert!(!admits(&store, &ca, known, LOSS + 85 * DAY, NOW));
    }

    #[test]
    fn grace_covers_no_revoked_key() {
        let ca = new_ca();
        let key = SigningKey::generate().verifying_key();
        let store = store(&ca, key);

        let revocation =
            Revocation { region: ca.region().clone(), host: "a".parse().unwrap(), key, at: LOSS };
        let revocations = vec![Signed::new(&revocation, ca.key())];
        store.merge(&Statements { authorities: None, revocations }).unwrap();
        assert!(!admits(&store, &ca, key, LOSS + 85 * DAY, NOW));
    }
}
