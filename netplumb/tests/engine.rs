//! The engine with real TUN devices and sockets. Needs root, and for one test `wireguard-go` and `wg`
//! (apt-get install wireguard-go wireguard-tools).

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

#[path = "support/member.rs"]
mod member;
#[path = "support/patience.rs"]
mod patience;
#[path = "support/stream.rs"]
mod stream;
mod support;
#[path = "support/veth.rs"]
mod veth;
#[path = "support/wait.rs"]
mod wait;

use std::net::{SocketAddrV4, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use member::{MTU, Member, pair, unpeered_pair};
use netplumb::engine::{Engine, EngineError, Framing, Interface, open_tun};
use patience::patience;
use stream::passes;
use support::Netns;
use tokio::time::Instant;
use veth::join;
use wait::eventually;

const LARGE: [Framing; 2] = [Framing::VnetHeader; 2];

/// An engine with one thread per member. In `engine_bulk` members share a thread.
fn sharded() -> Engine {
    let mut engine = Engine::start().unwrap();
    engine.set_threads(2).unwrap();
    engine
}

#[test]
fn packets_of_all_sizes_pass_in_both_directions() {
    let mut engine = sharded();
    let (a, b) = pair(&mut engine, LARGE);
    for (from, to) in [(&a, "10.240.0.2"), (&b, "10.240.0.1"), (&a, "fd00:0:0:1::2")] {
        assert!(from.pings(to, ""), "{to}");
        assert!(from.pings(to, "-s 8000"), "{to}, in fragments");
    }
    assert!(a.pings("10.240.0.2", "-M do -s 1362"), "exactly the MTU");

    passes(&a.app, &b.app, "10.240.0.2:80", 8_000_000);
    let peer = &a.state(&engine).peers[&b.key()];
    assert!(peer.last_handshake.unwrap() < Duration::from_secs(30));
    assert!(peer.received > 8_000_000 && peer.sent > 8_000_000);
    assert_eq!(a.state(&engine).counters.forged_sources + a.state(&engine).counters.malformed, 0);
}

#[test]
fn connecting_to_an_unused_address_fails_immediately() {
    let mut engine = sharded();
    let (a, _b) = pair(&mut engine, LARGE);
    for to in ["10.240.2.2:80", "10.240.3.255:80", "10.240.0.0:80", "[fd00:0:0:1::99]:80"] {
        let start = Instant::now();
        let error = a.app.run(move || TcpStream::connect(to)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EHOSTUNREACH), "{to}: {error}");
        assert!(start.elapsed() < patience(Duration::from_millis(500)), "{to}: {:?}", start.elapsed());
    }
}

#[test]
fn a_lost_first_initiation_is_repeated_within_half_a_second() {
    let mut engine = sharded();
    let (a, b) = unpeered_pair(&mut engine, LARGE);
    a.knows(&engine, &b, false);
    let (udp, echo) = (
        a.app.run(|| UdpSocket::bind("10.240.0.1:0").unwrap()),
        b.app.run(|| UdpSocket::bind("10.240.0.2:7").unwrap()),
    );
    let start = Instant::now();
    udp.send_to(b"hello", "10.240.0.2:7").unwrap();
    std::thread::park_timeout(Duration::from_millis(150));
    b.knows(&engine, &a, false);
    echo.set_read_timeout(Some(patience(Duration::from_secs(4)))).unwrap();
    let (_, from) = echo.recv_from(&mut [0; 16]).unwrap();
    echo.send_to(b"hello", from).unwrap();
    udp.set_read_timeout(Some(patience(Duration::from_secs(4)))).unwrap();
    udp.recv_from(&mut [0; 16]).unwrap();
    assert!(start.elapsed() < patience(Duration::from_millis(500)), "{:?}", start.elapsed());
    assert!(b.state(&engine).counters.unknown_peers >= 1, "the first handshake initiation was dropped");
}

