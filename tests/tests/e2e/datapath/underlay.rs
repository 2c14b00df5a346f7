//! Tests IPv6 underlays, large and small MTUs, and underlay changes while traffic is flowing.

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use hickory_proto::rr::RecordType;
use tests::checks::findings::{break_and_undo, wait_for_finding, wait_for_no_finding};
use tests::ids::{AP, PN};
use tests::underlay::sniffer::Sniffer;
use tests::workloads::flow::Flow;
use tests::{Attached, Container, Host, Lab, eventually, seconds, want};

use crate::observation::doctor::doctor;

const PORT: u16 = 8080;
/// Combined length of the IPv4 and UDP headers.
const HEADERS: usize = 28;
/// Combined length of the IPv6 and UDP headers.
const HEADERS6: usize = 48;

/// Creates a network with AAAA records enabled, and attaches a member on each host.
fn join(hosts: &[Host]) -> Vec<(Container, Attached)> {
    hosts[0].warren(&["network", "create", PN, "--ipv6"]).ok();
    hosts.iter().map(Host::web).collect()
}

/// Asserts that all members reach each other by name with packets up to the MTU, and no larger.
#[track_caller]
fn all_reach_all(members: &[(Container, Attached)], mtu: usize) {
    let _echoes: Vec<_> = members.iter().map(|(container, _)| container.echo(PORT)).collect();
    for (from, here) in members {
        assert_eq!(here.mtu, mtu, "MTU of {}", from.name());
        for (to, there) in members.iter().filter(|(to, _)| to.name() != from.name()) {
            eventually(seconds(5), "the member's name resolves", || {
                let found = from.addresses(&there.names[0]);
                want(found == [IpAddr::from(there.address)], found)
            });
            assert_eq!(from.ask_tcp(there.address, PORT).unwrap(), to.name());
            assert_eq!(from.ask_udp(there.address, PORT, mtu - HEADERS).unwrap(), to.name());
            from.ask_udp(there.address, PORT, mtu - HEADERS + 1).unwrap_err();
            let aaaa = from.lookup(&there.names[0], RecordType::AAAA).unwrap().addresses;
            assert_eq!(aaaa, there.address6.into_iter().map(IpAddr::from).collect::<Vec<_>>());
            if let Some(address6) = there.address6 {
                assert_eq!(from.ask_udp(address6, PORT, mtu - HEADERS6).unwrap(), to.name());
            }
        }
    }
}

#[test]
fn an_ipv6_underlay_works() {
    const SECRET: &[u8] = b"the-quick-brown-fox-jumps-over-the-lazy-dog";
    let lab = Lab::on_ipv6("ipv6");
    let hosts = lab.region(&["a", "b", "c"]);
    let vteps: Vec<String> =
        hosts[0].warren(&["hosts", "-o", "json"]).rows().iter().map(|h| h["vtep"].to_string()).collect();
    assert_eq!(
        vteps,
        ["[2001:db8::1]:4789", "[2001:db8::2]:4789", "[2001:db8::3]:4789"].map(|v| format!("{v:?}"))
    );
    let sniffer = Sniffer::start(lab.underlay(), None);
    let members = join(&hosts);
    // VXLAN over IPv6 adds 70 bytes.
    all_reach_all(&members, 1500 - 70 - 60);
    let to = SocketAddr::from((members[1].1.address, PORT));
    members[0].0.netns().enter(|| UdpSocket::bind("0.0.0.0:0").unwrap().send_to(SECRET, to).unwrap());
    let clear = || UdpSocket::bind("[::]:0")?.send_to(b"in clear", (hosts[1].address(), 9));
    hosts[0].netns().enter(clear).unwrap();
    let frames = sniffer.stop();
    assert!(frames.iter().any(|frame| frame.contains(b"in clear")), "the control packet is captured");
    assert!(!frames.iter().any(|frame| frame.contains(SECRET)));
    hosts[2].kill_agent();
    hosts[2].start_agent();
    hosts[2].wait_ready();
    all_reach_all(&members, 1370);
}

