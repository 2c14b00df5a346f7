use super::*;
use crate::zone::PublishedPort;
use proptest::prelude::*;

const NETWORK: &str = "pn-1";

fn empty() -> MutableZone {
    MutableZone::new(NETWORK, "private-network.internal", 30, "10.240.0.0/29".parse().unwrap()).unwrap()
}

/// Generates members that often share names. Some are outside the subnet.
fn member() -> impl Strategy<Value = ZoneMember> {
    let ports = prop::collection::vec((0..2_usize, 80..82_u16), 0..3);
    let named = (0..2_u8, 0..3_usize, prop::option::of(1..3_u32));
    (0..10_u8, named, ports, any::<(bool, bool)>()).prop_map(|(last, named, ports, (suspect, six))| {
        let (app, process_type, ordinal) = named;
        let address = Ipv4Addr::new(10, 240, 0, last);
        let port = |(service, number): (usize, u16)| PublishedPort {
            service: ["http", "metrics"][service].into(),
            protocol: "tcp".into(),
            number,
        };
        ZoneMember {
            app: format!("ap-{app}"),
            app_name: None,
            aliases: Vec::new(),
            dotted_names: Vec::new(),
            project: None,
            preference: crate::Preference::Normal,
            process_type: ["web", "Web", "worker"][process_type].into(),
            ordinal,
            address,
            address6: six.then(|| address.to_ipv6_mapped()),
            ports: ports.into_iter().map(port).collect(),
            txt: [format!("address={address}")].into_iter().collect(),
            suspect,
        }
    })
}

proptest! {
    /// The names depend only on the current members, not on earlier changes.
    #[test]
    fn an_incremental_build_equals_a_new_build(
        steps in prop::collection::vec((member(), prop::bool::weighted(0.7), 0..6_u32), 1..40)
    ) {
        let (mut zone, mut built) = (empty(), Vec::new());
        for (member, insert, ttl_s) in steps {
            let address = member.address;
            if insert { zone.insert(member).unwrap() } else { zone.remove(address) }
            let subnet = ["10.240.0.0/29", "10.240.0.0/28"][ttl_s as usize % 2].parse().unwrap();
            zone.configure(ttl_s / 2, subnet);
            if ttl_s > 0 {
                let members: Vec<ZoneMember> = zone.members().cloned().collect();
                let expected =
                    Zone::build(NETWORK, "private-network.internal", ttl_s / 2, 7, subnet, &members).unwrap();
                built.push((zone.build(7), format!("{expected:?}")));
                // Further changes do not affect earlier zones.
                for (zone, expected) in &built {
                    prop_assert_eq!(&format!("{zone:?}"), expected);
                }
            }
        }
    }
}

/// Replacing a member is common: it happens whenever the member's host becomes suspect or alive again.
#[test]
fn replacing_a_member_keeps_its_interned_labels() {
    let member = |suspect| ZoneMember {
        app: "ap-1".into(),
        app_name: None,
        aliases: Vec::new(),
        dotted_names: Vec::new(),
        project: None,
        preference: crate::Preference::Normal,
        process_type: "web".into(),
        ordinal: Some(1),
        address: Ipv4Addr::new(10, 240, 0, 1),
        address6: None,
        ports: vec![PublishedPort { service: "http".into(), protocol: "tcp".into(), number: 80 }; 2],
        txt: TxtRecord::default(),
        suspect,
    };
    let mut zone = empty();
    for suspect in [false, true, false] {
        zone.insert(member(suspect)).unwrap();
        let built = zone.build(1);
        for (labels, name_use) in
            &zone.names_of(zone.members[&Ipv4Addr::new(10, 240, 0, 1)].member.clone()).unwrap().1.names
        {
            let (served, _) = built.names.get_key_value(labels).unwrap();
            let (used, _) = zone.uses.get_key_value(labels).unwrap();
            assert!(Arc::ptr_eq(served, used) && Arc::ptr_eq(labels, used), "{name_use:?}");
        }
    }
}

#[test]
fn a_rejected_member_does_not_affect_the_names_of_others() {
    let member = |process_type: &str, last| ZoneMember {
        app: "ap-1".into(),
        app_name: None,
        aliases: Vec::new(),
        dotted_names: Vec::new(),
        project: None,
        preference: crate::Preference::Normal,
        process_type: process_type.into(),
        ordinal: None,
        address: Ipv4Addr::new(10, 240, 0, last),
        address6: None,
        ports: Vec::new(),
        txt: TxtRecord::default(),
        suspect: false,
    };
    let mut zone = empty();
    zone.insert(member("web", 1)).unwrap();
    zone.insert(member("web", 2)).unwrap();
    assert!(zone.insert(member("w eb", 2)).is_err());
    let named: Vec<_> = zone.build(1).names().into_iter().map(|named| named.addresses).collect();
    assert_eq!(named, [[Ipv4Addr::new(10, 240, 0, 1)], [Ipv4Addr::new(10, 240, 0, 1)]]);
}

/// envoy#2671, envoy#3263, envoy#27066
#[test]
fn a_name_leaves_out_at_most_half_of_its_members_for_their_lines() {
    use Preference::{BadLine, Normal, Unhealthy, WithoutAgent};

    for (preferences, expected) in [
        (&[BadLine][..], &[0][..]),
        (&[BadLine, BadLine], &[0, 1]),
        (&[BadLine, Normal], &[1]),
        (&[BadLine, WithoutAgent], &[1]),
        (&[BadLine, Unhealthy], &[0]),
        (&[BadLine, BadLine, Normal, Normal], &[2, 3]),
        (&[BadLine, BadLine, Normal, Unhealthy], &[0, 1, 2]),
    ] {
        let mut zone = empty();
        for (last, preference) in (0..).zip(preferences) {
            let member = ZoneMember {
                app: "ap-1".into(),
                app_name: None,
                aliases: Vec::new(),
                dotted_names: Vec::new(),
                project: None,
                preference: *preference,
                process_type: "worker".into(),
                ordinal: None,
                address: Ipv4Addr::new(10, 240, 1, last),
                address6: None,
                ports: Vec::new(),
                txt: TxtRecord::default(),
                suspect: false,
            };
            zone.insert(member).unwrap();
        }

        let listed =
            Vec::from_iter(zone.build(1).names()[0].addresses.iter().map(|address| address.octets()[3]));
        assert_eq!(listed, expected, "{preferences:?}");
    }
}
