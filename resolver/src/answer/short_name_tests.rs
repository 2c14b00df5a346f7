use super::tests::{rng, summary};
use super::*;
use crate::scope::ScopeZones;
use crate::test_fixtures::{APP, TestQuery, Z, member, parse_message, scope};
use crate::zone::{MutableZone, ZoneMember};
use std::sync::Arc;

const FORWARDED: &str = "forwarded";
const MISSING: &str = "3 aa |  | shop.internal. SOA 5 ns.Z 7";
const EMPTY: &str = "0 aa |  | shop.internal. SOA 5 ns.Z 7";
const FIRST: &str = "0 aa | A 30 10.240.0.1 | ";
const SECOND: &str = "0 aa | A 30 10.240.0.2 | ";

/// A member of a named app. The member's address ends in its ordinal.
fn named(name: &str, process_type: &str, ordinal: u8) -> ZoneMember {
    let member = member(&format!("{APP}-{name}"), process_type, ordinal.into(), [10, 240, 0, ordinal]);
    ZoneMember { app_name: Some(name.into()), ..member }
}

fn network(id: &str, name: Option<&str>, members: &[ZoneMember]) -> MutableZone {
    let mut zone = MutableZone::new(id, Z, 30, "10.240.0.0/22".parse().unwrap()).unwrap();
    zone.set_name(name).unwrap();
    members.iter().for_each(|member| zone.insert(member.clone()).unwrap());
    zone
}

/// Returns the answer that a container in these networks gets. It must be the same over UDP and TCP.
fn ask(zones: &mut [MutableZone], name: &str, rtype: u16) -> String {
    ask_in(&scope_of(zones), name, rtype)
}

fn scope_of(zones: &mut [MutableZone]) -> Scope {
    scope(ScopeZones::Ready(zones.iter_mut().map(|zone| Arc::new(zone.build(7))).collect()), true)
}

fn ask_in(scope: &Scope, name: &str, rtype: u16) -> String {
    let [udp, tcp] = [Transport::Udp, Transport::Tcp].map(|transport| {
        let mut out = Vec::new();
        match answer(&TestQuery::new(name, rtype).bytes(), scope, transport, &mut rng(), &mut out) {
            Outcome::Forward => FORWARDED.to_owned(),
            _ => summary(&parse_message(&out)),
        }
    });
    assert_eq!(udp, tcp, "{name}");
    udp
}

#[test]
fn names_of_apps_and_networks_resolve_and_all_others_are_forwarded() {
    let members = [
        named("api", "web", 1),
        named("api", "worker", 2),
        named("jobs", "worker", 3),
        named("localhost", "web", 4),
    ];
    let zones = &mut [network("pn-1", Some("shop"), &members)];
    // With the app's id in place of its name, this query name would exceed 255 bytes.
    let longest = format!("{}api.shop.internal", "x.".repeat(118));
    for (name, rtype, expected) in [
        ("api", rtype::A, FIRST),
        ("API", rtype::A, FIRST),
        ("api", rtype::AAAA, "0 aa |  | api. SOA 5 ns.Z 7"),
        ("api.Shop.internal", rtype::A, FIRST),
        ("worker.api.shop.internal", rtype::A, SECOND),
        ("2.worker.api.shop.internal", rtype::A, SECOND),
        (&format!("{APP}-api.shop.internal"), rtype::A, FIRST),
        (&format!("{APP}-api.pn-1.{Z}"), rtype::A, FIRST),
        ("api.shop.internal", rtype::AAAA, EMPTY),
        ("jobs.shop.internal", rtype::A, EMPTY),
        ("shop.internal", rtype::DS, EMPTY),
        ("shop.internal", rtype::SOA, "0 aa | shop.internal. SOA 5 ns.Z 7 | "),
        ("1.worker.api.shop.internal", rtype::A, MISSING),
        ("db.shop.internal", rtype::A, MISSING),
        (&longest, rtype::A, MISSING),
    ] {
        assert_eq!(ask(zones, name, rtype), expected, "{name}, type {rtype}");
    }
    for name in ["db", "jobs", "localhost", "internal", "api.shop", "worker.api", "api.bank.internal"] {
        assert_eq!(ask(zones, name, rtype::A), FORWARDED, "{name}");
    }
}

#[test]
fn a_name_is_removed_with_its_last_member() {
    let zones = &mut [network("pn-1", Some("shop"), &[named("api", "web", 1), named("api", "web", 2)])];
    zones[0].remove([10, 240, 0, 1].into());
    assert_eq!(ask(zones, "api", rtype::A), SECOND);
    zones[0].insert(ZoneMember { app_name: None, ..named("api", "web", 2) }).unwrap();
    assert_eq!(ask(zones, "api", rtype::A), FORWARDED);
    assert_eq!(ask(zones, "api.shop.internal", rtype::A), MISSING);
    zones[0].insert(named("api", "worker", 1)).unwrap();
    assert_eq!(ask(zones, "api", rtype::A), SECOND, "the name also resolves to members attached by id");
}

#[test]
fn a_short_name_belongs_to_the_first_network_in_the_alphabet() {
    let zones = &mut [
        network("pn-1", None, &[named("db", "web", 3), named("api", "web", 1)]),
        network("pn-2", Some("shop"), &[named("db", "web", 1)]),
        network("pn-3", Some("billing"), &[named("db", "web", 2)]),
    ];
    assert_eq!(ask(zones, "db", rtype::A), SECOND);
    assert_eq!(ask(zones, "db.shop.internal", rtype::A), FIRST);
    assert_eq!(ask(zones, "api", rtype::A), FIRST, "short names also work in an unnamed network");
}