#[test]
fn a_restored_path_is_used_again_within_seconds() {
    let mut engine = sharded();
    let (a, b) = pair(&mut engine, LARGE);
    b.bind.sh(
        "nft add table ip cut; nft add chain ip cut in '{ type filter hook input priority 0; policy drop; }'",
    );
    let udp = a.app.run(|| UdpSocket::bind("10.240.0.1:0").unwrap());
    let echo = b.app.run(|| UdpSocket::bind("10.240.0.2:7").unwrap());
    echo.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let start = Instant::now();
    let mut healed = None;
    loop {
        udp.send_to(b"hello", "10.240.0.2:7").unwrap();
        let arrived = echo.recv_from(&mut [0; 16]).is_ok();
        assert!(!arrived || healed.is_some(), "the path was cut");
        if arrived {
            break;
        }
        // Restore the path after the last fast retry, and long before REKEY_TIMEOUT.
        if healed.is_none() && start.elapsed() > Duration::from_millis(1800) {
            b.bind.sh("nft delete table ip cut");
            healed = Some(Instant::now());
        }
    }
    let late = healed.unwrap().elapsed();
    assert!(late < patience(Duration::from_secs(3)), "{late:?}");
}

/// When neither the agent nor the engine is running, a member's WireGuard port is closed, so its peers receive ICMP
/// errors.
#[test]
fn icmp_port_unreachable_does_not_disable_a_peer() {
    let mut engine = sharded();
    let (a, b) = pair(&mut engine, LARGE);
    assert!(a.pings("10.240.0.2", ""));
    engine.remove(&b.id);
    assert!(!a.app.try_sh("ping -n -c 20 -i 0.05 -W 1 10.240.0.2").0);
    let counters = a.bind.sh("cat /proc/net/snmp | grep Icmp: | tail -1");
    let unreachable = counters.split_whitespace().nth(4).and_then(|count| count.parse::<u64>().ok());
    assert!(unreachable.is_some_and(|count| (1..=20).contains(&count)), "{counters}");
    let state = a.state(&engine);
    assert_eq!((state.counters.dropped, state.peers[&b.key()].endpoint), (0, b.endpoint()));
    b.serve(&mut engine, Framing::VnetHeader);
    b.knows(&engine, &a, false);
    assert!(a.app.try_sh("ping -n -c 3 -i 0.5 -W 2 10.240.0.2").0, "the peer responds again");
}

#[test]
fn initiate_handshake_creates_a_session_before_any_packet() {
    let mut engine = sharded();
    let (a, b) = unpeered_pair(&mut engine, LARGE);
    b.knows(&engine, &a, false);
    a.knows(&engine, &b, true);
    eventually("both sides have a session", || {
        [(&a, &b), (&b, &a)]
            .iter()
            .all(|(of, with)| of.state(&engine).peers[&with.key()].last_handshake.is_some())
    });
}

#[test]
fn a_packet_with_a_forged_source_is_dropped_and_counted() {
    let mut engine = sharded();
    let (a, b) = pair(&mut engine, LARGE);
    assert!(a.pings("10.240.0.2", ""));
    a.app.sh("ip addr add 10.240.0.77/32 dev lo");
    let socket = b.app.run(|| UdpSocket::bind("10.240.0.2:9").unwrap());
    a.app.run(|| UdpSocket::bind("10.240.0.77:0").unwrap().send_to(b"forged", "10.240.0.2:9").unwrap());
    eventually("the forgery is counted", || b.state(&engine).counters.forged_sources == 1);
    socket.set_nonblocking(true).unwrap();
    assert!(socket.recv(&mut [0; 16]).is_err());
}

