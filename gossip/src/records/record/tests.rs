use super::*;
use crate::fixtures::{NETWORK, host, member};

const HOST: &str = r#"{"c":1,"format_max":1,"mtu":1500,"name":"a","port":4789,"v":1,"vtep":"192.0.2.1"}"#;
const AWAY: &str = r#"{"c":1,"format_max":1,"mtu":1500,"name":"a","port":4789,"restart_window_s":120,"v":1,"vtep":"192.0.2.1"}"#;
const DRAINING: &str =
    r#"{"c":1,"draining":true,"format_max":1,"mtu":1500,"name":"a","port":4789,"v":1,"vtep":"192.0.2.1"}"#;
const FORGETFUL: &str = r#"{"c":1,"format_max":1,"mtu":1500,"name":"a","port":4789,"removed_hosts":{"b":7},"v":1,"vtep":"192.0.2.1"}"#;
const NET: &str = r#"{"c":3,"subnet":"10.240.0.0/22","v":1,"vni":1234567}"#;
const NET_OFF: &str =
    r#"{"c":3,"forwarding":{"c":9,"disabled":true},"subnet":"10.240.0.0/22","v":1,"vni":1234567}"#;
const NET_NAMED: &str = r#"{"c":3,"ipv6":true,"name":"shop","subnet":"10.240.0.0/22","v":1,"vni":1234567}"#;
const MEM: &str = r#"{"address":"10.240.0.5","app":"ap-0f2bd1c4-5a4e-4a43-9d7e-6f6a3b2c1d0e","c":5,"key":"BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=","ordinal":5,"state":"ready","type":"web","v":1}"#;

fn network() -> Record {
    let subnet = "10.240.0.0/22".parse().unwrap();
    Record::Network(NETWORK.parse().unwrap(), NetworkRecord::new(3, 1_234_567, subnet))
}

fn closed() -> Record {
    match network() {
        Record::Network(id, record) => {
            let forwarding = Some(Toggle { counter: 9, disabled: true });
            let settings = NetworkSettings { forwarding, ..NetworkSettings::default() };
            Record::Network(id, NetworkRecord { settings, ..record })
        }
        other => other,
    }
}

/// The network `shop` of the region `r`.
fn named() -> Record {
    match network() {
        Record::Network(_, record) => {
            let name: Name = "shop".parse().unwrap();
            let id = NetworkId::of_name(&"r".parse().unwrap(), &name);
            Record::Network(id, NetworkRecord { name: Some(name), ipv6: true, ..record })
        }
        other => other,
    }
}

fn away() -> Record {
    match host("a") {
        Record::Host(record) => Record::Host(HostRecord { restart_window_s: Some(120), ..record }),
        other => other,
    }
}

fn draining() -> Record {
    match host("a") {
        Record::Host(record) => Record::Host(HostRecord { draining: true, ..record }),
        other => other,
    }
}

fn with_removed_hosts() -> Record {
    match host("a") {
        Record::Host(record) => {
            Record::Host(HostRecord { removed_hosts: BTreeMap::from([("b".to_owned(), 7)]), ..record })
        }
        other => other,
    }
}

#[test]
fn the_maximum_number_of_removed_hosts_fits_into_a_record() {
    let name: HostId = "x".repeat(63).parse().unwrap();
    let vtep = "[2001:db8:1111:2222:3333:4444:5555:6666]:65535".parse().unwrap();
    // The longest values that hosts accept. A generation is a time in nanoseconds, at most a year ahead.
    let (generation, mtu) = (i64::MAX as u64, *UNDERLAY_MTUS.end());
    let forgotten = (0..REMOVED_HOSTS_MAX).map(|n| (format!("{n:016}"), generation)).collect();
    let record = HostRecord {
        counter: COUNTER_MAX,
        restart_window_s: Some(u32::MAX),
        draining: true,
        issues: true,
        rules: Some(u64::MAX >> 16),
        links: Some(vec![vtep; RELAY_ADDRESSES_MAX]),
        removed_hosts: forgotten,
        removals: Some(u16::MAX),
        ephemeral: true,
        ..HostRecord::new(name, vtep, mtu)
    };
    let removed_networks = vec![NetworkId::random(); REMOVED_NETWORKS_MAX];
    let with_networks = HostRecord { removed_hosts: BTreeMap::new(), removed_networks, ..record.clone() };
    assert!(Record::Host(with_networks).encode().len() <= VALUE_BYTES_MAX);
    assert!(Record::Host(record).encode().len() <= VALUE_BYTES_MAX);
}

