//! An attacker with access to the underlay or to a host's tables cannot inject packets into a container.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use tests::faults::sabotage::Saboteur;
use tests::ids::{AP, PN};
use tests::underlay::forge::{mac, send_vxlan, udp_frame, vni};
use tests::underlay::sniffer::{Frame, Kind, Sniffer};
use tests::wait::pause;
use tests::{Attached, Container, Host, Lab, Netns, eventually, seconds, want};

const PORT: u16 = 8080;
const WIREGUARD: u16 = 51820;
/// Marks forged frames.
const FORGED: &[u8] = b"forged by an attacker without keys";
/// Marks a genuine datagram that the attacker replays.
const REPLAYED: &[u8] = b"this datagram must arrive just once";
/// Marks the control datagram, which proves that the sniffer works.
const CONTROL: &[u8] = b"this one was sent by a member";

/// Attaches a new container on this host.
fn join(host: &Host, name: &str) -> (Container, Attached) {
    let container = host.container(name);
    let attached = container.join(PN, AP, "web");
    (container, attached)
}

/// Sends a datagram from a container, ignoring errors.
fn send(from: &Container, to: Ipv4Addr, text: &[u8]) {
    from.netns().enter(|| UdpSocket::bind("0.0.0.0:0").unwrap().send_to(text, (to, PORT)).unwrap());
}

/// Extracts the inner Ethernet frame from a VXLAN packet.
fn inner(frame: &Frame) -> Vec<u8> {
    const OUTER: usize = 14 + 20 + 8 + 8;
    frame.0[OUTER..].to_vec()
}

fn has(frames: &[Frame], text: &[u8]) -> bool {
    frames.iter().any(|frame| frame.contains(text))
}

/// Captures the WireGuard messages between two members.
fn recorded(lab: &Lab, from: &Container, to: Ipv4Addr) -> Vec<Vec<u8>> {
    let wire = Sniffer::start(lab.underlay(), None);
    eventually(seconds(5), "the member is reachable", || want(from.ping(to, 56), "no answer"));
    send(from, to, REPLAYED);
    pause(std::time::Duration::from_millis(200));
    let frames = wire.stop();
    let messages: Vec<Vec<u8>> =
        frames.iter().filter(|f| matches!(f.kind(), Kind::Wireguard(_))).map(inner).collect();
    assert!(messages.len() >= 4, "{frames:?}");
    messages
}

/// Builds the frames that could be forged by an attacker who knows all IP and MAC addresses but has no keys.
fn forged(one: &Attached, two: &Attached) -> Vec<Vec<u8>> {
    let header = |kind: u8| [&[kind, 0, 0, 0], [7; 12].as_slice(), FORGED, &[0; 200]].concat();
    let payloads = [FORGED.to_vec(), header(1)[..148].to_vec(), header(2)[..92].to_vec(), header(4)];
    let macs = [mac(&two.mac), [0xff; 6], [0x01, 0, 0x5e, 0, 0, 1], [2, 0, 0, 0, 0, 9]];
    let frames = macs.iter().flat_map(|to| {
        [PORT, WIREGUARD].into_iter().flat_map(|port| {
            let from = (mac(&one.mac), one.address, WIREGUARD);
            payloads.each_ref().map(|payload| udp_frame(from, (*to, two.address, port), payload))
        })
    });
    let arp = [&mac(&two.mac)[..], &mac(&one.mac), &[0x08, 0x06, 0, 1, 8, 0, 6, 4, 0, 2], FORGED].concat();
    frames.chain([arp]).collect()
}

#[test]
fn s08_forged_frames_never_appear_on_a_containers_interface() {
    let lab = Lab::new("forgery");
    let hosts = lab.region(&["a", "b"]);
    let ((c1, one), (c2, two)) = (join(&hosts[0], "c1"), join(&hosts[1], "c2"));
    let (rogue, neighbour) = (lab.host("rogue"), hosts[1].container("neighbour"));
    let frames = [forged(&one, &two), recorded(&lab, &c1, two.address)].concat();

    let inside = Sniffer::start(c2.netns(), Some(&two.ifname));
    let in_binding = Sniffer::start(&hosts[1].inner(&format!("bind-{}", two.member)), Some("eth0"));
    let bridge = "172.18.2.1".parse::<IpAddr>().unwrap();
    for (from, to) in [
        (rogue.netns(), hosts[1].address()),
        (neighbour.netns(), hosts[1].address()),
        (neighbour.netns(), bridge),
    ] {
        for frame in &frames {
            send_vxlan(from, to, vni(&hosts[1], PN), frame);
        }
    }
    send(&c1, two.address, CONTROL);
    pause(std::time::Duration::from_millis(500));
    assert!(has(&in_binding.stop(), FORGED), "forged frames reach the binding namespace");
    let seen = inside.stop();
    assert!(has(&seen, CONTROL), "the control datagram is captured: {seen:?}");
    assert!(!has(&seen, FORGED), "{seen:?}");
    assert!(!has(&seen, REPLAYED), "replayed packets are dropped: {seen:?}");
    let _echo = c2.echo(PORT);
    assert_eq!(c1.ask_tcp(two.address, PORT).unwrap(), "c2");
}