#[test]
fn a_jumbo_underlay_works() {
    for (lab, overhead) in [(Lab::new("jumbo"), 50), (Lab::on_ipv6("jumbo6"), 70)] {
        let hosts = [lab.host_with_mtu("a", 9000), lab.host_with_mtu("b", 9000)];
        tests::lab::start(&hosts);
        let members = join(&hosts);
        all_reach_all(&members, 9000 - overhead - 60);
        assert!(members[0].0.ping(members[1].1.address, 8000), "an 8,000-byte ping passes unfragmented");
    }
}

#[test]
fn an_underlay_mtu_of_1280_works() {
    for (lab, overhead) in [(Lab::new("narrow"), 50), (Lab::on_ipv6("narrow6"), 70)] {
        let hosts = [lab.host_with_mtu("a", 1280), lab.host_with_mtu("b", 1280)];
        tests::lab::start(&hosts);
        let members = join(&hosts);
        // The inner MTU is too small for IPv6 (RFC 8200), so there are no AAAA records.
        assert!(
            members.iter().all(|(_, attached)| attached.address6.is_none()),
            "{members:?}",
            members = members.iter().map(|m| &m.1).collect::<Vec<_>>()
        );
        all_reach_all(&members, 1280 - overhead - 60);
    }
}

#[test]
fn an_mtu_that_is_too_small_for_quic_is_reported() {
    /// The length of QUIC's first datagram.
    const INITIAL_BYTES: usize = 1200;

    let lab = Lab::new("quic");
    let hosts = [lab.host("a"), lab.host_with_mtu("b", 1280)];
    tests::lab::start(&hosts);
    let members = join(&hosts);
    let [(client, _), (server, member)] = &members[..] else { panic!("expected two members") };
    let _echo = server.echo(PORT);

    wait_for_finding(&hosts[0], ("mtu-small", "to 1338 or more on b"), seconds(10));
    assert!(client.ask_udp(member.address, PORT, INITIAL_BYTES).is_err());
    let checks = doctor(&hosts[1], &[]).stdout;
    assert!(checks.contains("1338 for QUIC"), "{checks}");

    hosts[1].netns().run("ip link set eth0 mtu 1200");
    let below = doctor(&hosts[1], &[]);
    assert!(below.code == 7 && below.stdout.contains("below the minimum of 1280"), "{below:?}");

    lab.underlay().run("ip link set p2 mtu 1500");
    hosts[1].netns().run("ip link set eth0 mtu 1337");
    wait_for_finding(&hosts[0], ("mtu-small", "their MTU is 1227"), seconds(10));
    hosts[1].netns().run("ip link set eth0 mtu 1338");
    wait_for_no_finding(&hosts[0], "mtu-small", seconds(10));
    eventually(seconds(10), "the datagram passes", || {
        client.ask_udp(member.address, PORT, INITIAL_BYTES).map_err(|error| error.to_string())
    });
}

/// The MTU of an interface.
fn mtu(container: &Container, ifname: &str) -> usize {
    let link = container.netns().run(&format!("ip -o link show {ifname}"));
    let mut words = link.split_whitespace().skip_while(|word| *word != "mtu");
    words.nth(1).unwrap().parse().unwrap()
}

