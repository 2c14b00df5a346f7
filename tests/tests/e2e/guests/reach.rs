//! What a guest reaches, and from where.

use hickory_proto::rr::RecordType;
use tests::checks::findings::findings;
use tests::checks::map;
use tests::clients::traffic::{Echo, ask_udp};
use tests::programs::device::{DeviceTunnel, device_at, public_device, setting};
use tests::underlay::internet::Internet;
use tests::underlay::topology::Nat;
use tests::workloads::bulk;
use tests::{Lab, lab};

use super::{Connection, DB, add, start_upstream, wait_for_state, wait_until_nothing_is_left};
use crate::tables::shop::{App, PORT, assert_refused, prints, region, stable};

#[test]
fn a_guest_behind_nat_reaches_its_networks_by_name() {
    let lab = Lab::new("guest");
    let internet = Internet::new(&lab);
    let hotel = internet.site(Nat::Random, false);
    let hosts = [internet.public("vps"), internet.remote("home", &internet.site(Nat::Masquerade, false))];
    let [vps, home] = &hosts;
    let _upstream = start_upstream(vps);
    lab::start(&hosts);
    home.shell(
        "warren network create shop --balance on --forward off --ipv6 && warren network create ops_default",
    )
    .ok();
    let db = App::start(home, "db", "db", "");
    let _nas = Echo::serve(home.netns(), "nas", PORT);
    home.shell(&format!("warren expose -d --network ops_default nas {PORT}")).ok();
    prints(vps, "ps -a", "nas");

    // netmaker#847
    home.shell("warren guest add alice --network shop").refused(2, &["behind NAT", "--endpoint"]);
    wait_until_nothing_is_left(vps);
    let host_state = "ip -br link; ip route; nft list ruleset";
    let before = vps.shell(host_state).stdout;
    let file = add(vps, "alice --network ops_default");
    assert_eq!(vps.shell(host_state).stdout, before);
    assert_eq!(setting(&file, "DNS")[1..], ["shop.internal", "internal"]);

    let laptop = device_at(&lab, &hotel, 100);
    let tunnel = DeviceTunnel::up(&laptop, &file);
    let neighbour = App::start(vps, "neighbour", "neighbour", "");
    stable(&neighbour.container, "db");
    for name in [DB, "any.web.db.shop.internal"] {
        assert_eq!(tunnel.reaches(name, PORT), db.attached.address);
    }
    tunnel.reaches("nas.ops_default.internal", PORT);
    assert_eq!(laptop.enter(|| ask_udp((db.attached.address, PORT).into(), 1200)).unwrap(), "db");

    assert_eq!(
        neighbour.container.lookup("web.db.shop.internal", RecordType::AAAA).unwrap().addresses.len(),
        1
    );
    assert!(tunnel.lookup("web.db.shop.internal", RecordType::AAAA).unwrap().addresses.is_empty());
    assert_eq!(tunnel.resolve("example.org").to_string(), "198.51.100.7");
    assert!(neighbour.container.addresses("example.org").is_empty());
    // wg-access-server#239
    let long_answer = laptop.run(&format!("dig @{} +noedns example.org TXT", setting(&file, "DNS")[0]));
    assert!(long_answer.contains("(TCP)") && long_answer.contains(&"x".repeat(200)), "{long_answer}");

    // pivpn#1357: the line loses larger packets without a word.
    hotel.line.narrow(1350);
    let [sent, received] =
        bulk::send(&laptop, (db.container.netns(), (db.attached.address, 4000).into()), 2 << 20, 1).unwrap();
    assert_eq!(sent, received);
    let mut connection = Connection::open(&tunnel);
    connection.echo_megabyte();

    // boringtun#187
    hotel.renumber();
    connection.assert_works();
    assert!(
        wait_for_state(home, "alice", "connected")["device"].as_str().unwrap().starts_with("203.0.113.3:")
    );
    assert!(vps.metric("warren_guest_transmit_bytes_total", &["guest=\"alice\""]) > 1e6);
    assert_eq!(vps.metric("warren_guests", &["state=\"connected\""]), 1.0);
    assert!(findings(vps).iter().all(|finding| !finding.message.contains("guest")), "{:?}", findings(vps));

    vps.shell("warren guest rm alice").ok();
    wait_until_nothing_is_left(vps);
}

