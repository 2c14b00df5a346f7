//! Hosts and relays whose addresses change.

use tests::checks::findings::repair_in_shell;
use tests::machines::machine::{Init, Machine};
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::topology::{Nat, Switch, router};
use tests::wait::timed;
use tests::{Lab, Netns, eventually, lab, patience, seconds, want};

use super::remote_joins::{at_home, joins_as_remote};
use super::setups::{machines, plug, prints, talk};
use super::web::Web;

/// Puts a machine at 172.31.0.5, behind 1:1 NAT with this public address. Returns the router and the inner segment.
pub(super) fn in_cloud(lab: &Lab, internet: &Switch, machine: &Machine, public: &str) -> (Netns, Switch) {
    let vpc = Switch::new(lab, public, 1500);
    plug(machine, (&vpc, "eth0"), &["172.31.0.5/24"], Some("172.31.0.1"));
    (
        router(
            lab,
            (internet, &format!("{public}/24")),
            (&vpc, "172.31.0.1/24"),
            Nat::OneToOne("172.31.0.5"),
        ),
        vpc,
    )
}

/// Stops a machine's agent, and starts it again behind another public address.
fn restart_at(lab: &Lab, internet: &Switch, machine: &Machine, public: &str) {
    machine.run("systemctl stop warren && ip link del eth0").ok();
    in_cloud(lab, internet, machine, public);
    machine.run("systemctl start warren").ok();
}

/// Waits until the first host lists the second as alive at this gossip address.
#[track_caller]
fn lists_at(first: &Machine, address: &str) {
    eventually(seconds(90), &format!("host-b is at {address}"), || {
        let hosts = first.warren("hosts");
        want(
            hosts.stdout.lines().any(|line| line.split_whitespace().take(3).eq(["host-b", "alive", address])),
            hosts,
        )
    });
}

#[test]
fn a_site_lives_without_its_relay() {
    let lab = Lab::new("site");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("a"), internet.remote("b", &site), internet.remote("c", &site)];
    let [_, b, c] = &hosts;
    lab::start(&hosts);
    let (staying, rebooted) = (Web::on(b), Web::on(c));
    wait_for_path(c, b, "vxlan", seconds(30));
    site.block(Some("oifname wan"));
    b.wait_hosts(2);
    c.kill_agent();
    c.kill_engine();
    rebooted.container.destroy();
    b.wait_hosts(1);
    c.restart_agent();
    b.wait_hosts(2);
    let container = c.container("new");
    let new = container.join(tests::ids::PN, "new", "web");
    eventually(seconds(20), "the new container is reached by name", || {
        let found = staying.container.addresses(&new.names[0]);
        want(found == [new.address] && staying.container.ping(new.address, 56), found)
    });
}

#[test]
fn a_remote_host_leaves_a_lan_just_after_a_probe() {
    let lab = Lab::new("leave");
    let internet = Internet::new(&lab);
    let [office, home] = [(); 2].map(|()| internet.site(Nat::Masquerade, false));
    let mut hosts = [internet.public("a"), internet.remote("b", &office), internet.remote("c", &office)];
    hosts.iter().for_each(|host| _ = host.set("gossip.interval_ms", "500"));
    lab::start(&hosts);
    let [_, b, c] = &mut hosts;
    let (from, to) = (Web::on(b), Web::on(c));
    wait_for_path(b, c, "vxlan", seconds(30));
    // It gets the same address there, so its agent keeps running.
    home.take_in(b);
    let ((), took) = timed(|| from.reaches(&to));
    assert!(took < patience(seconds(30)), "{took:?}");
}