#[test]
fn the_mtu_follows_a_narrower_host_under_traffic() {
    let lab = Lab::new("shrink");
    let mut hosts = vec![lab.host("a"), lab.host("b")];
    tests::lab::start(&hosts);
    let members = join(&hosts);
    let [(c1, one), (c2, two)] = &members[..] else { panic!("expected two members") };
    let _echoes = [c1.echo(PORT), c2.echo(PORT)];
    let wait_for_mtu = |expected: usize| {
        eventually(seconds(10), &format!("all members have an MTU of {expected}"), || {
            let found = members.iter().map(|(c, m)| mtu(c, &m.ifname)).collect::<Vec<_>>();
            want(found.iter().all(|mtu| *mtu == expected), found)
        });
    };
    let flow = Flow::start(c1.netns(), (two.address, PORT).into(), 20_000, Duration::ZERO);
    let wait_for_progress = |what: &str| {
        let before = flow.rounds();
        eventually(seconds(20), what, || want(flow.rounds() > before + 20, flow.rounds()));
    };
    let aaaa = |expected: &[IpAddr]| {
        eventually(seconds(10), &format!("AAAA is {expected:?}"), || {
            let found = c1.lookup(&two.names[0], RecordType::AAAA).map_err(|e| e.to_string())?.addresses;
            want(found == expected, found)
        });
    };
    let address6 = two.address6.expect("the MTU is large enough for IPv6");
    wait_for_progress("traffic flows");
    aaaa(&[address6.into()]);
    hosts.push(lab.host_with_mtu("c", 1280));
    hosts[2].start_agent();
    hosts[2].wait_ready();
    wait_for_mtu(1170);
    wait_for_progress("traffic flows at the lower MTU");
    // IPv6 addresses are removed from both the interfaces and DNS.
    aaaa(&[]);
    assert_eq!(c2.ask_udp(one.address, PORT, 1170 - HEADERS).unwrap(), "c-a");
    let third = hosts[2].container("c-c").join(PN, AP, "web");
    assert_eq!((third.mtu, third.address6), (1170, None));

    lab.underlay().run("ip link set p3 mtu 1500");
    hosts[2].netns().run("ip link set eth0 mtu 1500");
    wait_for_mtu(1390);
    wait_for_progress("traffic flows at the higher MTU");
    aaaa(&[address6.into()]);
    flow.stop().expect("the connection survives");
    eventually(seconds(5), "IPv6 is back", || {
        let reached = c1.ask_udp(address6, PORT, 1390 - HEADERS6).map_err(|e| e.to_string())?;
        want(reached == "c-b", reached)
    });
    let local = c1.netns().run(&format!("ip -6 -o address show dev {} scope link", one.ifname));
    assert!(local.is_empty(), "unexpected link-local address: {local}");
}

#[test]
fn a_running_agent_follows_changes_of_its_host() {
    let lab = Lab::new("changes");
    let hosts = lab.region(&["a", "b"]);
    let members = join(&hosts);
    let [(c1, one), (c2, two)] = &members[..] else { panic!("expected two members") };
    let pings = |from: &Container, to: &Attached, bytes: usize| {
        from.netns().try_run(&format!("ping -n -q -c 1 -W 1 -s {bytes} {}", to.address)).status.success()
    };
    let status = |host: &Host| host.warren(&["status", "--check"]);
    assert!(pings(c1, two, 1300) && pings(c2, one, 1300));

    hosts[1].issue(&lab.dir().join("region"), &["--force"]).ok();
    hosts[1].netns().run("ip link set eth0 mtu 1400");
    eventually(seconds(10), "both members get the new MTU", || {
        let found = [mtu(c1, &one.ifname), mtu(c2, &two.ifname)];
        want(found == [1290; 2], found)
    });
    assert!(pings(c1, two, 1300) && pings(c2, one, 1300), "larger packets are fragmented before the tunnel");
    let uses = "using the certificate in";
    eventually(seconds(15), "the agent uses the new certificate", || {
        want(hosts[1].log().contains(uses), "not yet")
    });
    status(&hosts[0]).ok();

    break_and_undo(
        &hosts[1],
        ("address-missing", "no interface has the underlay address 192.0.2.2"),
        seconds(10),
        || hosts[1].netns().run("ip address del 192.0.2.2/24 dev eth0"),
        |_| {
            assert_eq!(hosts[1].get("/readyz").unwrap().status, 503);
            hosts[1].netns().run("ip address add 192.0.2.2/24 dev eth0")
        },
    );
    hosts[1].wait_ready();
    eventually(seconds(10), "the member is reachable again", || want(pings(c1, two, 1300), "no answer"));
    let events = hosts[1].warren(&["events", "-o", "json"]).rows();
    let changes: Vec<_> = events.iter().filter(|event| event["kind"] == "host-changed").collect();
    assert_eq!(
        changes.len(),
        3,
        "expected events for the new MTU, and the lost and restored address: {changes:?}"
    );
}

