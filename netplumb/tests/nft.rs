//! Firewall rules in the kernel, and their effect on packets. Needs root and `nft` (apt-get install
//! nftables).

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

#[path = "support/patience.rs"]
mod patience;
mod support;
#[path = "support/veth.rs"]
mod veth;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use netplumb::engine::{Framing, open_tun};
use netplumb::nft::redirect::{Bypass, RedirectOwner};
use netplumb::nft::{self, NftError};
use netplumb::state::GuardRules;
use patience::patience;
use support::Netns;
use veth::join;

const LISTENER: &str = "127.240.0.53:61053";

fn rules() -> GuardRules {
    GuardRules {
        ifname: "wg0".to_owned(),
        address: "10.240.0.2".parse().unwrap(),
        subnet: "10.240.0.0/22".parse().unwrap(),
        address6: Some("fd00:0:0:1::2".parse().unwrap()),
        ula: Some("fd00:0:0:1::/64".parse().unwrap()),
        listener: LISTENER.parse().unwrap(),
    }
}

fn second() -> GuardRules {
    let address = "10.250.0.2".parse().unwrap();
    let subnet = "10.250.0.0/22".parse().unwrap();
    GuardRules { ifname: "wg1".to_owned(), address, subnet, address6: None, ula: None, ..rules() }
}

/// A network namespace that belongs to a user namespace of its own, as with `--userns-remap` or `--uidmap`.
fn in_user_namespace() -> Netns {
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--net", "sh", "-c", "echo; read line"]);
    let mut child = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let netns = std::fs::File::open(format!("/proc/{}/ns/net", child.id())).unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    Netns::entered_by(move || rustix::thread::move_into_link_name_space(netns.as_fd(), None))
}

fn install(netns: &Netns, member: &'static str, rules: GuardRules) {
    netns.run(move || nft::install(member, &rules)).unwrap();
}

fn observe(netns: &Netns) -> BTreeMap<String, GuardRules> {
    netns.run(nft::observe).unwrap()
}

fn expected(members: &[(&str, GuardRules)]) -> BTreeMap<String, GuardRules> {
    members.iter().map(|(member, rules)| ((*member).to_owned(), rules.clone())).collect()
}