#[test]
fn golden_vectors() {
    let net = format!("net/{NETWORK}");
    let mem = format!("mem/{NETWORK}/0000000000000005");
    let cases = [
        (host("a"), "host", HOST),
        (away(), "host", AWAY),
        (draining(), "host", DRAINING),
        (with_removed_hosts(), "host", FORGETFUL),
        (network(), &*net, NET),
        (closed(), &*net, NET_OFF),
        (named(), &*named().key().to_string(), NET_NAMED),
        (member(5), &*mem, MEM),
    ];
    for (record, key, value) in cases {
        assert_eq!(record.key().to_string(), key);
        assert_eq!(record.encode(), value);
        assert_eq!(Record::decode("a", key, value), Ok(record));
        assert!(key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX);
    }
}

#[test]
fn a_name_must_match_its_id() {
    let region = "r".parse().unwrap();
    let Record::Network(shop, record) = named() else { panic!("expected a network record") };
    assert_eq!(named().check_name(&region), Ok(()));
    assert!(named().check_name(&"other".parse().unwrap()).is_err());
    let other = Record::Network(NETWORK.parse().unwrap(), record);
    let error = other.check_name(&region).unwrap_err().to_string();
    assert_eq!(error, format!("shop is not the name of {NETWORK}"));

    let Record::Member(_, id, record) = member(5) else { panic!("expected a member record") };
    let api: Name = "api".parse().unwrap();
    let named = |app| {
        let record = MemberRecord { app, app_name: Some(api.clone()), ..record.clone() };
        Record::Member(shop, id.clone(), record).check_name(&region)
    };
    assert_eq!(named(AppId::of_name(shop, &api)), Ok(()));
    assert!(named(record.app).is_err() && named(AppId::of_name(NETWORK.parse().unwrap(), &api)).is_err());
}

#[test]
fn forwarding_is_on_until_it_is_disabled() {
    let forwards = |value: &str| match Record::decode("a", &format!("net/{NETWORK}"), value) {
        Ok(Record::Network(_, record)) => record.forwards(),
        other => panic!("{other:?}"),
    };
    assert!(forwards(NET) && !forwards(NET_OFF) && forwards(&NET_OFF.replace("true", "false")));
    let setting = |counter, off| Toggle { counter, disabled: off };
    assert!(setting(2, false) > setting(1, true) && setting(2, true) > setting(2, false));
}