#[test]
fn all_hosts_follow_the_name_of_a_relay() {
    let lab = Lab::new("name");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    let [c, d] = ["host-c", "host-d"].map(|name| Machine::with_binary(Init::Systemd, name));
    let resolves_to = |machine: &Machine, addresses: &str| {
        machine
            .run(&format!(
                "printf '%s relay.test\\n' {addresses} >/etc/hosts && echo multi on >/etc/host.conf"
            ))
            .ok();
    };
    in_cloud(&lab, &internet, &a, "192.0.2.1");
    for (machine, public) in [(&b, "192.0.2.9"), (&c, "192.0.2.10"), (&d, "192.0.2.11")] {
        machine.run("echo hosts: files >/etc/nsswitch.conf").ok();
        at_home(&lab, &internet, machine, public);
    }
    // This host has joined before anyone has used the name.
    joins_as_remote(&c, &format!("{} --via 192.0.2.1", a.warren("up --region lab").token()));
    resolves_to(&b, "192.0.2.1");
    joins_as_remote(&b, &format!("{} --via relay.test", a.warren("invite").token()));
    prints(&c, "hosts -o wide", "relay.test:7946");
    let (third, token) = (talk(&a, &c), a.warren("invite").token());
    // A name that does not resolve does no harm while the address works.
    c.run("systemctl restart warren").ok();
    a.reaches("one", &third);

    // The host that was given the name is off, and the name resolves late, with a dead address first.
    b.run("systemctl stop warren").ok();
    restart_at(&lab, &internet, &a, "192.0.2.3");
    prints(&c, "status", "no relay answers");
    [&c, &d].iter().for_each(|machine| resolves_to(machine, "192.0.2.77 192.0.2.3"));
    a.reaches("one", &third);
    prints(&c, "hosts -o wide", "192.0.2.3:7946");
    joins_as_remote(&d, &token);
}

#[test]
fn a_cloud_host_restarts_with_another_public_address() {
    let lab = Lab::new("public");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    in_cloud(&lab, &internet, &a, "192.0.2.1");
    in_cloud(&lab, &internet, &b, "192.0.2.2");
    let token = a.warren("up --region lab --public 192.0.2.1").token();
    b.warren(&format!("up {token} --public 192.0.2.2")).ok();
    let other = talk(&a, &b);
    restart_at(&lab, &internet, &b, "192.0.2.3");
    lists_at(&a, "remote");
    a.reaches("one", &other);
    prints(&b, "status", "run `warren up --public 192.0.2.3` [public-address-changed]");
    assert!(!b.warren("status").stdout.contains("hosts rm"));

    repair_in_shell("public-address-changed", seconds(30), |line| b.run(line));
    lists_at(&a, "192.0.2.3:7946");
    prints(&a, "hosts", "vxlan");
    a.reaches("one", &other);
    assert!(!b.warren("status --check").ok().stdout.contains("public-address-changed"));
}

#[test]
fn a_host_moves_behind_nat_and_back() {
    let lab = Lab::new("move");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    let (_, lan) = in_cloud(&lab, &internet, &a, "192.0.2.1");
    let come_back = || plug(&b, (&lan, "eth0"), &["172.31.0.6/24"], Some("172.31.0.1"));
    // People do not move a host three times a minute, which would delay its join.
    let unplug = || _ = b.run("rm -f /var/lib/warren/starts && ip link del eth0").ok();
    come_back();
    let join = format!("up {} --via 172.31.0.5", a.warren("up --region lab").token());
    (0..2).for_each(|_| _ = b.warren(&join).ok());
    lists_at(&a, "172.31.0.6:7946");
    let other = talk(&a, &b);

    // Nobody knows the public address yet.
    unplug();
    at_home(&lab, &internet, &b, "192.0.2.9");
    prints(&b, "status", "run `warren up --via ADDRESS`");
    b.warren("up --via 192.0.2.77").refused(7, &["no host of region lab answers at 192.0.2.77:7946"]);
    b.warren("up --via 192.0.2.1").ok();
    a.reaches("one", &other);

    unplug();
    come_back();
    lists_at(&a, "172.31.0.6:7946");
    prints(&a, "hosts", "vxlan");
    a.reaches("one", &other);

    unplug();
    at_home(&lab, &internet, &b, "192.0.2.10");
    lists_at(&a, "remote");
    a.reaches("one", &other);
    b.warren("status --check").ok();
}

#[test]
fn a_forwarded_port_leads_to_a_second_address_and_a_remote_host_moves_into_that_lan() {
    let lab = Lab::new("second");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    let (cloud, lan) = in_cloud(&lab, &internet, &a, "192.0.2.1");
    a.netns().run("ip address add 172.31.0.99/24 dev eth0");
    cloud.run("nft flush chain ip nat prerouting ; add rule ip nat prerouting iifname wan udp dport 17946 dnat to 172.31.0.99:7946");
    at_home(&lab, &internet, &b, "192.0.2.9");
    joins_as_remote(&b, &format!("{} --via 192.0.2.1:17946", a.warren("up --region lab").token()));
    let other = talk(&a, &b);
    a.run("systemctl restart warren").ok();
    a.reaches("one", &other);

    b.netns().run("ip link del eth0");
    plug(&b, (&lan, "eth0"), &["172.31.0.6/24"], Some("172.31.0.1"));
    prints(&a, "hosts", "vxlan");
    a.reaches("one", &other);
}