#[test]
fn a_restarted_host_may_change_its_address() {
    for lab in [Lab::new("moves"), Lab::on_ipv6("moves6")] {
        let mut hosts = lab.region(&["a", "b", "c"]);
        let members = join(&hosts);
        let mtu = members[0].1.mtu;
        all_reach_all(&members, mtu);
        assert_eq!(hosts[2].stop_agent(), 0);
        hosts[2].renumber(77);
        hosts[2].start_agent();
        hosts[2].wait_ready();
        let moved = SocketAddr::new(hosts[2].address(), 4789).to_string();
        for host in &hosts[..2] {
            eventually(seconds(20), "the other hosts see the new address", || {
                let rows = host.warren(&["hosts", "-o", "json"]).rows();
                want(rows.iter().any(|row| row["vtep"] == moved.as_str() && row["liveness"] == "alive"), rows)
            });
        }
        let reached = |from: &(Container, Attached), to: &(Container, Attached)| {
            let _echo = to.0.echo(PORT);
            eventually(seconds(10), &format!("{} reaches {}", from.0.name(), to.0.name()), || {
                let name = from.0.ask_tcp(to.1.address, PORT).map_err(|e| e.to_string())?;
                want(name == to.0.name(), name)
            });
        };
        for other in &members[..2] {
            reached(other, &members[2]);
            reached(&members[2], other);
        }
    }
}

#[test]
fn an_agent_without_a_configured_address_follows_that_of_the_default_route() {
    for lab in [Lab::new("follows"), Lab::on_ipv6("follows6")] {
        let mut hosts = [lab.host("a"), lab.host("b")];
        hosts.iter_mut().for_each(Host::add_default_route);
        tests::lab::start(&hosts);
        let members = join(&hosts);
        let [(c1, one), (c2, two)] = &members[..] else { panic!("expected two members") };
        let echoes = [c1.echo(PORT), c2.echo(PORT)];
        // Host a is b's only seed. The region must recover no matter which of the two changes its address.
        for number in [0, 1] {
            let (from, to) = if number == 0 { (c1, two) } else { (c2, one) };
            let flow = Flow::start(from.netns(), (to.address, PORT).into(), 2_000, Duration::from_millis(10));
            let old = hosts[number].address();
            hosts[number].renumber(77 + number as u8);
            let change = format!("address changed from {old} to {}", hosts[number].address());
            assert_eq!(
                hosts[number].wait_end(),
                1,
                "the exit code makes a service manager restart the agent"
            );
            let log = hosts[number].log();
            assert!(log.lines().any(|line| line.starts_with("error") && line.contains(&change)), "{log}");
            hosts[number].restart_agent();
            let before = flow.rounds();
            eventually(seconds(20), "the connection survives", || {
                want(flow.rounds() > before + 20, flow.rounds())
            });
            let pause = flow.stop().expect("the connection survives");
            println!("{old} changed: connections paused for {} ms", pause.as_millis());
            hosts.iter().for_each(|host| host.wait_hosts(2));
            let other = &hosts[1 - number];
            eventually(seconds(10), "the other host has saved the new address", || {
                let saved = fs::read_to_string(other.dir().join("state/view.json")).unwrap();
                want(saved.contains(&hosts[number].address().to_string()), saved)
            });
        }
        drop(echoes);
        all_reach_all(&members, one.mtu);
    }
}

