//! `warren up` and the command that it prints, on the networks that rented hosts have. The set-ups are those of
//! `docs/guides/anywhere.md`.

use tests::checks::findings::{finding_in, repair_in_shell};
use tests::machines::machine::{Foreground, Init, Machine, WARREN};
use tests::underlay::topology::{Nat, Switch, deny_by_default, router};
use tests::wait::{patience, timed};
use tests::{Attached, Lab, Outcome, eventually, seconds, want};

pub(super) fn machines() -> [Machine; 2] {
    ["host-a", "host-b"].map(|name| Machine::with_binary(Init::Systemd, name))
}

/// Connects a machine to a segment, with a default route if there is a gateway.
#[track_caller]
pub(super) fn plug(
    machine: &Machine,
    (switch, ifname): (&Switch, &str),
    addresses: &[&str],
    gateway: Option<&str>,
) {
    switch.plug(&machine.netns(), ifname, addresses);
    if let Some(gateway) = gateway {
        machine.netns().run(&format!("ip route add default via {gateway} dev {ifname} onlink"));
    }
}

/// Runs the printed command, and checks that containers on both hosts talk. Returns the one on `new`.
#[track_caller]
fn joins(first: &Machine, new: &Machine, arguments: &str) -> Attached {
    let joined = new.warren(&format!("up {arguments}"));
    assert!(joined.ok().stdout.starts_with("Joined lab: 2 hosts, host-a answers"), "{joined:?}");
    talk(first, new)
}

#[track_caller]
pub(super) fn talk(first: &Machine, new: &Machine) -> Attached {
    let (one, other) = (first.attach("one"), new.attach("other"));
    first.reaches("one", &other);
    new.reaches("other", &one);
    other
}

/// Runs a join that fails, and checks that it does so within ten seconds.
#[track_caller]
pub(super) fn fails(machine: &Machine, arguments: &str, words: &[&str]) -> Outcome {
    let (outcome, took) = timed(|| machine.warren(&format!("up {arguments}")));
    assert!(took < patience(seconds(10)) && outcome.stdout.is_empty(), "after {took:?}: {outcome:?}");
    outcome.refused(7, words).clone()
}

/// Waits until a command prints these words.
#[track_caller]
pub(super) fn prints(machine: &Machine, command: &str, words: &str) {
    eventually(seconds(60), &format!("`warren {command}` prints {words:?}"), || {
        let outcome = machine.warren(command);
        want(outcome.stdout.contains(words), outcome)
    });
}

/// The gossip address and the tunnel endpoint of each host.
#[track_caller]
fn addresses(machine: &Machine) -> Vec<String> {
    let hosts = machine.warren("hosts -o json").rows();
    hosts.iter().map(|host| format!("{} {}", host["address"], host["vtep"]).replace('"', "")).collect()
}

#[test]
fn a_lan_without_a_default_route() {
    let lab = Lab::new("lan");
    let (lan, [a, b]) = (Switch::new(&lab, "lan", 1500), machines());
    plug(&a, (&lan, "eth0"), &["10.0.0.2/24"], None);
    plug(&b, (&lan, "eth0"), &["10.0.0.3/24"], None);
    joins(&a, &b, &a.warren("up --region lab").token());
}

#[test]
fn routed_networks_with_a_narrow_link() {
    let lab = Lab::new("routed");
    let [near, link, far] = ["near", "link", "far"].map(|name| Switch::new(&lab, name, 1500));
    let [a, b] = machines();
    for (lan, net, own, other) in [(&near, 1, 1, 2), (&far, 2, 2, 1)] {
        let router =
            router(&lab, (&link, &format!("10.9.0.{own}/24")), (lan, &format!("10.{net}.0.1/24")), Nat::None);
        router.run(&format!("ip route add default via 10.9.0.{other}"));
    }
    link.narrow(1400);
    plug(&a, (&near, "eth0"), &["10.1.0.2/24"], Some("10.1.0.1"));
    plug(&b, (&far, "eth0"), &["10.2.0.2/24"], Some("10.2.0.1"));
    let other = joins(&a, &b, &a.warren("up --region lab").token());
    assert_eq!(other.mtu, 1400 - 110);

    // Without the setting, both hosts name the cause, and `warren up` repairs it.
    b.run("sed -i /^mtu/d /etc/warren/agent.toml && systemctl restart warren").ok();
    eventually(seconds(30), "doctor finds the narrow path", || {
        let doctor = a.warren("doctor");
        want(doctor.stdout.contains("more than 1400 bytes are lost"), doctor)
    });
    assert!(b.warren("status").stdout.contains("sets underlay.mtu to 1400"));
    b.warren("up").ok();
    a.reaches("one", &other);
}