#[test]
fn messages_from_another_address_do_not_change_the_endpoint() {
    let mut engine = sharded();
    let (a, b) = pair(&mut engine, LARGE);
    // The attacker is on the path from a to b: a's endpoint for b is the attacker's socket, which forwards
    // messages.
    let attacker = Netns::new();
    b.bind.sh(&format!("ip link add eth1 type veth peer name eth0 netns {}", attacker.tid()));
    b.bind.sh("ip addr add 198.51.100.1/24 dev eth1 && ip link set eth1 up");
    attacker.sh("ip addr add 198.51.100.7/24 dev eth0 && ip link set eth0 up");
    // Most distributions turn on rp_filter, which drops packets from an address without a route.
    attacker.sh("ip route add 192.0.2.0/24 via 198.51.100.1");
    b.bind.sh("sysctl -qw net.ipv4.ip_forward=1");
    a.bind.sh("ip route add 198.51.100.0/24 via 192.0.2.2");
    let via: SocketAddrV4 = "198.51.100.7:51820".parse().unwrap();
    let wire = attacker.run(|| UdpSocket::bind("0.0.0.0:51820").unwrap());
    engine.set_peers(&a.id, vec![b.as_peer(via, true)]).unwrap();
    let mut message = [0; 2048];
    wire.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    // b replies to a's configured endpoint, so the session works although a's messages come from the attacker.
    eventually("a has a session", || {
        // Forward every message, because `a` ignores the response to an initiation once it has sent a newer one.
        while let Ok(length) = wire.recv(&mut message) {
            wire.send_to(&message[..length], "198.51.100.1:51820").unwrap();
        }
        a.state(&engine).peers[&b.key()].last_handshake.is_some()
    });
    assert_eq!(b.state(&engine).peers[&a.key()].endpoint, a.endpoint());
    assert_eq!(a.state(&engine).peers[&b.key()].endpoint, via);
}

#[test]
fn a_removed_peer_can_be_added_again() {
    let mut engine = sharded();
    let (a, b) = pair(&mut engine, LARGE);
    assert!(a.pings("10.240.0.2", ""));
    engine.remove_peers(&b.id, vec![a.key()]);
    assert!(!a.pings("10.240.0.2", "-W 1"));
    assert_eq!(b.state(&engine).peers.len(), 0);
    b.knows(&engine, &a, false);
    eventually("traffic passes again", || a.pings("10.240.0.2", "-W 1"));
}

#[test]
fn an_interface_can_be_added_only_once() {
    let mut engine = sharded();
    let (a, _b) = pair(&mut engine, LARGE);
    let udp: OwnedFd = a.bind.run(|| UdpSocket::bind("0.0.0.0:0").unwrap()).into();
    let (tun, udp) = (Arc::new(a.bind.run(|| open_tun("wg9", Framing::VnetHeader).unwrap())), Arc::new(udp));
    let again = Interface { tun, udp, config: a.config() };
    std::assert_matches!(engine.add("m1", again, vec![]), Err(EngineError::Exists(_)));
    assert!(a.pings("10.240.0.2", ""), "the existing interface still works");
}

#[test]
fn unknown_interfaces_are_errors() {
    let engine = sharded();
    let b = Member::new(2);
    let unknown = engine.set_peers("m9", vec![b.as_peer(b.endpoint(), false)]);
    std::assert_matches!(unknown, Err(EngineError::NoInterface(_)));
    assert!(engine.observe("m9").is_none());
}

#[test]
fn removing_an_interface_removes_its_tun_device() {
    let mut engine = sharded();
    let (a, _b) = pair(&mut engine, LARGE);
    engine.remove("m1");
    assert!(engine.observe("m1").is_none());
    assert!(!a.app.try_sh("ip link show wg0").0);
}

#[test]
fn tun_devices_need_a_valid_name() {
    for name in ["", "sixteen-bytes-xx", "a\0b"] {
        assert!(open_tun(name, Framing::VnetHeader).is_err());
    }
}

