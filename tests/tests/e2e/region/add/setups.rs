//! `warren hosts add` without an option, in the set-ups of `docs/guides/anywhere.md`.

use tests::checks::guide::{Step, steps};
use tests::machines::machine::{Init, Machine};
use tests::underlay::topology::{Nat, Switch, block, deny_by_default, router};
use tests::{Lab, Netns, eventually, seconds, want};

use super::{adds, bare, machines};
use crate::region::remote_joins::at_home;
use crate::region::setups::{plug, public_and_private, talk};

/// Puts a machine behind a router that forwards only SSH.
fn behind_nat(lab: &Lab, internet: &Switch, machine: &Machine, public: &str) -> Netns {
    let router = at_home(lab, internet, machine, public);
    router.run("nft table ip ssh { chain in { type nat hook prerouting priority 0 ; iifname wan tcp dport 22 dnat to 192.168.1.5 ; } ; }");
    router
}

fn in_a_cloud(lab: &Lab, internet: &Switch, machine: &Machine, number: u8) {
    let (vpc, [gateway, private]) =
        (Switch::new(lab, &format!("vpc{number}"), 1500), [1, 5].map(|last| format!("10.{number}.0.{last}")));
    router(
        lab,
        (internet, &format!("192.0.2.{number}/24")),
        (&vpc, &format!("{gateway}/24")),
        Nat::OneToOne(&private),
    );
    plug(machine, (&vpc, "eth0"), &[&format!("{private}/24")], Some(&gateway));
}