/// wg-easy#11
#[test]
fn rules_the_map_and_explain_know_each_guest() {
    let lab = Lab::new("guest-rules");
    let [a, b] = &region(&lab, ["a", "b"], "--rules enforce");
    let db = App::start(b, "db", "db", "");
    let explain = format!("warren explain alice.guest db:{PORT}");
    let added = a.shell("warren guest add alice --network shop");
    assert!(added.ok().stderr.contains("`warren allow --network shop alice.guest APP:PORT`"), "{added:?}");

    wait_for_state(b, "alice", "never-connected");
    let explained = b.shell(&explain);
    assert!(
        explained.code == 7
            && explained.stdout.contains("failed at tunnel")
            && explained.stdout.contains("never connected")
    );
    assert!(b.shell("warren guest ls").stderr.contains("192.0.2.1:51900"));

    let alice = DeviceTunnel::up(&public_device(&lab, 100), &added.stdout);
    assert_refused(alice.ask(alice.resolve(DB), PORT));
    prints(a, "rules suggest", "alice.guest db:");
    let bob = DeviceTunnel::up(&public_device(&lab, 101), &add(a, "bob"));
    let explained = b.shell(&explain).stdout;
    assert!(explained.contains("failed at rules"), "{explained}");

    a.shell(explained.split("add one: ").nth(1).unwrap().lines().next().unwrap()).ok();
    alice.reaches(DB, PORT);
    assert_refused(bob.ask(bob.resolve(DB), PORT));
    b.shell(&explain).ok();
    map::edge(b, "shop", ["guest", "db"], |edge| format!("{:?}", edge.from).contains("alice"));
    assert!(b.shell("warren explain db alice.guest").stdout.contains("nothing can connect to a guest"));

    b.shell("warren ping -c 1 alice.guest").refused(2, &["warren explain alice.guest"]);
    assert!(
        a.shell("warren allow --network shop alice db:1").stderr.contains("the closest name is alice.guest")
    );

    // Guests are no apps that were renamed or drained.
    a.shell(&format!("warren allow --network shop former.guest db:{PORT} && warren drain --host")).ok();
    prints(a, "rules suggest", "bob.guest db:");
    for host in [a, b] {
        let shown = host.shell("warren status; warren catalog").stdout;
        assert!(!shown.contains(".guest"), "{shown}");
    }

    a.shell(&format!("warren allow --network shop guest db:{PORT}")).ok();
    assert_eq!(bob.reaches(DB, PORT), db.attached.address);

    // netmaker#970
    b.shell("warren guest rm alice").refused(4, &["run `warren guest rm alice` on a"]);
    a.kill_agent();
    b.wait_hosts(1);
    assert_eq!(wait_for_state(b, "alice", "unknown")["host"], "a");
    assert!(b.shell("warren guest ls").stderr.contains("a did not answer"));
    b.shell("warren hosts rm --force a").ok();
    add(b, "alice");
}

#[test]
fn a_guest_connects_at_any_address_of_its_host() {
    let lab = Lab::new("guest-addresses");
    let [a] = &region(&lab, ["a"], "");
    let _db = App::start(a, "db", "db", "");
    let laptop = public_device(&lab, 100);
    a.netns().sysctl("net/ipv6/conf/eth0/disable_ipv6", "0");
    laptop.sysctl("net/ipv6/conf/eth0/disable_ipv6", "0");
    a.shell("ip address add 192.0.2.77/24 dev eth0 && ip address add 2001:db8::1/64 dev eth0 nodad").ok();
    laptop.run("ip address add 2001:db8::2/64 dev eth0 nodad");

    // tailscale#15014: an answer from another address would move the endpoint. netmaker#2273: brackets.
    for arguments in ["second --endpoint 192.0.2.77", "six --endpoint 2001:db8::1"] {
        let file = add(a, arguments);
        let tunnel = DeviceTunnel::up(&laptop, &file);
        Connection::open(&tunnel).echo_megabyte();
        assert!(
            laptop
                .run(&format!("wg show {} endpoints", tunnel.ifname))
                .contains(setting(&file, "Endpoint")[0])
        );
    }

    // wg-easy#1972: a host without IPv6. firezone#1210: a device with another MTU.
    a.stop_agent();
    a.netns().sysctl("net/ipv6/conf/all/disable_ipv6", "1");
    a.restart_agent();
    let tunnel = DeviceTunnel::up(&laptop, &add(a, "wide").replace("MTU = 1280", "MTU = 1420"));
    Connection::open(&tunnel).echo_megabyte();
}

#[test]
fn answers_of_any_size_pass_a_narrow_line_without_icmp() {
    let lab = Lab::new("guest-narrow");
    let internet = Internet::new(&lab);
    let hotel = internet.site(Nat::Masquerade, false);
    let hosts = [internet.public("vps")];
    lab::start(&hosts);
    let db = App::start(&hosts[0], "db", "db", "");

    // Only the way to the device is narrow, because wireguard-go on the device sets Don't Fragment itself.
    internet.core().run("ip route replace 203.0.113.0/28 dev site0 mtu lock 1280");
    internet.core().run(
        "nft table ip mute { chain out { type filter hook output priority 0 ; ip protocol icmp drop ; } ; }",
    );

    let laptop = device_at(&lab, &hotel, 100);
    let tunnel = DeviceTunnel::up(&laptop, &add(&hosts[0], "alice"));
    let mut connection = Connection::open(&tunnel);
    for bytes in (1172..=1252).step_by(20) {
        assert_eq!(laptop.enter(|| ask_udp((db.attached.address, PORT).into(), bytes)).unwrap(), "db");
    }
    connection.echo_megabyte();
}
