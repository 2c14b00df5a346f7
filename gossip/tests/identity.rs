//! Loading an identity from files, and the errors for invalid files.

use crate::common::{Authority, Files, REGION, an_hour};
use gossip::trust::certificate::Validity;
use gossip::{Identity, IdentityError};

#[test]
fn a_host_is_named_by_its_certificate() {
    let validity = Validity { to: 4_070_908_800, ..an_hour() };
    let identity = Authority::new().issue("host-a", validity).load();
    assert_eq!((identity.region.as_str(), identity.host.as_str()), (REGION, "host-a"));
    assert_eq!(identity.certificate().validity.to, 4_070_908_800);
}

#[test]
fn a_host_keeps_its_name_when_its_certificate_expires_and_uses_a_newer_one_at_once() {
    let authority = Authority::new();
    let now = gossip::unix_s();
    let old = authority.issue("host-a", Validity { from: now - 3600, to: now - 10 });
    let identity = old.load();
    assert_eq!(identity.host.as_str(), "host-a");
    let validity = Validity::after(now, 60);
    let renewed = authority.renew(&old, "host-a", validity);
    assert_eq!(identity.renew(&renewed.load()), Ok(true));
    assert_eq!(identity.renew(&renewed.load()), Ok(false));
    assert_eq!(identity.renew(&old.load()), Ok(false), "an older certificate is ignored");
    assert_eq!(identity.clone().certificate().validity, validity);
    let other = authority.issue("host-a", an_hour()).load();
    assert!(identity.renew(&other).is_err(), "a certificate for another key is rejected");
}

#[test]
fn each_invalid_file_has_a_specific_error() {
    let (authority, other, elsewhere) = (Authority::new(), Authority::new(), Authority::of("elsewhere"));
    let good = authority.issue("host-a", an_hour());
    let missing = good.ca.with_file_name("missing.pem");
    let another = authority.issue("host-b", an_hour());
    type Expected = fn(&IdentityError) -> bool;
    let unreadable: Expected = |e| matches!(e, IdentityError::Unreadable { .. });
    let cases: Vec<(Files, Expected, &str)> = vec![
        (Files { ca: missing.clone(), ..good.clone() }, unreadable, "missing.pem"),
        (Files { cert: missing.clone(), ..good.clone() }, unreadable, "missing.pem"),
        (Files { key: missing, ..good.clone() }, unreadable, "missing.pem"),
        (Files { cert: good.key.clone(), ..good.clone() }, unreadable, "host-a.key"),
        (Files { key: good.cert.clone(), ..good.clone() }, unreadable, "host-a.pem"),
        (
            Files { ca: other.issue("a", an_hour()).ca, ..good.clone() },
            |e| matches!(e, IdentityError::OtherCa { .. }),
            "not signed",
        ),
        (
            Files { ca: elsewhere.issue("a", an_hour()).ca, ..good.clone() },
            |e| matches!(e, IdentityError::Unusable { .. }),
            REGION,
        ),
        (
            Files { key: another.key, ..good.clone() },
            |e| matches!(e, IdentityError::OtherKey { .. }),
            "host-b.key",
        ),
        (
            Files { cert: good.ca.clone(), ..good },
            |e| matches!(e, IdentityError::Nameless { .. }),
            "warren://",
        ),
    ];
    for (files, expected, words) in cases {
        let error = Identity::load(&files.ca, &files.cert, &files.key).expect_err(words);
        assert!(expected(&error), "{error:?}");
        assert!(error.to_string().contains(words), "{error}");
    }
}
