use std::sync::Arc;

use super::*;
use crate::fixtures::{host, identity, member, verifier};
use crate::records::record::VALUE_BYTES_MAX;
use crate::replication::own::OwnRecords;
use crate::testing;
use crate::trust::Statements;
use crate::trust::authority::Authority;
use crate::trust::key::SigningKey;
use crate::trust::statement::{Authorities, Revocation, Signed};

type Records = BTreeMap<String, String>;

fn owner() -> Owner {
    Owner::new("a", 7, ([192, 0, 2, 1], 7946).into())
}

/// The initial records of host `a`, and their version.
fn published() -> (Records, u64) {
    let own = OwnRecords::new(identity("a"), vec![host("a"), member(1), member(2)]).unwrap();
    let records: Records = own.initial(&owner()).into_iter().collect();
    let version = records.len() as u64;
    (records, version)
}

fn verify(
    seals: &mut SealVerifier,
    owner: &Owner,
    version: u64,
    records: &Records,
) -> Result<(), InvalidSeal> {
    let key_values = records.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    seals.verify(&SealedRecords::new(owner, version, key_values))
}

#[test]
fn a_seal_covers_every_record_and_the_owner() {
    let (records, version) = published();
    let mut seals = verifier();
    assert_eq!(verify(&mut seals, &owner(), version, &records), Ok(()));
    let mut changed = |change: &dyn Fn(&mut Records)| {
        let mut records = records.clone();
        change(&mut records);
        verify(&mut seals, &owner(), version, &records)
    };
    let member = member(1).key().to_string();
    let forged = Err(InvalidSeal::Signature);
    assert_eq!(changed(&|records| _ = records.remove(&member)), forged, "omitted");
    assert_eq!(changed(&|records| _ = records.insert(member.clone(), "{}".into())), forged, "changed");
    assert_eq!(changed(&|records| _ = records.insert("more".into(), "{}".into())), forged, "added");
    assert_eq!(changed(&|records| _ = records.insert(SEAL_KEY.into(), "x".into())), forged);
    assert_eq!(changed(&|records| _ = records.remove(SEAL_KEY)), Err(InvalidSeal::Missing));
    assert_eq!(changed(&|records| _ = records.remove(CERTIFICATE_KEY)), Err(InvalidSeal::Missing));
    let other = certificate_value(&identity("b"));
    let changed = changed(&|records| _ = records.insert(CERTIFICATE_KEY.into(), other.clone()));
    assert_eq!(changed, Err(InvalidSeal::OtherHost("b".parse().unwrap())));

    let Owner { node_id, generation, address } = owner();
    let newer = Owner::new(node_id.clone(), generation + 1, address);
    let moved = Owner::new(node_id, generation, ([192, 0, 2, 9], 7946).into());
    assert_eq!(verify(&mut seals, &newer, version, &records), forged, "another generation");
    assert_eq!(verify(&mut seals, &moved, version, &records), forged, "another address");
    assert_eq!(verify(&mut seals, &owner(), version + 1, &records), forged, "old records replayed");
}

#[test]
fn a_revoked_host_and_one_of_another_ca_are_not_trusted() {
    let (records, version) = published();
    let a = identity("a");
    let mut seals = SealVerifier::new(a.trust.clone(), Arc::new(|| 1000));
    assert_eq!(verify(&mut seals, &owner(), version, &records), Ok(()));
    let region: Region = "r".parse().unwrap();
    let revocation =
        Revocation { region: region.clone(), host: a.host.clone(), key: a.key.verifying_key(), at: 0 };
    let signed = Signed::new(&revocation, testing::authority(&region).key());
    a.trust.merge(&Statements { revocations: vec![signed], ..Statements::default() }).unwrap();
    let error = verify(&mut seals, &owner(), version, &records).unwrap_err();
    assert!(matches!(error, InvalidSeal::Untrusted(Untrusted::Revoked(_))) && !error.is_forgery(), "{error}");

    let stranger = testing::identity(&"other".parse().unwrap(), &a.host);
    let own = OwnRecords::new(stranger, vec![host("a")]).unwrap();
    let records: Records = own.initial(&owner()).into_iter().collect();
    let error = verify(&mut verifier(), &owner(), records.len() as u64, &records).unwrap_err();
    assert!(matches!(error, InvalidSeal::Untrusted(Untrusted::Region(_))) && error.is_forgery(), "{error}");
}

#[test]
fn the_certificate_of_the_longest_names_fits_into_a_record() {
    let name = "n".repeat(63);
    let identity = testing::identity(&name.parse().unwrap(), &name.parse().unwrap());
    let length = issued_by(&issuer(&identity), &identity).len();
    assert!(length <= VALUE_BYTES_MAX, "{length}");
    assert!(name.parse::<HostId>().is_ok() && format!("{name}n").parse::<HostId>().is_err());
}

fn issuer(of: &Identity) -> Authority {
    let (ca, key) = (testing::authority(&of.region), SigningKey::generate());
    Authority::open(ca.delegate(&of.host, &key.verifying_key(), of.certificate().validity), key).unwrap()
}

fn issued_by(issuer: &Authority, to: &Identity) -> String {
    BASE64.encode(issuer.issue(&to.host, &to.key.verifying_key(), to.certificate().validity))
}

#[test]
fn s40_a_known_certificate_is_rejected_once_its_issuer_is_revoked() {
    let (mut seals, b) = (verifier(), identity("b"));
    let (ca, issuer) = (testing::authority(&b.region), issuer(&b));
    let first = seals.trust.current().authorities().clone();
    let list = Authorities { number: 1, issuers: vec![issuer.certificate().clone()], ..first };
    let mut statements = Statements { authorities: Some(Signed::new(&list, ca.key())), revocations: vec![] };
    seals.trust.merge(&statements).unwrap();
    let certificate = issued_by(&issuer, &identity("a"));
    assert!(seals.is_trusted("a", &certificate));
    let key = issuer.key().verifying_key();
    let revocation = Revocation { region: b.region.clone(), host: b.host.clone(), key, at: 0 };
    statements.revocations.push(Signed::new(&revocation, ca.key()));
    seals.trust.merge(&statements).unwrap();
    assert!(!seals.is_trusted("a", &certificate));
}