/// The bridge port of a local member.
fn port(netns: &Netns, member: &Attached) -> String {
    let rows = netns.run("bridge fdb show br br0");
    let row = rows.lines().find(|row| row.starts_with(&member.mac) && row.contains("static"));
    row.and_then(|row| row.split_whitespace().nth(2)).unwrap_or_else(|| panic!("{rows}")).to_owned()
}

#[test]
fn a_wrong_fdb_entry_never_delivers_to_a_wrong_container() {
    let lab = Lab::new("wrong-row");
    let hosts = lab.region(&["a", "b", "c"]);
    let ((c1, one), (c2, two)) = (join(&hosts[0], "c1"), join(&hosts[1], "c2"));
    let ((far, third), (near, fourth)) = (join(&hosts[2], "far"), join(&hosts[1], "near"));
    let _echo = c2.echo(PORT);
    let assert_reaches_c2 = |what: &str| {
        eventually(seconds(45), what, || {
            let name = c1.ask_tcp(two.address, PORT).map_err(|e| e.to_string())?;
            want(name == "c2", name)
        })
    };
    assert_reaches_c2("the member is reachable");

    let (here, there, beside) = (
        hosts[0].inner(&format!("net-{PN}")),
        hosts[2].inner(&format!("net-{PN}")),
        hosts[1].inner(&format!("net-{PN}")),
    );
    let bind = |host: &Host, member: &Attached| host.inner(&format!("bind-{}", member.member));
    let inside = [(&far, &third), (&near, &fourth)].map(|(c, m)| Sniffer::start(c.netns(), Some(&m.ifname)));
    let before = [(&hosts[2], &third), (&hosts[1], &fourth)]
        .map(|(host, member)| Sniffer::start(&bind(host, member), Some("eth0")));
    let send_burst = || {
        for _ in 0..40 {
            send(&c1, two.address, FORGED);
            pause(std::time::Duration::from_millis(20));
        }
    };
    {
        // Redirect to another container on the same host.
        let near_port = port(&beside, &fourth);
        let _local = Saboteur::repeat(
            &beside,
            &format!("bridge fdb replace {} dev {near_port} master static", two.mac),
        );
        send_burst();
    }
    assert_reaches_c2("the FDB entry is repaired");
    {
        // Redirect to a container on another host, first with the original destination MAC address and then with that
        // container's.
        let far_port = port(&there, &third);
        let _row = Saboteur::repeat(
            &here,
            &format!("bridge fdb replace {} dev vxlan0 self permanent dst {}", two.mac, hosts[2].address()),
        );
        let _local =
            Saboteur::repeat(&there, &format!("bridge fdb replace {} dev {far_port} master static", two.mac));
        send_burst();
        let _neighbour = Saboteur::repeat(
            &bind(&hosts[0], &one),
            &format!("ip neigh replace {} lladdr {} dev eth0 nud permanent", two.address, third.mac),
        );
        send_burst();
    }
    for (who, before) in ["far", "near"].into_iter().zip(before.map(Sniffer::stop)) {
        let misdirected =
            before.iter().filter(|f| f.ipv4().is_some_and(|(_, to, _)| to == two.address)).count();
        assert!(misdirected > 0, "messages for c2 reached the binding namespace of {who}");
    }
    for (who, inside) in ["far", "near"].into_iter().zip(inside.map(Sniffer::stop)) {
        assert!(!has(&inside, FORGED), "misdirected packets reached {who}: {inside:?}");
    }
    // Restore the neighbour entry manually instead of waiting up to 30 s for the audit.
    let restore = format!("ip neigh replace {} lladdr {} dev eth0 nud permanent", two.address, two.mac);
    bind(&hosts[0], &one).run(&restore);
    assert_reaches_c2("the neighbour entry is restored");
}
