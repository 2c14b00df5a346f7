//! Findings begin and end with their causes, and appear wherever users look.

use std::fs;

use tests::checks::findings::{break_and_undo, findings, wait_for_finding};
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::topology::Nat;
use tests::{Host, Lab, eventually, lab, seconds, want};

#[test]
fn findings_end_with_their_causes() {
    let lab = Lab::new("findings");
    let hosts = lab.region(&["a", "b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    let _members = [a.web(), b.web()];
    let ip = |line: &str| a.netns().run(&format!("ip {line}"));
    break_and_undo(
        a,
        ("subnet-hides-route", "10.240.1.0/24"),
        seconds(20),
        || ip("route add 10.240.1.0/24 dev eth0"),
        |_| ip("route del 10.240.1.0/24"),
    );

    let file = a.dir().join("agent.toml");
    let settings = fs::read_to_string(&file).unwrap();
    break_and_undo(
        a,
        ("configuration-changed", "agent.toml"),
        seconds(5),
        || fs::write(&file, format!("unguarded = true\n{settings}")).unwrap(),
        |()| fs::write(&file, &settings).unwrap(),
    );

    let shown_everywhere = |()| {
        let finding = wait_for_finding(a, ("host-dead", ""), seconds(1));
        assert!(finding.subject == "b" && finding.fix.ends_with("`warren hosts rm b`"), "{finding:?}");
        let status = a.warren(&["status", "-o", "json"]).json();
        assert_eq!(status["problems"], serde_json::json!([status["findings"][0]["message"]]));
        assert!(a.get("/").unwrap().body.contains("host b has been dead"));
        let doctor = super::doctor::doctor(a, &[]);
        assert!(doctor.code == 7 && doctor.stdout.contains("\"host-dead\""), "{doctor:?}");
        b.heal();
        b.restart_agent();
    };
    break_and_undo(a, ("host-dead", "warren hosts rm b"), seconds(30), || b.die(), shown_everywhere);
    assert_eq!(findings(a), []);
}

#[test]
fn another_vxlan_device_is_reported_if_it_keeps_containers_from_joining() {
    let lab = Lab::new("vxlan-rival");
    let hosts = lab.region(&["a", "b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    let add =
        |options: &str| a.netns().run(&format!("ip link add other up type vxlan dstport 4789 {options}"));
    let remove = |_| {
        let doctor = super::doctor::doctor(a, &[]);
        assert!(doctor.stdout.contains("UDP 4789 is used by the VXLAN device other"), "{doctor:?}");
        a.netns().run("ip link del other")
    };
    // As Cilium and Open vSwitch create it.
    break_and_undo(a, ("vxlan-port-taken", "VXLAN device other"), seconds(15), || add("external"), remove);

    let (_server, member) = b.web();
    let same_vni = || add(&format!("id {}", tests::underlay::forge::vni(b, tests::ids::PN)));
    break_and_undo(a, ("vni-taken", "VXLAN device other"), seconds(15), same_vni, |_| {
        a.netns().run("ip link del other")
    });

    // As flannel creates it: the kernel shares the port.
    add("id 1 nolearning");
    let doctor = super::doctor::doctor(a, &[]);
    assert!(doctor.ok().stdout.contains("shared with the VXLAN device other"), "{doctor:?}");
    let (client, _) = a.web();
    eventually(seconds(10), "the containers reach each other", || want(client.ping(member.address, 56), ()));
}

#[test]
fn a_replaced_relay_leaves_no_finding() {
    let lab = Lab::new("new-relay");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("old"), internet.public("new"), internet.remote("home", &site)];
    let [old, new, home] = &hosts;
    new.set("relay.addresses", "192.0.2.2");
    lab::start(&hosts);
    wait_for_path(home, new, "direct", seconds(20));
    let lose_both = || [old, new].map(Host::kill_agent);
    break_and_undo(home, ("seeds-silent", "192.0.2.1"), seconds(40), lose_both, |_| new.start_agent());
    eventually(seconds(30), "the old relay can be removed", || {
        let removed = new.warren(&["hosts", "rm", "old"]);
        want(removed.code == 0, removed)
    });

    // The only seed is gone for good, and the host does not need it.
    assert_eq!(home.stop_agent(), 0);
    home.restart_agent();
    wait_for_path(home, new, "direct", seconds(20));
    eventually(seconds(20), "nothing is reported", || want(findings(home).is_empty(), findings(home)));
}

#[test]
fn a_link_that_fails_keeps_its_reason() {
    let lab = Lab::new("link-reason");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let _relay = internet.public("relay");
    let home = internet.remote("home", &site);
    home.set("gossip.seed_tcp_port", "443").start_agent();
    home.wait_serving();

    for reason in ["UDP 192.0.2.1:7946: no answer", "TCP 192.0.2.1:443: Connection refused"] {
        wait_for_finding(&home, ("seeds-silent", reason), seconds(20));
    }
}
