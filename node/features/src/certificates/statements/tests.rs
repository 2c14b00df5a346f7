use gossip::trust::Untrusted;
use gossip::trust::key::SigningKey;

use super::*;

const NOW: i64 = 1_800_000_000;
const DAY: i64 = 86_400;

fn host(name: &str) -> HostId {
    name.parse().unwrap()
}

fn year() -> Validity {
    Validity::after(NOW, 365 * DAY)
}

fn new_key() -> VerifyingKey {
    SigningKey::generate().verifying_key()
}

fn merge(trust: &Trust, statements: &Statements) -> Trust {
    trust.merged(statements).unwrap().unwrap()
}

/// A region with its CA and the issuer `b`.
fn region() -> (Trust, Authority, Authority) {
    let ca = Authority::create(&"r".parse().unwrap(), SigningKey::generate(), year());
    let (trust, key) = (Trust::new(vec![ca.certificate().clone()]).unwrap(), SigningKey::generate());
    let trust = merge(&trust, &add_issuer(&trust, &ca, &host("b"), key.verifying_key(), year()).unwrap());
    let issuer = Authority::open(trust.authorities().issuers[0].clone(), key).unwrap();
    (trust, ca, issuer)
}

#[test]
fn a_removed_issuer_cannot_present_its_old_certificate() {
    let (trust, ca, issuer) = region();
    let (certificate, presented) =
        (issuer.issue(&host("c"), &new_key(), year()), [issuer.certificate().clone()]);
    let retiring = merge(&trust, &retire_issuer(&trust, &ca, &host("b")).unwrap());
    assert!(retiring.verify(&certificate, &presented, NOW).is_ok());
    let removed = merge(&retiring, &drop_retiring(&retiring, &ca));
    assert_eq!(removed.verify(&certificate, &presented, NOW), Err(Untrusted::Authority));
}

#[test]
fn revocations_outlive_the_issuer_that_signed_them() {
    let ((first, ca, issuer), key) = (region(), new_key());
    let trust = merge(&first, &revoke(&first, &issuer, &host("c"), key, NOW).unwrap());
    let trust = merge(&trust, &retire_issuer(&trust, &ca, &host("b")).unwrap());
    let trust = merge(&trust, &drop_retiring(&trust, &ca));
    assert!(merge(&first, &trust.statements()).revoked().contains_key(&key));
}

#[test]
fn a_rotation_drops_old_revocations_but_readmits_no_host() {
    let ((trust, ca, issuer), key) = (region(), new_key());
    let certificate = issuer.issue(&host("c"), &key, year());
    let trust = merge(&trust, &revoke(&trust, &ca, &host("c"), key, NOW).unwrap());
    let validity = Validity::after(NOW + 30 * DAY, DAY);
    let successor = ca.successor(SigningKey::generate(), validity);
    let trust = merge(&trust, &start_rotation(&trust, &ca, &successor, validity));
    let trust = merge(&trust, &drop_retiring(&trust, &successor));
    assert_eq!((trust.cas().len(), trust.issuers().len(), trust.revoked().len()), (1, 1, 0));
    let presented = [issuer.certificate().clone(), ca.certificate().clone()];
    assert_eq!(trust.verify(&certificate, &presented, NOW + 30 * DAY), Err(Untrusted::Authority));
}

#[test]
fn an_issuer_cannot_change_the_authorities() {
    let (trust, _, issuer) = region();
    assert!(trust.merged(&add_issuer(&trust, &issuer, &host("c"), new_key(), year()).unwrap()).is_err());
}

#[test]
fn s41_an_issuer_cannot_use_up_the_room_for_its_own_revocation() {
    let (mut trust, ca, issuer) = region();
    for _ in 0..REVOCATIONS_MAX / 32 {
        let one = |_| revoke(&trust, &issuer, &host("c"), new_key(), NOW).unwrap().revocations;
        let batch = Statements { authorities: None, revocations: (0..32).flat_map(one).collect() };
        trust = trust.merged(&batch).ok().flatten().unwrap_or(trust);
    }
    let key = issuer.key().verifying_key();
    assert!(merge(&trust, &revoke(&trust, &ca, &host("b"), key, NOW).unwrap()).revoked().contains_key(&key));
}

#[test]
fn the_longest_list_of_issuers_can_be_rotated() {
    let name = "n".repeat(63);
    let ca = Authority::create(&name.parse().unwrap(), SigningKey::generate(), year());
    let mut trust = Trust::new(vec![ca.certificate().clone()]).unwrap();
    for _ in 0..ISSUERS_MAX {
        trust = merge(&trust, &add_issuer(&trust, &ca, &host(&name), new_key(), year()).unwrap());
    }
    assert!(add_issuer(&trust, &ca, &host("b"), new_key(), year()).is_err());
    merge(&trust, &start_rotation(&trust, &ca, &ca.successor(SigningKey::generate(), year()), year()));
}

#[test]
fn s43_the_key_of_the_ca_cannot_be_revoked() {
    let (trust, ca, _) = region();
    assert!(revoke(&trust, &ca, &host("c"), ca.key().verifying_key(), NOW).is_err());
}

/// The revoked host may have renewed its certificate on the other side of a partition.
#[test]
fn a_rotation_keeps_recent_revocations() {
    let ((trust, ca, issuer), key) = (region(), new_key());
    let trust = merge(&trust, &revoke(&trust, &issuer, &host("c"), key, NOW).unwrap());
    let validity = Validity::after(NOW + DAY, DAY);
    let successor = ca.successor(SigningKey::generate(), validity);
    let trust = merge(&trust, &start_rotation(&trust, &ca, &successor, validity));
    assert!(merge(&trust, &drop_retiring(&trust, &successor)).revoked().contains_key(&key));
}