/// Two hosts with a public /32 on `eth0` and a private network on `eth1`. The second may lack the public one.
pub(super) fn public_and_private(lab: &Lab, [a, b]: [&Machine; 2], is_b_public: bool) -> [Switch; 2] {
    let [internet, private] =
        [("internet", 1500), ("private", 1450)].map(|(name, mtu)| Switch::new(lab, name, mtu));
    let gateway = tests::Netns::make(&lab.dir().join("gateway"));
    internet.plug(&gateway, "eth0", &["192.0.2.254/24"]);
    gateway.sysctl("net/ipv4/ip_forward", "1");
    // Providers drop packets with a foreign source address.
    gateway.sysctl("net/ipv4/conf/all/rp_filter", "1");
    plug(a, (&internet, "eth0"), &["192.0.2.2/32"], Some("192.0.2.254"));
    plug(a, (&private, "eth1"), &["10.0.0.2/24"], None);
    if is_b_public {
        plug(b, (&internet, "eth0"), &["192.0.2.3/32"], Some("192.0.2.254"));
    }
    plug(b, (&private, "eth1"), &["10.0.0.3/24"], None);
    [internet, private]
}

#[test]
fn public_addresses() {
    let (lab, [a, b]) = (Lab::new("public"), machines());
    public_and_private(&lab, [&a, &b], true);
    joins(&a, &b, &a.warren("up --region lab").token());
    assert_eq!(addresses(&b), ["192.0.2.2:7946 192.0.2.2:4789", "192.0.2.3:7946 192.0.2.3:4789"]);
}

#[test]
fn a_private_network_by_choice() {
    let (lab, [a, b]) = (Lab::new("private"), machines());
    public_and_private(&lab, [&a, &b], true);
    let other = joins(&a, &b, &a.warren("up --region lab --address 10.0.0.2").token());
    assert_eq!(addresses(&b), ["10.0.0.2:7946 10.0.0.2:4789", "10.0.0.3:7946 10.0.0.3:4789"]);

    // The private address goes, and the agent falls back to the public one. Later, DHCP brings another.
    b.netns().run("ip address flush dev eth1");
    eventually(seconds(30), "the agent has restarted", || {
        let hosts = b.warren("hosts");
        want(hosts.stdout.contains("192.0.2.3:7946"), hosts)
    });
    b.netns().run("ip address add 10.0.0.9/24 dev eth1");
    eventually(seconds(40), "the agent follows the route", || {
        let hosts = addresses(&a);
        want(hosts[1] == "10.0.0.9:7946 10.0.0.9:4789", hosts)
    });
    a.reaches("one", &other);
}

#[test]
fn a_second_host_with_only_a_private_network() {
    let (lab, [a, b]) = (Lab::new("moved"), machines());
    let [internet, private] = public_and_private(&lab, [&a, &b], false);
    // The public address answers too, but through NAT.
    router(&lab, (&internet, "192.0.2.9/24"), (&private, "10.0.0.1/24"), Nat::Masquerade);
    b.netns().run("ip route add default via 10.0.0.1");
    let first = a.warren("up --region lab");
    assert!(first.stdout.starts_with("Region lab is up on host-a (192.0.2.2)."), "{first:?}");
    let other = joins(&a, &b, &first.token());
    a.run("systemctl restart warren").ok();
    // A host with an open invitation listens at all of its addresses.
    a.warren("up --no-token").ok();
    assert_eq!(addresses(&a), ["10.0.0.2:7946 10.0.0.2:4789", "10.0.0.3:7946 10.0.0.3:4789"]);
    a.reaches("one", &other);
    assert!(!a.run("ss -Hlun").ok().stdout.contains("192.0.2.2"), "the public address is closed");
}

