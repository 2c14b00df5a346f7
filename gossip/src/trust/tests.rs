use super::authority::Authority;
use super::certificate::Validity;
use super::key::SigningKey;
use super::*;
use crate::id::HostId;

const NOW: i64 = 1_800_000_000;
const YEAR: i64 = 365 * 86_400;

fn ca(region: &str) -> Authority {
    Authority::create(&region.parse().unwrap(), SigningKey::generate(), Validity::after(NOW, 10 * YEAR))
}

fn trust(ca: &Authority) -> Trust {
    Trust::new(vec![ca.certificate().clone()]).unwrap()
}

/// Merges statements and returns whether any were new.
fn merge(trust: &mut Trust, news: &Statements) -> Result<bool, InvalidStatement> {
    let merged = trust.merged(news)?;
    let is_changed = merged.is_some();
    *trust = merged.unwrap_or_else(|| trust.clone());
    Ok(is_changed)
}

fn host(name: &str) -> HostId {
    name.parse().unwrap()
}

fn revocation(name: &str, key: &SigningKey, by: &Authority) -> Statements {
    revocation_at(NOW, name, key, by)
}

fn revocation_at(at: i64, name: &str, key: &SigningKey, by: &Authority) -> Statements {
    let revocation =
        Revocation { region: "r".parse().unwrap(), host: host(name), key: key.verifying_key(), at };
    Statements { revocations: vec![Signed::new(&revocation, by.key())], ..Statements::default() }
}

fn issuer(ca: &Authority, name: &str) -> Authority {
    let key = SigningKey::generate();
    let certificate = ca.delegate(&host(name), &key.verifying_key(), Validity::after(NOW, YEAR));
    Authority::open(certificate, key).unwrap()
}

fn authorities(number: u64, cas: &[&Authority], issuers: &[&Authority], by: &Authority) -> Statements {
    let certificates = |of: &[&Authority]| of.iter().map(|a| a.certificate().clone()).collect();
    let region = "r".parse().unwrap();
    let list =
        Authorities { number, issuers: certificates(issuers), ..Authorities::new(region, certificates(cas)) };
    Statements { authorities: Some(Signed::new(&list, by.key())), ..Statements::default() }
}

#[test]
fn only_valid_certificates_of_the_regions_ca_are_trusted() {
    let (ca, other, key) = (ca("r"), ca("r"), SigningKey::generate());
    let trust = trust(&ca);
    let issue = |by: &Authority| by.issue(&host("a"), &key.verifying_key(), Validity::after(NOW, YEAR));
    let verified = trust.verify(&issue(&ca), &[], NOW).unwrap();
    assert_eq!((verified.host, verified.key), (host("a"), key.verifying_key()));
    assert_eq!(trust.verify(&issue(&other), &[], NOW).unwrap_err(), Untrusted::Authority);
    for now in [NOW - 3601, NOW + YEAR + 1] {
        assert!(matches!(trust.verify(&issue(&ca), &[], now), Err(Untrusted::Time { .. })), "{now}");
    }
    let elsewhere = issue(&self::ca("s"));
    assert_eq!(trust.verify(&elsewhere, &[], NOW).unwrap_err(), Untrusted::Region("s".parse().unwrap()));
    std::assert_matches!(trust.verify(ca.certificate(), &[], NOW), Err(Untrusted::Malformed(_)));
    std::assert_matches!(trust.verify(&b"junk"[..].into(), &[], NOW), Err(Untrusted::Malformed(_)));
}

#[test]
fn a_revoked_key_is_not_trusted_in_any_certificate() {
    let (ca, other, key) = (ca("r"), ca("r"), SigningKey::generate());
    let mut trust = trust(&ca);
    let by_another_ca = revocation("a", &key, &other);
    assert_eq!(merge(&mut trust, &by_another_ca), Err(InvalidStatement::Signer));
    assert_eq!(merge(&mut trust, &revocation("a", &key, &ca)), Ok(true));
    assert_eq!(merge(&mut trust, &revocation("a", &key, &ca)), Ok(false), "the key is already revoked");
    let renewed = ca.issue(&host("a"), &key.verifying_key(), Validity::after(NOW, 2 * YEAR));
    std::assert_matches!(trust.verify(&renewed, &[], NOW), Err(Untrusted::Revoked(_)));
    let mut elsewhere = self::trust(&ca);
    assert_eq!(merge(&mut elsewhere, &trust.statements()), Ok(true));
    assert_eq!((elsewhere.revoked(), elsewhere.fingerprint()), (trust.revoked(), trust.fingerprint()));
}