#[test]
fn a_port_in_a_newer_format_is_preserved_but_ignored() {
    let value = MEM.replace(r#""state""#, r#""ports":["tcp/3000:http","sctp/9"],"state""#);
    let key = format!("mem/{NETWORK}/0000000000000005");
    let record = Record::decode("a", &key, &value).unwrap();
    assert_eq!(record.encode(), value);
    let Record::Member(_, _, record) = record else { panic!("{record:?}") };
    assert_eq!(record.ports().map(|port| port.to_string()).collect::<Vec<_>>(), ["tcp/3000:http"]);
}

#[test]
fn the_longest_member_fits() {
    let Record::Member(network, id, mut record) = member(5) else { panic!("expected a member record") };
    record.ports = vec!["udp/65535:abcdefghijklmno".into(); crate::records::port::PORTS_MAX];
    record.counter = COUNTER_MAX - 1;
    record.ordinal = Some(1_000_000);
    record.ordinal_chosen = true;
    record.process_type = "p".repeat(63).parse().unwrap();
    record.app_name = Some("a".repeat(63).parse().unwrap());
    record.address6 = Some("fdff:ffff:ffff:ffff:ffff:ffff:ffff:ffff".parse().unwrap());
    let (aliases, project) = (vec!["alias".parse().unwrap(); 100], record.app_name.clone());
    let dotted_names = vec!["a.lan".parse().unwrap(); 100];
    let mut discovery = Discovery {
        aliases,
        dotted_names,
        project,
        unhealthy: true,
        starting: true,
        stopping: true,
        drained: false,
        plain: false,
        stable: true,
        has_volume: true,
        reads_catalog: true,
        exposed: true,
        guest: true,
        takeover: true,
    };
    for ports in (0..=record.ports.len()).rev() {
        record.ports.truncate(ports);
        discovery.aliases.truncate(ports * 4);
        record.discovery = discovery.clone().fit(&record.ports().collect::<Vec<_>>());
        let record = Record::Member(network, id.clone(), record.clone());
        assert_eq!(Record::decode("a", &record.key().to_string(), &record.encode()).unwrap(), record);
    }
}

#[test]
fn unknown_fields_survive() {
    let value = r#"{"c":3,"future":{"deep":[1,2]},"sig":"x","subnet":"10.240.0.0/22","v":1,"vni":7}"#;
    let record = Record::decode("a", &format!("net/{NETWORK}"), value).unwrap();
    assert_eq!(record.encode(), value);
}

#[test]
fn s16_malformed_records_are_rejected_with_a_reason() {
    let net = format!("net/{NETWORK}");
    let mem = format!("mem/{NETWORK}/0000000000000005");
    let long = format!(r#"{{"v":1,"c":1,"vni":7,"subnet":"10.240.0.0/22","x":"{}"}}"#, "y".repeat(1024));
    let cases = [
        ("", HOST, "key"),
        ("h\u{f6}st", HOST, "key"),
        ("host/", HOST, "key"),
        ("net/", NET, "key"),
        ("net/pn-1", NET, "key"),
        (&format!("{net}/"), NET, "key"),
        (&format!("mem/{NETWORK}"), MEM, "key"),
        (&format!("mem/{NETWORK}/xyz"), MEM, "key"),
        (&format!("{mem}/more"), MEM, "key"),
        (&"k".repeat(70_000), MEM, "key"),
        ("host", "", "value"),
        ("host", "[]", "value"),
        ("host", r#"{"v":1}"#, "value"),
        ("host", r#"{"name":"a"}"#, "version"),
        ("host", &HOST.replace(r#""v":1"#, r#""v":2"#), "version"),
        ("host", &HOST.replace(r#""name":"a""#, r#""name":"b""#), "foreign"),
        ("host", &HOST.replace(r#""c":1"#, r#""c":281474976710656"#), "counter"),
        (&net, &NET_OFF.replace(r#""c":9"#, r#""c":281474976710656"#), "counter"),
        (&net, &NET.replace("1234567", "16777216"), "vni"),
        (&net, &NET.replace("0.0/22", "0.0/15"), "subnet"),
        (&net, &NET.replace("0.0/22", "0.0/30"), "subnet"),
        (&net, &NET.replace("0.0/22", "0.1/22"), "subnet"),
        (&net, &NET.replace("10.240.0.0/22", "0.0.0.0/0"), "subnet"),
        (&net, &NET.replace("10.240.0.0/22", "169.254.0.0/16"), "subnet"),
        (&net, &NET.replace("10.240.0.0/22", "8.8.8.0/24"), "subnet"),
        ("host", &HOST.replace(":1500", ":0"), "mtu"),
        ("host", &HOST.replace(":1500", ":1279"), "mtu"),
        ("host", &HOST.replace(":1500", ":65537"), "mtu"),
        ("host", &HOST.replace("192.0.2.1", "0.0.0.0"), "vtep"),
        ("host", &HOST.replace("192.0.2.1", "ff02::1"), "vtep"),
        ("host", &HOST.replace(":4789", ":0"), "vtep"),
        (&mem, &MEM.replace("10.240.0.5", "169.254.169.254"), "address"),
        (&mem, &MEM.replace(r#""key""#, r#""address6":"2001:db8::1","key""#), "address"),
        (&net, &long, "oversized"),
        (&mem, &MEM.replace("BwcH", "****"), "value"),
    ];
    for (key, value, reason) in cases {
        let error = Record::decode("a", key, value).expect_err(key);
        assert_eq!(error.reason(), reason, "{key}: {error}");
    }
}

proptest::proptest! {
    #[test]
    fn arbitrary_text_does_not_panic(key in "\\PC{0,80}", value in "\\PC{0,200}") {
        // Checks only that decoding does not panic: random text is almost never a valid record.
        let refused = Record::decode("a", &key, &value).is_err();
        proptest::prop_assert!(refused);
    }
}

#[test]
fn the_settings_of_a_network_are_fields_of_its_record() {
    let text = concat!(
        r#"{"c":3,"vni":7,"subnet":"10.240.0.0/22","ipv6":true,"#,
        r#""forwarding":{"c":4,"disabled":true},"requests":{"c":5,"disabled":false},"#,
        r#""balance":{"c":6,"disabled":false},"internal":{"c":7,"disabled":false},"#,
        r#""domains":{"c":8,"value":["shop.lan"]},"ifname_prefix":{"c":9,"value":"eth"},"#,
        r#""created":true,"later":1}"#,
    );
    let record: NetworkRecord = serde_json::from_str(text).unwrap();

    assert_eq!(Vec::from_iter(record.unknown.keys()), ["later"]);
    assert_eq!(record.settings_counter(), 9);
    assert_eq!(serde_json::to_string(&record).unwrap(), text);
}