#[test]
fn nft_lists_the_expected_rules() {
    let netns = Netns::new();
    install(&netns, "m1", rules());
    let listing = netns.sh("nft list table inet warren");
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let expected = r#"
        chain member-m1 {
            type filter hook prerouting priority raw; policy accept;
            iifname "wg0" accept
            iifname != "lo" ip daddr 10.240.0.2 drop
            iifname != "lo" ip saddr 10.240.0.0/22 drop
            iifname != "lo" ip6 daddr fd00:0:0:1::2 drop
            iifname != "lo" ip6 saddr fd00:0:0:1::/64 drop
        }
        chain dns {
            type filter hook output priority raw; policy accept;
            oifname != "lo" th dport != 53 accept
            ip daddr 127.240.0.53 udp dport 53 udp dport set 61053 notrack
            ip daddr 127.240.0.53 tcp dport 53 tcp dport set 61053 notrack
            ip saddr 127.240.0.53 udp sport 61053 udp sport set 53 notrack
            ip saddr 127.240.0.53 tcp sport 61053 tcp sport set 53 notrack
            meta nfproto ipv4 udp dport 53 @nh,160,16 . @nh,224,16 @queries update @dropped { @nh,160,16 . @nh,224,16 }
            meta nfproto ipv4 udp dport 53 @nh,160,16 . @nh,224,16 @queries drop
            meta nfproto ipv6 udp dport 53 @nh,320,16 . @nh,384,16 @queries update @dropped { @nh,320,16 . @nh,384,16 }
            meta nfproto ipv6 udp dport 53 @nh,320,16 . @nh,384,16 @queries drop
            ip daddr 127.240.0.53 udp dport 61053 @nh,160,16 . @nh,224,16 != @dropped update @queries { @nh,160,16 . @nh,224,16 }
            ip saddr 127.240.0.53 icmp type destination-unreachable"#;
    // Compare only part of the listing, because nft versions print the set and the rest of the last rule differently.
    assert!(words(&listing).contains(&words(expected)), "{listing}");
    netns.sh("(echo flush ruleset; nft list ruleset) | nft -f -");
}

#[test]
fn a_copy_of_a_query_reaches_another_name_server_only_while_the_listener_is_closed() {
    [Netns::new(), in_user_namespace()].iter().for_each(check_copies_of_queries);
}

fn check_copies_of_queries(netns: &Netns) {
    install(netns, "m1", rules());
    netns.run(|| {
        let [listener, _other, client] =
            [LISTENER, "127.0.0.9:53", "0.0.0.0:0"].map(|at| UdpSocket::bind(at).unwrap());
        let send = |id: &[u8], server: &str| client.send_to(id, (server, 53)).is_ok();
        assert!(send(b"01", "127.240.0.53") && !send(b"01", "127.0.0.9"));
        assert!(send(b"01", "127.240.0.53"), "a repeated query is not a copy");
        assert!(send(b"02", "127.0.0.9"), "a different query is not blocked");
        // Simulate a closed listener by connecting it to another address, so that it refuses the client. Closing the
        // socket is unreliable, because a child process of another test may hold a copy of it.
        listener.connect("127.0.0.9:9").unwrap();
        assert!(send(b"03", "127.240.0.53") && send(b"03", "127.0.0.9"));
        client.connect("127.240.0.53:53").unwrap();
        client.send(b"04").unwrap();
        assert_eq!(client.take_error().unwrap().unwrap().kind(), std::io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn removing_the_last_member_removes_the_table() {
    let netns = Netns::new();
    assert!(netns.run(nft::is_supported));
    assert_eq!(netns.sh("nft list tables"), "", "the probe leaves no rules");
    assert_eq!(observe(&netns), BTreeMap::new());
    netns.run(|| nft::remove("m1")).unwrap();

    install(&netns, "m1", rules());
    let once = netns.sh("nft list ruleset");
    install(&netns, "m1", rules());
    assert_eq!(netns.sh("nft list ruleset"), once);

    install(&netns, "m2", second());
    assert_eq!(observe(&netns), expected(&[("m1", rules()), ("m2", second())]));

    let moved = GuardRules { address: "10.240.0.9".parse().unwrap(), address6: None, ..rules() };
    install(&netns, "m1", moved.clone());
    assert_eq!(observe(&netns), expected(&[("m1", moved), ("m2", second())]));

    netns.run(|| nft::remove("m1")).unwrap();
    assert_eq!(observe(&netns), expected(&[("m2", second())]));
    netns.run(|| nft::remove("m1")).unwrap();
    netns.run(|| nft::remove("m2")).unwrap();
    assert_eq!(netns.sh("nft list ruleset"), "");
    netns.run(|| nft::remove("m2")).unwrap();
}

#[test]
fn changed_rules_are_detected_and_repaired() {
    let edits = [
        "nft flush ruleset",
        "nft flush chain inet warren member-m1",
        "nft flush chain inet warren dns",
        "nft insert rule inet warren member-m1 accept",
        "nft add rule inet warren dns udp dport 53 drop",
        "nft delete rule inet warren member-m1 handle $(nft -a list chain inet warren member-m1 | \
         sed -n 's/.*saddr 10.*handle //p')",
        "nft 'chain inet warren member-m1 { policy drop; }'",
        "nft 'flush chain inet warren dns; delete chain inet warren dns; add chain inet warren dns'",
        "nft 'flush chain inet warren member-m1; delete chain inet warren member-m1; \
         add chain inet warren member-m1 { type filter hook prerouting priority 10; }'",
        "nft 'add table inet warren { flags dormant; }'",
    ];
    for edit in edits {
        let netns = Netns::new();
        netns.sh("nft add table inet app");
        install(&netns, "m1", rules());
        assert_eq!(observe(&netns), expected(&[("m1", rules())]));

        netns.sh(edit);
        assert_eq!(observe(&netns), BTreeMap::new(), "{edit}");

        install(&netns, "m1", rules());
        assert_eq!(observe(&netns), expected(&[("m1", rules())]), "{edit}");
    }
}

#[test]
fn invalid_names_are_rejected() {
    let netns = Netns::new();
    let long = GuardRules { ifname: "sixteen-bytes-xx".to_owned(), ..rules() };
    std::assert_matches!(netns.run(move || nft::install("m1", &long)), Err(NftError::Name(_)));
    for member in [String::new(), "m".repeat(101), "m\0".to_owned()] {
        std::assert_matches!(netns.run(move || nft::install(&member, &rules())), Err(NftError::Name(_)));
    }
}

#[test]
fn rules_of_other_programs_are_ignored_and_kept() {
    let netns = Netns::new();
    netns.sh("nft 'table netdev app { chain in { type filter hook ingress device lo priority 0; }; }'");
    netns.sh("nft 'table inet app { set s { type ipv4_addr; }; chain in { \
              type filter hook input priority raw; ip saddr @s meta mark set 7 counter; }; }'");
    netns.sh("nft 'table ip warren { chain member-m9 { }; }'");
    let before = netns.sh("nft list ruleset");
    install(&netns, "m1", rules());
    assert_eq!(observe(&netns), expected(&[("m1", rules())]));
    netns.run(|| nft::remove("m1")).unwrap();
    assert_eq!(netns.sh("nft list ruleset"), before);
}

/// How long to wait for a datagram that must arrive. Success takes milliseconds, even with neighbour discovery.
const ARRIVES: Duration = Duration::from_secs(5);
/// How long to wait for a datagram that must not arrive.
const BLOCKED: Duration = Duration::from_millis(300);

/// Whether a datagram from `from` in `sender` arrives at `to` in `receiver` in time.
fn arrives(sender: &Netns, from: &str, receiver: &Netns, to: &str, timeout: Duration) -> bool {
    let (from, to): (IpAddr, IpAddr) = (from.parse().unwrap(), to.parse().unwrap());
    let socket = receiver.run(move || UdpSocket::bind((to, 7777)).unwrap());
    sender.run(move || {
        let socket = UdpSocket::bind((from, 0)).unwrap();
        socket.send_to(b"attack", (to, 7777)).unwrap();
    });
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket.recv(&mut [0; 16]).is_ok()
}

#[test]
fn a_neighbour_can_neither_reach_the_private_address_nor_forge_its_subnet() {
    [Netns::new(), in_user_namespace()].into_iter().for_each(check_guard);
}

fn check_guard(container: Netns) {
    let neighbour = Netns::new();
    join(&container, "172.31.9.1/24", &neighbour, "172.31.9.2/24");
    let _tun = container.run(|| open_tun("wg0", Framing::Plain).unwrap());
    container.sh("ip addr add 10.240.0.2/32 dev wg0; ip addr add fd00:0:0:1::2/128 dev wg0 nodad");
    container.sh("ip link set wg0 up; ip -6 addr add fd99::1/64 dev eth0 nodad");
    neighbour.sh("ip route add 10.240.0.2 via 172.31.9.1; ip -6 addr add fd99::2/64 dev eth0 nodad");
    neighbour.sh("ip -6 route add fd00:0:0:1::2 via fd99::1");
    neighbour.sh("ip addr add 10.240.0.12/32 dev lo; ip -6 addr add fd00:0:0:1::12/128 dev lo nodad");
    container.sh("sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth0.rp_filter=0");

    let attacks = [
        ("weak host", "172.31.9.2", "10.240.0.2"),
        ("forged source", "10.240.0.12", "172.31.9.1"),
        ("weak host, IPv6", "fd99::2", "fd00:0:0:1::2"),
        ("forged source, IPv6", "fd00:0:0:1::12", "fd99::1"),
    ];
    for (name, from, to) in attacks {
        assert!(arrives(&neighbour, from, &container, to, ARRIVES), "{name} must work without the rules");
    }
    install(&container, "m1", rules());
    for (name, from, to) in attacks {
        assert!(!arrives(&neighbour, from, &container, to, BLOCKED), "{name}");
    }
    for (name, from, to) in [
        ("the container itself", "10.240.0.2", "10.240.0.2"),
        ("the container itself, IPv6", "fd00:0:0:1::2", "fd00:0:0:1::2"),
    ] {
        assert!(arrives(&container, from, &container, to, ARRIVES), "{name}");
    }
    for (name, from, to) in [("IPv4", "172.31.9.2", "172.31.9.1"), ("IPv6", "fd99::2", "fd99::1")] {
        assert!(
            arrives(&neighbour, from, &container, to, ARRIVES),
            "the other network stays reachable over {name}"
        );
    }
}

/// Name of the server that answers a UDP query to `server`.
fn lookup_udp(server: &str) -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(patience(Duration::from_secs(2)))).unwrap();
    socket.connect(server).unwrap();
    socket.send(b"?").unwrap();
    let mut answer = [0; 64];
    let length = socket.recv(&mut answer).unwrap();
    String::from_utf8_lossy(&answer[..length]).into_owned()
}

/// Name of the server that answers a TCP query to `server`.
fn lookup_tcp(server: &str) -> String {
    let mut answer = String::new();
    let mut stream = TcpStream::connect(server).unwrap();
    stream.set_read_timeout(Some(patience(Duration::from_secs(2)))).unwrap();
    stream.write_all(b"?").unwrap();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// Answers UDP and TCP queries with `name` until the test ends.
fn serve(at: &str, name: &'static str) {
    let at: SocketAddr = at.parse().unwrap();
    let (udp, tcp) = (UdpSocket::bind(at).unwrap(), TcpListener::bind(at).unwrap());
    std::thread::spawn(move || {
        while let Ok((_, client)) = udp.recv_from(&mut [0; 64]) {
            udp.send_to(name.as_bytes(), client).unwrap();
        }
    });
    std::thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            stream.read_exact(&mut [0; 1]).unwrap();
            stream.write_all(name.as_bytes()).unwrap();
        }
    });
}

#[test]
fn the_dns_listener_answers_on_port_53_without_taking_it_from_the_app() {
    let netns = Netns::new();
    // Enables connection tracking, to check that DNS queries bypass it.
    netns.sh(
        "nft 'table inet app { chain out { type filter hook output priority 0; ct state new counter; }; }'",
    );
    netns.run(|| {
        serve(LISTENER, "warren");
        serve("0.0.0.0:53", "app");
    });
    install(&netns, "m1", rules());

    let tracked = || netns.sh("cat /proc/sys/net/netfilter/nf_conntrack_count");
    for _ in 0..20 {
        let answers = netns.run(|| (lookup_udp("127.240.0.53:53"), lookup_tcp("127.240.0.53:53")));
        assert_eq!(answers, ("warren".to_owned(), "warren".to_owned()));
    }
    assert_eq!(tracked().trim(), "0");
    let answers = netns.run(|| (lookup_udp("127.0.0.1:53"), lookup_tcp("127.0.0.1:53")));
    assert_eq!(answers, ("app".to_owned(), "app".to_owned()));
    assert_ne!(tracked().trim(), "0", "conntrack must be active for the check above");
}

#[test]
fn in_a_user_namespace_the_dns_listener_answers_through_nat_whose_rules_are_repaired() {
    support::rights::NAMESPACES.require();
    let netns = in_user_namespace();
    assert!(netns.run(nft::is_supported));
    netns.run(|| {
        serve(LISTENER, "warren");
        serve("0.0.0.0:53", "app");
    });
    for edit in [
        "nft flush chain inet warren dns-nat",
        "nft insert rule inet warren dns-nat accept",
        "nft 'flush chain inet warren dns-nat; delete chain inet warren dns-nat; add chain inet warren dns-nat'",
        "nft flush ruleset",
    ] {
        install(&netns, "m1", rules());
        assert_eq!(observe(&netns), expected(&[("m1", rules())]), "before {edit}");
        for (server, name) in [("127.240.0.53:53", "warren"), ("127.0.0.1:53", "app")] {
            assert_eq!(netns.run(move || [lookup_udp(server), lookup_tcp(server)]), [name; 2]);
        }
        netns.sh("(echo flush ruleset; nft list ruleset) | nft --check -f -");
        netns.sh(edit);
        assert_eq!(observe(&netns), BTreeMap::new(), "{edit}");
    }
}

/// Clients such as nginx send all their queries from one socket.
#[test]
fn a_socket_follows_the_redirect_as_it_begins_and_ends() {
    for netns in [Netns::new(), in_user_namespace()] {
        netns.sh("nft 'table inet docker { chain out { type nat hook output priority -100; \
                  ip daddr 127.0.0.11 udp dport 53 dnat ip to 127.0.0.11:5300; }; }'");
        netns.run(|| {
            serve("127.0.0.11:5300", "docker");
            serve("127.0.0.11:61053", "warren");
            let [client, relay] = ["127.0.0.1:0", "127.240.0.11:0"].map(|at| UdpSocket::bind(at).unwrap());
            let ask = |socket: &UdpSocket, port: u16| {
                let mut answer = [0; 6];
                socket.set_read_timeout(Some(patience(ARRIVES))).unwrap();
                socket.connect(("127.0.0.11", port)).unwrap();
                socket.send(b"?").and_then(|_| socket.recv(&mut answer)).map_or(*b"nobody", |_| answer)
            };
            let (mut owner, listener) = (RedirectOwner::open().unwrap(), "127.0.0.11:61053".parse().unwrap());
            let open = Bypass::Open { source: [127, 240, 0, 11].into(), lease: Duration::from_secs(600) };
            for _ in 0..2 {
                assert_eq!([ask(&client, 53), ask(&relay, 53)], [*b"docker"; 2]);
                owner.install(listener, open).unwrap();
                assert_eq!([ask(&client, 53), ask(&relay, 53)], [*b"warren", *b"docker"]);
                owner.install(listener, Bypass::Closed).unwrap();
                assert_eq!([ask(&client, 53), ask(&relay, 53)], [*b"warren"; 2]);
                assert_eq!(ask(&client, 5300), *b"nobody");
                owner.remove().unwrap();
            }
        });
    }
}