#[test]
fn hosts_without_systemd() {
    let lab = Lab::new("moved-foreground");
    let [a, b] = ["host-a", "host-b"].map(|name| Machine::with_binary(Init::Nothing, name));
    let [_, private] = public_and_private(&lab, [&a, &b], false);
    private.narrow(1420);
    let _first = Foreground::up(&a, WARREN, "--region lab");
    let second = Foreground::up(&b, WARREN, &a.warren("invite").token());
    assert!(second.output().contains("Joined lab: 2 hosts"), "{}", second.output());
    assert_eq!(talk(&a, &b).mtu, 1420 - 110);
}

#[test]
fn a_second_host_with_only_ipv6() {
    let lab = Lab::new("families");
    let (lan, [a, b]) = (Switch::new(&lab, "lan", 1500), machines());
    plug(&a, (&lan, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    plug(&b, (&lan, "eth0"), &["2001:db8::3/64"], Some("2001:db8::1"));
    let error =
        fails(&b, &a.warren("up --region lab").token(), &["192.0.2.2:7946 (this host has no IPv4 address"]);
    assert!(!error.stderr.contains("allow"), "{error:?}");
    a.netns().run("ip address add 2001:db8::2/64 dev eth0 nodad");
    joins(&a, &b, &a.warren("invite").token());
}

#[test]
fn two_clouds_with_one_to_one_nat() {
    let lab = Lab::new("clouds");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    for (machine, name, public, private) in
        [(&a, "one", "192.0.2.1/24", "172.31.0.5"), (&b, "two", "192.0.2.2/24", "10.128.0.7")]
    {
        let (vpc, gateway) = (Switch::new(&lab, name, 9001), format!("{}1", &private[..private.len() - 1]));
        router(&lab, (&internet, public), (&vpc, &format!("{gateway}/24")), Nat::OneToOne(private));
        plug(machine, (&vpc, "eth0"), &[&format!("{private}/24")], Some(&gateway));
    }
    let first = a.warren("up --region lab");
    assert!(first.stderr.contains("172.31.0.5 is a private address"), "{first:?}");
    fails(&b, &first.token(), &["private address outside", "add `--via ADDRESS`"]);
    let token = a.warren("up --public 192.0.2.1").token();

    fails(&b, &format!("{token} --public 192.0.2.77"), &["as 192.0.2.2, not as 192.0.2.77"]);
    let other = joins(&a, &b, &format!("{token} --public 192.0.2.2"));
    assert_eq!(addresses(&a), ["192.0.2.1:7946 192.0.2.1:4789", "192.0.2.2:7946 192.0.2.2:4789"]);
    assert_eq!(other.mtu, 1500 - 110);
    b.warren("status --check").ok();
}

#[test]
fn firewalls_that_deny_by_default() {
    let lab = Lab::new("firewalls");
    let (lan, [a, b]) = (Switch::new(&lab, "lan", 1500), machines());
    plug(&a, (&lan, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    plug(&b, (&lan, "eth0"), &["192.0.2.3/24"], Some("192.0.2.254"));
    let token = a.warren("up --region lab").token();
    a.run("systemctl stop warren warren.socket").ok();
    fails(&b, &token, &["the port is closed", "start the agent"]);
    a.warren("up").ok();
    [&a, &b].iter().for_each(|machine| deny_by_default(&machine.netns(), &[]));
    fails(&b, &token, &["192.0.2.2:7946 (no reply)", "allow UDP 7946 to host-a"]);

    [&a, &b].iter().for_each(|machine| deny_by_default(&machine.netns(), &[7946]));
    let joined = b.warren(&format!("up {token}"));
    assert!(
        joined
            .ok()
            .stderr
            .contains("UDP 4789 from this host to host-a and UDP 4789 from host-a to this host"),
        "{joined:?}"
    );
    let other = talk(&a, &b);
    for machine in [&a, &b] {
        let status = machine.warren("status --check");
        assert!(status.code == 0 && status.stdout.contains("allow UDP 4789"), "{status:?}");
    }
    deny_by_default(&a.netns(), &[7946, 4789]);
    let doctor = b.warren("doctor");
    assert!(
        doctor.code == 7 && doctor.stdout.contains("allow UDP 4789 from host-a to this host in"),
        "{doctor:?}"
    );
    deny_by_default(&b.netns(), &[7946, 4789]);
    eventually(seconds(20), "the agents notice the open port", || {
        let status = a.warren("status --check");
        want(status.code == 0 && !status.stdout.contains("4789"), status)
    });
    b.warren("up").ok();
    a.reaches("one", &other);
}

#[test]
fn another_vxlan_port() {
    let lab = Lab::new("vxlan-port");
    let (lan, [a, b]) = (Switch::new(&lab, "lan", 1500), machines());
    plug(&a, (&lan, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    plug(&b, (&lan, "eth0"), &["192.0.2.3/24"], Some("192.0.2.254"));
    let _taken = b.netns().enter(|| std::net::UdpSocket::bind("0.0.0.0:4789").unwrap());
    let other = joins(&a, &b, &a.warren("up --region lab --vxlan-port 4790").token());
    assert_eq!(addresses(&b), ["192.0.2.2:7946 192.0.2.2:4790", "192.0.2.3:7946 192.0.2.3:4790"]);

    // `warren up` repairs a host whose containers hold the port.
    b.run("systemctl stop warren warren.socket").ok();
    b.warren("up").ok();
    a.run("sed -i s/4790/4791/ /etc/warren/agent.toml").ok();
    assert!(a.warren("status").stdout.contains("agent.toml has changed"));
    let applied = repair_in_shell("configuration-changed", seconds(10), |line| a.run(line));
    assert!(applied.ok().stderr.contains("UDP 4791 for VXLAN, but host-b uses 4790"), "{applied:?}");
    assert!(b.warren("doctor").stdout.contains("UDP 4790 for VXLAN, but host-a uses 4791"));
    assert_eq!(finding_in(&b.status(), "vxlan-ports-differ").unwrap().subject, "host-a");
    b.warren("up --vxlan-port 4791").ok();
    assert_eq!(finding_in(&b.status(), "vxlan-ports-differ"), None);
    [&a, &b].iter().for_each(|machine| deny_by_default(&machine.netns(), &[7946, 4791]));
    a.reaches("one", &other);
}

#[test]
fn another_vxlan_device_is_named_before_joining() {
    let lab = Lab::new("vxlan-device");
    let (lan, [a, b]) = (Switch::new(&lab, "lan", 1500), machines());
    plug(&a, (&lan, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    plug(&b, (&lan, "eth0"), &["192.0.2.3/24"], Some("192.0.2.254"));
    // Swarm moves its device into a namespace of its own. The kernel can share that device's port.
    let overlay = tests::Netns::make(&lab.dir().join("overlay"));
    let swarm = "type vxlan id 4097 dstport 4789 proxy l2miss l3miss";
    a.netns().run(&format!("ip link add vx netns {} {swarm}", overlay.path().display()));
    overlay.run("ip link set vx up");
    let first = a.warren("up --region lab");
    assert!(first.stderr.contains("UDP 4789 is shared with a VXLAN device"), "{first:?}");

    b.netns().run("ip link add flannel.1 up type vxlan id 1 dstport 4789 gbp");
    b.warren(&format!("up {}", first.token())).refused(6, &["the VXLAN device flannel.1", "--vxlan-port"]);
    assert_eq!(addresses(&a).len(), 1);
    joins(&a, &b, &format!("{} --vxlan-port 4790", first.token()));
}

#[test]
fn a_vpc_in_warrens_range() {
    let lab = Lab::new("vpc");
    let (vpc, a) = (Switch::new(&lab, "vpc", 1500), Machine::with_binary(Init::Systemd, "host-a"));
    plug(&a, (&vpc, "eth0"), &["10.240.0.5/24"], Some("10.240.0.1"));
    // A VPN has the rest of the range. The VPC itself is behind the default route.
    for net in ["10.241.0.0/16", "10.242.0.0/15", "10.244.0.0/14", "10.248.0.0/13"] {
        a.netns().run(&format!("ip route add {net} via 10.240.0.9"));
    }
    a.warren("up --region lab").ok();
    let subnet =
        |network: &str| a.warren(&format!("network create {network} -o json")).json()["subnet"].to_string();
    assert!(subnet("shop").starts_with("\"100."), "{}", subnet("shop"));
    assert!(!a.warren("doctor").stdout.contains("overlaps"));
    assert_eq!(subnet(tests::ids::PN), "\"10.240.0.0/22\"");
    let doctor = a.warren("doctor");
    assert!(
        doctor.code == 7 && doctor.stdout.contains("overlaps this host's route to 10.240.0.0/24"),
        "{doctor:?}"
    );
    assert!(a.warren("status").stdout.contains("overlaps"));
}