#[test]
fn a_forged_statement_rejects_the_whole_message() {
    let (ca, key, honest) = (ca("r"), SigningKey::generate(), SigningKey::generate());
    let mut trust = trust(&ca);
    let real = revocation("a", &key, &ca);
    let mut check = |change: &dyn Fn(&mut serde_json::Value), expected: fn(&InvalidStatement) -> bool| {
        let mut forged = serde_json::to_value(revocation("b", &honest, &ca)).unwrap();
        change(&mut forged["revocations"][0]);
        let mut forged: Statements = serde_json::from_value(forged).unwrap();
        forged.revocations.insert(0, real.revocations[0].clone());
        let error = merge(&mut trust, &forged).unwrap_err();
        assert!(expected(&error), "{error}");
        assert!(trust.revoked().is_empty());
    };
    check(&|signed| signed["signer"] = honest.verifying_key().to_string().into(), |error| {
        *error == InvalidStatement::Signer
    });
    check(
        &|signed| signed["text"] = signed["text"].as_str().unwrap().replace("\"b\"", "\"c\"").into(),
        |error| *error == InvalidStatement::Signature,
    );
    check(
        &|signed| signed["text"] = signed["text"].as_str().unwrap().replace("\"r\"", "\"s\"").into(),
        |error| matches!(error, InvalidStatement::Region(_)),
    );
    check(&|signed| signed["text"] = "{}".into(), |error| matches!(error, InvalidStatement::Format(_)));
    check(&|signed| signed["text"] = " ".repeat(600).into(), |error| {
        matches!(error, InvalidStatement::Format(_))
    });
}

#[test]
fn issuers_issue_until_they_are_revoked() {
    let ca = ca("r");
    let mut trust = trust(&ca);
    let issuer = issuer(&ca, "b");
    let key = SigningKey::generate();
    let certificate = issuer.issue(&host("a"), &key.verifying_key(), Validity::after(NOW, YEAR));
    assert_eq!(trust.verify(&certificate, &[], NOW).unwrap_err(), Untrusted::Authority);
    trust.verify(&certificate, &[issuer.certificate().clone()], NOW).unwrap();
    assert_eq!(merge(&mut trust, &authorities(1, &[&ca], &[&issuer], &ca)), Ok(true));
    assert_eq!(trust.issuers()[0].host, Some(host("b")));
    trust.verify(&certificate, &[], NOW).unwrap();

    let list = Statements { revocations: Vec::new(), ..trust.statements() };
    let by_issuer = |name, key: &SigningKey| Statements {
        revocations: revocation(name, key, &issuer).revocations,
        ..list.clone()
    };
    for (name, key) in [("ca", ca.key()), ("b", issuer.key())] {
        assert_eq!(merge(&mut trust, &by_issuer(name, key)), Err(InvalidStatement::Signer), "{name}");
    }
    let by_issuer = [SigningKey::generate(), SigningKey::generate()].map(|key| by_issuer("c", &key));
    assert_eq!(merge(&mut trust, &by_issuer[0]), Ok(true));
    assert_eq!(merge(&mut trust, &revocation("b", issuer.key(), &ca)), Ok(true));
    std::assert_matches!(trust.verify(&certificate, &[], NOW), Err(Untrusted::Revoked(_)));
    assert_eq!(
        merge(&mut trust, &by_issuer[1]),
        Err(InvalidStatement::Signer),
        "a revoked issuer can no longer revoke hosts"
    );
}

#[test]
fn a_revocation_outlives_its_issuer() {
    let (ca, key) = (ca("r"), SigningKey::generate());
    let issuer = issuer(&ca, "b");
    let mut trust = trust(&ca);
    merge(&mut trust, &authorities(1, &[&ca], &[&issuer], &ca)).unwrap();
    merge(&mut trust, &revocation("a", &key, &issuer)).unwrap();
    let mut outdated = trust.clone();
    merge(&mut trust, &authorities(2, &[&ca], &[], &ca)).unwrap();
    assert!(trust.revoked().contains_key(&key.verifying_key()));
    assert_eq!(trust.statements().revocations, [], "other hosts would reject a former issuer's revocation");
    let restarted = self::trust(&ca).restored(&trust.stored_statements()).unwrap();
    assert_eq!(restarted.revoked(), trust.revoked());

    // The CA signs the revocation again, and a host that has the issuer's signature replaces it with the CA's.
    assert_eq!(merge(&mut trust, &outdated.statements()), Ok(false), "older authorities are not a forgery");
    merge(&mut trust, &revocation("a", &key, &ca)).unwrap();
    assert_eq!(merge(&mut outdated, &trust.statements()), Ok(true));
    assert_eq!((outdated.fingerprint(), outdated.statements()), (trust.fingerprint(), trust.statements()));
}

#[test]
fn the_order_of_revocations_does_not_matter() {
    let (ca, key) = (ca("r"), SigningKey::generate());
    let issuer = issuer(&ca, "b");
    let mut before = trust(&ca);
    merge(&mut before, &authorities(1, &[&ca], &[&issuer], &ca)).unwrap();
    merge(&mut before, &revocation("a", &key, &issuer)).unwrap();
    assert!(before.revocations_by(&issuer.key().verifying_key()).map(|r| &r.host).eq([&host("a")]));
    let again = revocation("a", &key, &ca).revocations;
    let issuers = revocation("b", issuer.key(), &ca).revocations;
    for revocations in [[&again[..], &issuers], [&issuers, &again]] {
        let mut trust = before.clone();
        merge(&mut trust, &Statements { revocations: revocations.concat(), ..before.statements() }).unwrap();
        assert_eq!((trust.revoked().len(), trust.statements().revocations.len()), (2, 2));
    }
}