#[test]
fn an_address_that_cannot_be_found_is_reported() {
    let lab = Lab::new("unfound");
    let mut hosts = [lab.host("a"), lab.host("b")];
    hosts[1].add_default_route();
    let (host, config) = (&hosts[1], hosts[1].write_config().display().to_string());
    let run = |args: &[&str]| {
        host.run(&tests::process::warren().display().to_string(), &[args, &["--config", &config]].concat())
    };
    let check = |words: &[&str]| {
        run(&["agent", "--check"]).refused(2, &[&["`underlay.address`"], words].concat());
        let doctor = run(&["doctor"]);
        assert!(words.iter().all(|word| doctor.stdout.contains(word)), "{doctor:?}");
    };
    assert!(run(&["agent", "--check"]).ok().stderr.contains("192.0.2.2"));

    // Simulate a host with a public and a private network. The seeds are in the private one.
    host.netns().run("ip link add public type bridge");
    host.netns().run("ip address add 198.51.100.2/24 dev public");
    host.netns().run("ip link set public up");
    host.netns().run("ip route replace default dev public");
    assert!(run(&["agent", "--check"]).ok().stderr.contains("192.0.2.2"));

    host.netns().run("ip route del default");
    host.netns().run("ip address flush dev eth0");
    check(&["no default route"]);
    run(&["reset"]).ok();
}

#[test]
fn a_replaced_underlay_link_is_followed() {
    for lab in [Lab::new("relaid"), Lab::on_ipv6("relaid6")] {
        let hosts = lab.region(&["a", "b"]);
        let members = join(&hosts);
        let [(c1, one), (c2, two)] = &members[..] else { panic!("expected two members") };
        let _echoes = [c1.echo(PORT), c2.echo(PORT)];
        let flow = Flow::start(c1.netns(), (two.address, PORT).into(), 2_000, Duration::from_millis(10));
        hosts[1].replace_cable();
        let before = flow.rounds();
        eventually(seconds(20), "traffic resumes", || want(flow.rounds() > before + 20, flow.rounds()));
        flow.stop().expect("the connection survives");
        hosts.iter().for_each(|host| host.wait_hosts(2));
        assert_eq!(c2.ask_tcp(one.address, PORT).unwrap(), "c-a");
        let third = hosts[1].container("c-again").join(PN, AP, "web");
        assert_eq!((third.mtu, &third.missing), (two.mtu, &vec![]));
    }
}

#[test]
fn a_host_with_the_other_address_family_is_refused() {
    let lab = Lab::new("families");
    let hosts = lab.region(&["a", "b"]);
    let (warren, config) = (tests::process::warren().display().to_string(), hosts[1].write_config());
    let config = config.display().to_string();
    let check =
        |more: &[&str]| hosts[1].run(&warren, &[&["agent", "--check", "--config", &config], more].concat());
    check(&[]).ok();
    hosts[1].netns().run("ip address add 2001:db8::2/64 dev eth0 nodad");
    let moved = ["--set", "underlay.address=2001:db8::2"];
    eventually(seconds(10), "the agent has saved the known hosts", || {
        let reply = check(&moved);
        want(reply.code == 1 && reply.stderr.contains("one address family"), reply)
    });
    check(&["--set", "underlay.address=2001:db8::99"]).refused(1, &["2001:db8::99", "underlay.address"]);
    check(&["--set", "gossip.listen=[2001:db8::2]:7946"]).refused(2, &["gossip.seeds", "expected an IPv6"]);

    // An agent started with the wrong address family cannot join until its address is corrected.
    let container = hosts[1].container("c1");
    assert_eq!(hosts[1].stop_agent(), 0);
    hosts[1].set("underlay.address", "2001:db8::2").start_agent();
    hosts[1].wait_serving();
    eventually(seconds(20), "the agent reports why it cannot join", || {
        let ready = hosts[1].get("/readyz").map_err(|e| e.to_string())?;
        want(
            ready.status == 503
                && ready.body.contains("2001:db8::2 is IPv6")
                && ready.body.contains("host a has 192.0.2.1"),
            ready.body,
        )
    });
    wait_for_finding(&hosts[1], ("address-families-differ", "to an IPv4 address"), seconds(5));
    container.attach(PN, AP, &[]).refused(7, &["not joined", "underlay.address"]);
    assert_eq!(hosts[1].stop_agent(), 0);
    hosts[1].unset();
    hosts[1].start_agent();
    hosts[1].wait_ready();
    container.join(PN, AP, "web");
    wait_for_no_finding(&hosts[1], "address-families-differ", seconds(5));
}