#[test]
fn the_readme_and_the_guide_add_a_limited_host_behind_nat() {
    let lab = Lab::new("guide");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    let pi = bare(&a, Init::Systemd, "home");
    plug(&a, (&internet, "eth0"), &["192.0.2.1/24"], Some("192.0.2.254"));
    plug(&b, (&internet, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    behind_nat(&lab, &internet, &pi, "192.0.2.9");
    a.run("echo 192.0.2.9 home.example >>/etc/hosts").ok();
    a.warren("up --region blue-otter").ok();
    // A replacement needs a lost host. `successors.rs` tests that.
    let page = include_str!("../../../../../docs/guides/hosts.md");
    let guide = steps(&page[..page.find("## Replace a host").unwrap()]);
    for Step { command, output, .. } in guide {
        let printed = a.run(&command).ok().stdout.clone();
        // The nearest host and its round-trip time vary.
        let words = |text: &str| {
            text.replace(|c: char| c.is_ascii_digit() || c == '.', "")
                .replace("host-b answers", "host-a answers")
        };
        assert!(output.iter().all(|line| words(&printed).contains(&words(line))), "{command}: {printed}");
    }
    talk(&b, &pi);

    // No other seed or relay helps a revoked host.
    a.warren("region revoke home").ok();
    let status = eventually(seconds(30), "the revoked host has lost its link", || {
        let status = pi.warren("status -o json").json();
        let is_out = status["findings"][0]["code"] == "not-joined" && status["silent_seeds"][0].is_string();
        want(is_out, &status).map(|()| status.clone())
    });
    assert!(status["findings"][0]["fix"].as_str().unwrap().contains("warren down"), "{status}");
    let doctor = pi.warren("doctor").stdout;
    assert!(["--via", "repairs drift"].iter().all(|advice| !doctor.contains(advice)), "{doctor}");
}

#[test]
fn two_clouds_and_a_limited_host_at_home() {
    let lab = Lab::new("clouds");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    let c = bare(&a, Init::Systemd, "host-c");
    in_a_cloud(&lab, &internet, &a, 1);
    in_a_cloud(&lab, &internet, &b, 2);
    behind_nat(&lab, &internet, &c, "192.0.2.9");
    a.warren("up --region lab").ok();
    adds(&a, "pi@192.0.2.9 --network private", "host-c is limited to private.");
    adds(&a, "root@192.0.2.2", "Joined lab: 3 hosts");
    talk(&b, &c);
    [a, b, c].iter().for_each(|machine| _ = machine.warren("status --check").ok());
}

#[test]
fn a_region_at_home_calls_a_vps() {
    let lab = Lab::new("reverse");
    let ([internet, home], [a, b]) =
        (["internet", "home"].map(|name| Switch::new(&lab, name, 1500)), machines());
    let c = bare(&a, Init::Systemd, "host-c");
    router(&lab, (&internet, "192.0.2.9/24"), (&home, "192.168.1.1/24"), Nat::Masquerade);
    plug(&a, (&home, "eth0"), &["192.168.1.5/24"], Some("192.168.1.1"));
    plug(&c, (&home, "eth0"), &["192.168.1.6/24"], Some("192.168.1.1"));
    plug(&b, (&internet, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    a.warren("up --region lab").ok();
    adds(&a, "pi@192.168.1.6", "Joined lab: 2 hosts");
    adds(&a, "pi@192.0.2.2 --network private", "Joined lab: 3 hosts");
    let other = talk(&c, &b);
    [&a, &b, &c].iter().for_each(|machine| _ = machine.warren("status --check").ok());
    adds(&a, "pi@192.0.2.2 --all-networks", "Joined lab: 3 hosts");
    c.reaches("one", &other);
}

#[test]
fn an_office_that_blocks_udp() {
    let lab = Lab::new("office");
    let (internet, [a, b]) = (Switch::new(&lab, "internet", 1500), machines());
    plug(&a, (&internet, "eth0"), &["192.0.2.2/24"], Some("192.0.2.254"));
    block(&behind_nat(&lab, &internet, &b, "192.0.2.9"), Some("meta l4proto 17"));
    a.warren("up --region lab").ok();
    a.warren("hosts add pi@192.0.2.9")
        .refused(7, &["no host answers at 192.0.2.2", "`warren up --tcp-port 443` on host-a"]);
    a.warren("up --tcp-port 443").ok();
    adds(&a, "pi@192.0.2.9", "remote host");
    talk(&a, &b);
}

#[test]
fn a_narrow_private_network_and_no_systemd() {
    let (lab, a) = (Lab::new("private"), Machine::with_binary(Init::Systemd, "host-a"));
    let b = bare(&a, Init::Nothing, "host-b");
    let [_, private] = public_and_private(&lab, [&a, &b], false);
    private.narrow(1420);
    // The line drops large packets silently, which SSH would not survive.
    a.netns().run("ip route add 10.0.0.3 dev eth1 advmss 1300");
    b.netns().run("ip route add 10.0.0.2 dev eth1 advmss 1300");
    a.warren("up --region lab").ok();
    assert!(adds(&a, "pi@10.0.0.3", "Joined lab: 2 hosts").stderr.contains("has no systemd"));
    let other = talk(&a, &b);
    assert_eq!(other.mtu, 1420 - 110);
    adds(&a, "pi@10.0.0.3", "Nothing to do");
    adds(&a, "pi@10.0.0.3 --network private", "is limited");
    a.reaches("one", &other);
}

#[test]
fn only_ipv6_a_firewall_and_a_taken_port() {
    let lab = Lab::new("ipv6");
    let (lan, [a, b]) = (Switch::new(&lab, "lan", 1500), machines());
    plug(&a, (&lan, "eth0"), &["192.0.2.2/24", "2001:db8::2/64"], Some("192.0.2.254"));
    plug(&b, (&lan, "eth0"), &["2001:db8::3/64"], Some("2001:db8::1"));
    deny_by_default(&a.netns(), &[7946]);
    let _taken = b.netns().enter(|| std::net::UdpSocket::bind("[::]:7946").unwrap());
    a.warren("up --region lab").ok();
    a.warren("hosts add pi@2001:db8::3")
        .refused(6, &["on pi@2001:db8::3: UDP port 7946 is in use", "--port"]);
    adds(&a, "pi@2001:db8::3 --port 7947", "Joined lab: 2 hosts");
    talk(&a, &b);
}