#[test]
fn an_interface_stays_on_its_thread() {
    let mut engine = Engine::start().unwrap();
    let mut born = Vec::new();
    // Number of threads, interfaces to remove, and expected thread of the next interface.
    let steps: [(usize, &[u8], usize); 9] = [
        (1, &[], 0),
        (1, &[], 0),
        (2, &[], 1),
        (2, &[], 1),
        (3, &[], 2),
        (1, &[], 0),
        (0, &[], 0),
        (3, &[3, 4], 1),
        (3, &[1, 2, 6, 7], 0),
    ];
    for (number, (threads, gone, thread)) in (1..).zip(steps) {
        engine.set_threads(threads).unwrap();
        gone.iter().for_each(|number| engine.remove(&format!("m{number}")));
        born.retain(|(member, _): &(Member, usize)| engine.thread_of(&member.id).is_some());
        let member = Member::new(number);
        member.serve(&mut engine, Framing::VnetHeader);
        born.push((member, thread));
        for (member, thread) in &born {
            assert_eq!(engine.thread_of(&member.id), Some(*thread), "{} at step {number}", member.id);
            assert!(engine.observe(&member.id).is_some());
        }
    }
}

#[test]
fn a_removed_namespace_does_not_stop_other_interfaces() {
    let mut engine = sharded();
    let (a, b) = pair(&mut engine, LARGE);
    assert!(a.pings("10.240.0.2", ""));
    let (c, id) = (Member::new(3), "m3");
    c.serve(&mut engine, Framing::VnetHeader);
    let Member { app, bind, .. } = c;
    drop(app);
    assert!(engine.observe(id).is_some());
    eventually("the other interfaces still work", || a.pings("10.240.0.2", ""));
    engine.set_peers(id, vec![b.as_peer(b.endpoint(), true)]).unwrap();
    engine.remove(id);
    drop(bind);
    assert!(b.pings("10.240.0.1", ""));
}

#[test]
fn the_engine_interoperates_with_wireguard_go() {
    support::needs::need(&["wg", "wireguard-go"]);
    let mut engine = sharded();
    let (a, b) = (Member::new(1), Member::new(2));
    join(&a.bind, "192.0.2.1/24", &b.bind, "192.0.2.2/24");
    a.serve(&mut engine, Framing::VnetHeader);
    a.knows(&engine, &b, false);

    let name = format!("wgo{}", std::process::id());
    let started =
        b.bind.try_sh(&format!("command -v wireguard-go wg && wireguard-go {name} >/dev/null 2>&1"));
    assert!(
        started.0,
        "wireguard-go failed to start (apt-get install wireguard-go wireguard-tools): {}",
        started.1
    );
    let base64 = |key: [u8; 32]| {
        use base64::Engine as _;
        base64::engine::general_purpose::STANDARD.encode(key)
    };
    let (private, peer) = (base64(b.private_key().0), base64(a.key().0));
    b.bind.sh(&format!(
        "echo {private} > /tmp/{name}.key
         wg set {name} private-key /tmp/{name}.key listen-port 51820 peer {peer} \
            endpoint 192.0.2.1:51820 allowed-ips 10.240.0.1/32
         rm /tmp/{name}.key
         ip addr add 10.240.0.2/32 dev {name}; ip link set {name} mtu {MTU} up
         ip route add 10.240.0.0/22 dev {name} src 10.240.0.2"
    ));
    assert!(a.pings("10.240.0.2", ""), "wireguard-go responds");
    assert!(a.pings("10.240.0.2", "-s 8000"));
    // The engine's batches must reach wireguard-go as individual datagrams with complete checksums.
    passes(&b.bind, &a.app, "10.240.0.1:80", 20_000_000);
    engine.remove_peers(&a.id, vec![b.key()]);
    a.knows(&engine, &b, false);
    eventually("the engine responds after losing its session", || {
        b.bind.try_sh("ping -n -c 1 -W 1 10.240.0.1").0
    });
    // Deleting the device ends wireguard-go.
    b.bind.sh(&format!("ip link del {name}"));
}
