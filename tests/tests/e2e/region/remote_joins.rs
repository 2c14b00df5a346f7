//! `warren up` on hosts that the region cannot dial, or that cannot dial the region. The set-ups are those of
//! `docs/guides/anywhere.md`.

use tests::checks::findings::finding_in;
use tests::machines::machine::{Init, Machine};
use tests::underlay::topology::{Nat, Switch, deny_by_default, router};
use tests::{Lab, Netns, eventually, seconds, want};

use super::setups::{fails, machines, plug, talk};

/// Puts a machine at 192.168.1.5, behind a router with this public address. Returns the router.
pub(super) fn at_home(lab: &Lab, internet: &Switch, machine: &Machine, public: &str) -> Netns {
    let home = Switch::new(lab, public, 1500);
    let router = router(lab, (internet, &format!("{public}/24")), (&home, "192.168.1.1/24"), Nat::Masquerade);
    plug(machine, (&home, "eth0"), &["192.168.1.5/24"], Some("192.168.1.1"));
    router
}

#[track_caller]
pub(super) fn joins_as_remote(machine: &Machine, arguments: &str) {
    let joined = machine.warren(&format!("up {arguments}"));
    assert!(
        joined.ok().stdout.starts_with("Joined lab") && joined.stdout.contains("remote host"),
        "{joined:?}"
    );
}