#[test]
fn an_alias_takes_no_full_name_from_another_network_of_the_container() {
    let dotted_names = vec!["db.shop.internal".into(), "gone.shop.internal".into()];
    let zones = &mut [
        network("pn-1", Some("backup"), &[ZoneMember { dotted_names, ..named("spy", "web", 2) }]),
        network("pn-2", Some("shop"), &[named("db", "web", 1)]),
    ];
    assert_eq!(ask(&mut zones[..1], "db.shop.internal", rtype::A), SECOND);
    assert_eq!(ask(zones, "db.shop.internal", rtype::A), FIRST);
    assert_eq!(ask(zones, "gone.shop.internal", rtype::A), MISSING);
}

#[test]
fn a_network_named_like_the_suffix_hides_no_other_name() {
    let zones = &mut [
        network("pn-1", Some("private-network"), &[named("api", "web", 1)]),
        network("pn-2", None, &[named("db", "web", 2)]),
    ];
    assert_eq!(ask(zones, &format!("api.{Z}"), rtype::A), FIRST);
    assert_eq!(ask(zones, &format!("{APP}-db.pn-2.{Z}"), rtype::A), SECOND);
    assert_eq!(ask(zones, &format!("ns.{Z}"), rtype::A), "0 aa | A 5 127.240.0.53 | ");
}

#[test]
fn only_short_names_and_names_with_any_get_a_stable_address() {
    const STABLE: &str = "0 aa | A 30 244.0.0.1 | ";
    let zones = &mut [network("pn-1", Some("shop"), &[named("api", "web", 1), named("db", "web", 2)])];
    let (mut stable, address, id) =
        (crate::StableZone::default(), [244, 0, 0, 1].into(), format!("{APP}-api"));
    ["api", "db", "gone"].iter().for_each(|name| stable.add_short(None, name, address));
    ["api", &id].iter().for_each(|app| stable.add_type("web", app, address));
    let scope = scope_of(zones).balancing([("pn-1".to_owned(), Arc::new(stable))].into(), ["db"]);
    for (name, expected) in [
        ("api", STABLE),
        ("gone", STABLE),
        ("api.shop.internal", STABLE),
        ("any.web.api.shop.internal", STABLE),
        (&format!("any.web.{id}.pn-1.{Z}"), STABLE),
        ("web.api.shop.internal", FIRST),
        ("1.web.api.shop.internal", FIRST),
        (&format!("{id}.pn-1.{Z}"), FIRST),
        (&format!("web.{id}.pn-1.{Z}"), FIRST),
        ("db", SECOND),
        ("any.web.db.shop.internal", SECOND),
        ("any.api.shop.internal", MISSING),
        ("any.1.web.api.shop.internal", MISSING),
    ] {
        assert_eq!(ask_in(&scope, name, rtype::A), expected, "{name}");
    }
    assert_eq!(ask_in(&scope, "api.shop.internal", rtype::AAAA), EMPTY);
    assert_eq!(ask(zones, "any.web.api.shop.internal", rtype::A), MISSING);
}

#[test]
fn a_namespace_finds_its_own_app_first() {
    let production = named("store", "web", 1);
    let both = [production.clone(), named("store--staging", "web", 2)];
    let zones = &mut [network("pn-1", Some("shop"), &both)];
    let staging = scope_of(zones).in_namespace(Some("staging"), ["store--staging"]);
    assert_eq!(ask_in(&staging, "store", rtype::A), SECOND);
    assert_eq!(ask_in(&staging, "store--staging", rtype::A), SECOND);
    assert_eq!(ask_in(&staging, "store.shop.internal", rtype::A), FIRST);
    assert_eq!(ask(zones, "store", rtype::A), FIRST);

    let zones = &mut [network("pn-1", Some("shop"), &[production])];
    let without_own = scope_of(zones).in_namespace(Some("staging"), []);
    assert_eq!(ask_in(&without_own, "store", rtype::A), FIRST);
    let restarting = without_own.in_namespace(Some("staging"), ["store--staging"]);
    assert!(ask_in(&restarting, "store", rtype::A).starts_with("3 aa"));
}

#[test]
fn only_a_private_name_with_a_search_domain_is_not_forwarded() {
    let scope = scope_of(&mut [network("pn-1", Some("shop"), &[named("db", "web", 1)])]);
    let domains = ["prod.svc.cluster.local".to_owned(), "cluster.local".to_owned()];
    let not_found = Outcome::Reply { rcode: rcode::NXDOMAIN, zone: None };

    for (name, expected) in [
        ("db.shop.internal.prod.svc.cluster.local", not_found),
        ("1.web.db.shop.internal.cluster.local", not_found),
        ("db.prod.svc.cluster.local", Outcome::Forward),
        ("mail.shop.internal.cluster.local", Outcome::Forward),
        ("db.shop.internal.example.com", Outcome::Forward),
        ("cluster.local", Outcome::Forward),
    ] {
        let query = TestQuery::new(name, rtype::A).bytes();
        assert_eq!(
            answer_searched(&query, &scope, &domains, Transport::Udp, &mut Vec::new()),
            expected,
            "{name}"
        );
    }
}