#[test]
fn only_statements_that_the_other_side_lacks_are_news() {
    let ca = ca("r");
    let keys = [SigningKey::generate(), SigningKey::generate()];
    let mut trust = trust(&ca);
    merge(&mut trust, &authorities(1, &[&ca], &[], &ca)).unwrap();
    merge(&mut trust, &revocation("a", &keys[0], &ca)).unwrap();
    let before = trust.clone();
    let news = revocation("b", &keys[1], &ca);
    merge(&mut trust, &news).unwrap();
    let expected = Statements { authorities: trust.statements().authorities, ..news };
    assert_eq!(trust.statements_since(&before), expected);
    assert_eq!(trust.proof(&trust.revoked()[&keys[1].verifying_key()]), expected);
    assert_ne!(trust.fingerprint(), before.fingerprint());
}

#[test]
fn an_issuer_cannot_add_a_ca() {
    let (real, own) = (ca("r"), ca("r"));
    let (mut trust, issuer) = (trust(&real), issuer(&real, "b"));
    assert_eq!(merge(&mut trust, &authorities(1, &[&real], &[&issuer], &real)), Ok(true));
    let signed_by = |signer| authorities(2, &[&real, &own], &[&issuer], signer);
    assert_eq!(merge(&mut trust, &signed_by(&issuer)), Err(InvalidStatement::Signer));
    assert_eq!(merge(&mut trust, &signed_by(&real)), Ok(true));
}

#[test]
fn only_a_ca_of_the_region_changes_the_cas() {
    let (old, new) = (ca("r"), ca("r"));
    let mut trust = trust(&old);
    let unknown = authorities(1, &[&new], &[], &new);
    assert_eq!(merge(&mut trust, &unknown), Err(InvalidStatement::Signer), "the signer is not a CA yet");
    assert_eq!(merge(&mut trust, &authorities(2, &[&old, &new], &[], &old)), Ok(true));
    assert_eq!(merge(&mut trust, &authorities(1, &[&new], &[], &new)), Ok(false), "the statement is older");
    assert_eq!(merge(&mut trust, &authorities(3, &[&new], &[], &new)), Ok(true));
    let certificate =
        old.issue(&host("a"), &SigningKey::generate().verifying_key(), Validity::after(NOW, 60));
    assert_eq!(trust.verify(&certificate, &[], NOW).unwrap_err(), Untrusted::Authority);
    let elsewhere = authorities(4, &[&ca("s")], &[], &new);
    std::assert_matches!(merge(&mut trust, &elsewhere), Err(InvalidStatement::Certificate(_)));
    // After a restart, the files still have the old CA.
    let restarted = self::trust(&old).restored(&trust.stored_statements()).unwrap();
    assert_eq!(restarted.authorities(), trust.authorities());
}

#[test]
fn all_hosts_break_a_tie_between_lists_the_same_way() {
    let ca = ca("r");
    let lists = ["b", "c"].map(|name| authorities(1, &[&ca], &[&issuer(&ca, name)], &ca));
    let after = |order: [&Statements; 2]| {
        let mut trust = trust(&ca);
        order.into_iter().for_each(|list| _ = merge(&mut trust, list).unwrap());
        trust.fingerprint()
    };
    assert_eq!(after([&lists[0], &lists[1]]), after([&lists[1], &lists[0]]));
}

#[test]
fn a_revocation_lasts_until_all_cas_are_newer() {
    let (old, key) = (ca("r"), SigningKey::generate());
    let later = NOW + YEAR;
    let validity = Validity::after(later, YEAR);
    let new = Authority::create(&"r".parse().unwrap(), SigningKey::generate(), validity);
    let mut trust = trust(&old);
    merge(&mut trust, &revocation("a", &key, &old)).unwrap();
    merge(&mut trust, &revocation_at(later, "b", &SigningKey::generate(), &old)).unwrap();
    merge(&mut trust, &authorities(1, &[&old, &new], &[], &old)).unwrap();
    assert_eq!(trust.revoked().len(), 2);
    merge(&mut trust, &authorities(2, &[&new], &[], &new)).unwrap();
    assert!(trust.revoked().values().map(|revocation| &revocation.host).eq([&host("b")]));
    assert_eq!(merge(&mut trust, &revocation("a", &key, &new)), Ok(false));
}

#[test]
fn the_number_of_revocations_is_bounded() {
    let ca = ca("r");
    let mut trust = trust(&ca);
    let mut all = Statements::default();
    for number in 0..=REVOCATIONS_MAX {
        let name = format!("{number:063}");
        all.revocations.extend(revocation(&name, &SigningKey::generate(), &ca).revocations);
    }
    assert_eq!(merge(&mut trust, &all), Err(InvalidStatement::TooMany));
    all.revocations.pop();
    assert_eq!(merge(&mut trust, &all), Ok(true));
    let bytes = serde_json::to_vec(&trust.statements()).unwrap().len();
    assert!(
        bytes < crate::transport::wire::RESPONSE_BYTES_MAX,
        "all statements fit in one response: {bytes}"
    );
}