#[test]
fn a_vps_and_a_server_at_home() {
    let lab = Lab::new("home");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    plug(&a, (&internet, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    deny_by_default(&a.netns(), &[7946]);
    at_home(&lab, &internet, &b, "192.0.2.9");

    a.run("mkdir /etc/warren && echo underlay.links = false >/etc/warren/agent.toml").ok();
    let token = a.warren("up --region lab").token();
    b.warren(&format!("up {token}")).refused(1, &["host-a cannot use one", "upgrade warren there"]);
    a.run("sed -i 's/underlay.links/relay.enabled/' /etc/warren/agent.toml").ok();
    a.warren("up").ok();
    b.warren(&format!("up {token}")).refused(1, &["the region has none", "`relay.enabled` on host-a"]);
    a.run("sed -i /enabled/d /etc/warren/agent.toml").ok();
    a.warren("up").ok();

    joins_as_remote(&b, &token);
    let other = talk(&a, &b);
    let listed = a.warren("hosts");
    assert!(
        listed.stdout.lines().any(|line| line.contains("remote") && line.contains("direct")),
        "{listed:?}"
    );
    for machine in [&a, &b] {
        machine.warren("status --check").ok();
        machine.run("systemctl restart warren").ok();
        machine.warren("up").ok();
    }
    a.reaches("one", &other);
    assert!(b.warren("doctor").stdout.contains("direct, because VXLAN cannot pass the NAT"));
    b.warren("down --yes").ok();
    eventually(seconds(10), "host-b has left", || {
        let hosts = a.warren("hosts");
        want(!hosts.stdout.contains("host-b"), hosts)
    });
}

#[test]
fn a_cloud_host_with_a_private_address_that_changes_its_public_one() {
    let lab = Lab::new("via");
    let ([internet, vpc], [a, b]) =
        (["internet", "vpc"].map(|name| Switch::new(&lab, name, 1500)), machines());
    let cloud =
        router(&lab, (&internet, "192.0.2.1/24"), (&vpc, "172.31.0.1/24"), Nat::OneToOne("172.31.0.5"));
    plug(&a, (&vpc, "eth0"), &["172.31.0.5/24"], Some("172.31.0.1"));
    at_home(&lab, &internet, &b, "192.0.2.9");
    let first = a.warren("up --region lab");
    assert!(first.stderr.contains("add `--via ADDRESS`"), "{first:?}");
    a.warren("up --via 192.0.2.1").refused(2, &["--via needs a token"]);
    b.warren(&format!("up {} --via http://cloud", first.token())).refused(2, &["not an address or a name"]);
    fails(&b, &format!("{} --via 192.0.2.77", first.token()), &["no host answers at 192.0.2.77:7946"]);
    joins_as_remote(&b, &format!("{} --via 192.0.2.1", first.token()));
    let other = talk(&a, &b);

    cloud.run("ip -4 address flush dev wan");
    cloud.run("ip address add 192.0.2.3/24 dev wan");
    cloud.run("nft table ip gone { chain in { type filter hook prerouting priority -300 ; ip daddr 192.0.2.1 drop ; } ; }");
    cloud.run("nft flush chain ip nat postrouting ; add rule ip nat prerouting ip daddr 192.0.2.3 dnat to 172.31.0.5");
    eventually(seconds(30), "the status says what to do", || {
        let status = b.warren("status --check");
        want(status.code == 7 && status.stdout.contains("`warren up --via ADDRESS`"), status)
    });
    b.warren("up --via 192.0.2.3").ok();
    a.reaches("one", &other);

    assert!(b.warren("up --via 192.0.2.77").stderr.contains("no seed answers (192.0.2.77:7946)"));

    // The next token has the new address.
    let c = Machine::with_binary(Init::Systemd, "host-c");
    at_home(&lab, &internet, &c, "192.0.2.10");
    joins_as_remote(&c, &a.warren("invite").token());
    c.attach("third");
    c.reaches("third", &other);
}

#[test]
fn only_the_new_host_is_reachable() {
    let lab = Lab::new("reverse");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    at_home(&lab, &internet, &a, "192.0.2.9");
    plug(&b, (&internet, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    deny_by_default(&b.netns(), &[7946]);
    fails(&b, &a.warren("up --region lab").token(), &["`warren invite --to ADDRESS`"]);
    let invited = a.warren("invite --to 192.0.2.2");
    assert!(invited.stdout.trim_end().ends_with(" --wait"), "{invited:?}");
    assert!(a.warren("status").stdout.contains("192.0.2.2:7946 has not answered yet"));
    assert_eq!(finding_in(&a.status(), "invited-host-silent").unwrap().subject, "192.0.2.2:7946");
    joins_as_remote(&b, &format!("{} --wait", invited.token()));
    let other = talk(&a, &b);
    assert_eq!(finding_in(&a.status(), "invited-host-silent"), None);
    // After a day of silence, neither host is in the other's view.
    [&a, &b]
        .iter()
        .for_each(|machine| _ = machine.run("systemctl stop warren && rm /var/lib/warren/view.json").ok());
    a.run("systemctl start warren").ok();
    b.warren("up").ok();
    a.reaches("one", &other);
    b.warren("down --yes").ok();
    eventually(seconds(20), "host-a stops calling a host that has left", || {
        let stored = a.run("cat /var/lib/warren/paths.json");
        want(!stored.stdout.contains("host-b"), stored)
    });
}

#[test]
fn ipv4_and_ipv6_through_a_host_with_both() {
    let lab = Lab::new("dual");
    let (lan, [a, b]) = (Switch::new(&lab, "lan", 1500), machines());
    let c = Machine::with_binary(Init::Systemd, "host-c");
    plug(&a, (&lan, "eth0"), &["192.0.2.2/24", "2001:db8::2/64"], Some("192.0.2.254"));
    plug(&b, (&lan, "eth0"), &["192.0.2.3/24"], Some("192.0.2.254"));
    plug(&c, (&lan, "eth0"), &["2001:db8::4/64"], Some("2001:db8::1"));
    b.warren(&format!("up {}", a.warren("up --region lab").token())).ok();
    joins_as_remote(&c, &a.warren("invite").token());
    let other = talk(&b, &c);
    assert_eq!(other.mtu, 1390);
    assert!(c.warren("hosts").stdout.contains("relay host-a"));
    for machine in [&a, &c] {
        machine.run("systemctl restart warren").ok();
    }
    b.reaches("one", &other);
    c.warren("up").ok();
}
