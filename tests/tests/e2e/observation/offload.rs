//! A network card whose VXLAN offload is broken, as vmxnet3 on some versions of ESXi: pings pass inside VXLAN, and so do
//! plain datagrams to the VXLAN port, but UDP inside VXLAN is lost.

use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::machines::machine::{Init, Machine};
use tests::netns::Netns;
use tests::{Lab, eventually, seconds, want};

use super::doctor::doctor;

/// Drops the VXLAN packets that a host sends if they carry IPv4 and UDP.
fn break_card(host: &Netns) {
    host.run("nft add table inet card");
    host.run("nft add chain inet card out { type filter hook postrouting priority 0 ; }");
    host.run("nft add rule inet card out udp dport 4789 @th,224,16 0x0800 @th,312,8 17 drop");
}

#[test]
fn a_link_takes_over_until_the_card_is_repaired() {
    let lab = Lab::new("offload");
    let hosts = [lab.host("a"), lab.host("b")];
    let [a, b] = &hosts;
    b.netns().run("ip link set eth0 down");
    b.netns().run("ip link set eth0 name ens192 up");
    break_card(b.netns());
    tests::lab::start(&hosts);
    let (client, _) = a.web();
    let (_server, server) = b.web();

    wait_for_finding(a, ("vxlan-bypassed", "run `ethtool -K ens192 tx off` on b,"), seconds(20));
    wait_for_finding(b, ("vxlan-bypassed", "run `ethtool -K ens192 tx off` on this host,"), seconds(20));
    eventually(seconds(20), "the containers talk", || want(client.ping(server.address, 56), ()));
    let diagnosis = doctor(a, &[]);
    assert!(diagnosis.code == 7 && diagnosis.stdout.contains("ethtool -K ens192"), "{diagnosis:?}");

    b.netns().run("nft delete table inet card");
    wait_for_no_finding(a, "vxlan-bypassed", seconds(20));
}

#[test]
fn without_links_a_broken_card_is_a_problem() {
    let lab = Lab::on_ipv6("offload-alone");
    let hosts = lab.region_without_links(&["a", "b"]);
    break_card(hosts[0].netns());

    let diagnosis = doctor(&hosts[0], &[]);

    assert!(diagnosis.code == 7 && diagnosis.stdout.contains("ethtool -K eth0"), "{diagnosis:?}");
    wait_for_finding(&hosts[0], ("vxlan-blocked", "run `ethtool -K eth0 tx off` on this host,"), seconds(10));
}

#[test]
fn up_names_a_broken_card_before_any_container_runs() {
    let lab = Lab::new("offload-up");
    let [a, b] = ["host-a", "host-b"].map(|name| Machine::with_binary(Init::Systemd, name));
    a.connect(&lab, 1);
    b.connect(&lab, 2);
    break_card(&a.netns());

    let joined = b.warren(&format!("up {}", a.warren("up --region lab").token()));

    assert!(joined.ok().stderr.contains("`ethtool -K eth0 tx off` on host-a"), "{joined:?}");
}
