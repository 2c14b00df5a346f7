//! Checks the claims about attackers in docs/security.md that no feature test covers.

use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::process::CommandExt as _;

use rustix::process::Signal;
use tests::ids::{AP, AP2, PN, PN2, name};
use tests::underlay::forge::{send_raw, send_vxlan, vni};
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::sniffer::{Frame, Kind, Sniffer};
use tests::underlay::topology::Nat;
use tests::{Attached, Container, Host, Lab, Outcome, eventually, patience, process, seconds, want};

const PORT: u16 = 8080;
const SECRET: &[u8] = b"only its receiver may read this";
const ROOT: u32 = 0;
const NOBODY: u32 = 65_534;
/// Combined length of the Ethernet, IPv4 and UDP headers.
const HEADERS: usize = 14 + 20 + 8;
const VXLAN_HEADER: usize = 8;

#[track_caller]
fn reaches(from: &Container, to: Ipv4Addr) {
    eventually(seconds(10), &format!("{} reaches {to}", from.name()), || {
        want(from.ping(to, 56), "no answer")
    });
}

fn listen(container: &Container) -> UdpSocket {
    let socket = container.netns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))).unwrap();
    socket.set_read_timeout(Some(patience(seconds(2)))).unwrap();
    socket
}

fn send(from: &Container, to: Ipv4Addr, bytes: &[u8]) {
    from.netns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.send_to(bytes, (to, PORT))).unwrap();
}

fn receive(socket: &UdpSocket) -> Option<Vec<u8>> {
    let mut buffer = [0; 2048];
    socket.recv(&mut buffer).ok().map(|length| buffer[..length].to_vec())
}

fn saw_secret(sniffer: Sniffer) -> bool {
    sniffer.stop().iter().any(|frame| frame.contains(SECRET))
}

#[test]
fn a_member_reaches_ports_that_were_not_published() {
    let lab = Lab::new("ports");
    let hosts = lab.region(&["a", "b"]);
    let ((victim, member), attacker) = (hosts[0].web(), hosts[1].container("attacker"));
    attacker.join(PN, AP2, "web");
    reaches(&attacker, member.address);
    for port in [22, 53, 5432, 51_820, 65_535] {
        let _echo = victim.echo(port);
        assert_eq!(attacker.ask_tcp(member.address, port).unwrap(), victim.name());
        assert_eq!(attacker.ask_udp(member.address, port, 64).unwrap(), victim.name());
    }
}

#[test]
fn a_container_cannot_capture_the_traffic_of_others() {
    let lab = Lab::new("capture");
    let hosts = lab.region(&["a", "b"]);
    let ((victim, member), (far, _)) = (hosts[0].web(), hosts[1].web());
    let (near, attacker) = (hosts[0].container("near"), hosts[0].container("attacker"));
    let sender = near.join(PN, AP, "web");
    let own = attacker.join(PN, AP2, "web");
    for link in ["eth0", &own.ifname] {
        attacker.netns().run(&format!("ip link set {link} promisc on"));
        attacker.netns().run(&format!("ip address add {}/32 dev {link}", member.address));
    }
    // A learning switch would now send the victim's traffic to the attacker.
    attacker.netns().try_run(&format!("ping -c 1 -W 1 -I {} {}", member.address, sender.address));
    let [control, capture] = [&victim, &attacker].map(|container| Sniffer::start(container.netns(), None));
    let socket = listen(&victim);
    for sender in [&near, &far] {
        reaches(sender, member.address);
        send(sender, member.address, SECRET);
        assert_eq!(receive(&socket).unwrap(), SECRET);
    }
    assert!(saw_secret(control));
    assert!(!saw_secret(capture));
}

#[test]
fn a_container_removes_its_own_guard_and_no_other() {
    let lab = Lab::new("guard");
    let hosts = lab.region(&["a"]);
    let [attacker, other, neighbour] =
        ["attacker", "other", "neighbour"].map(|name| hosts[0].container(name));
    let addresses = [&attacker, &other].map(|container| {
        let address = container.join(PN, AP, "web").address;
        neighbour.netns().run(&format!("ip route add {address} via {}", container.docker_address()));
        address
    });
    let reached = || addresses.map(|address| neighbour.ping(address, 56));
    assert_eq!(reached(), [false, false]);
    // Suspend the agent, so that its audit cannot restore the rules during the check.
    hosts[0].signal_agent(Signal::STOP);
    attacker.netns().run("nft flush ruleset");
    assert_eq!(reached(), [true, false]);
}

#[test]
fn a_container_in_two_networks_passes_packets_on_only_under_its_own_address() {
    let lab = Lab::new("router");
    let hosts = lab.region(&["a"]);
    hosts[0].warren(&["network", "create", PN2, "--subnet", "10.241.0.0/24"]).ok();
    let [sender, router, receiver] = ["sender", "router", "receiver"].map(|name| hosts[0].container(name));
    sender.join(PN, AP, "web");
    let [near, far] = [PN, PN2].map(|network| router.join(network, AP, "web"));
    let to = receiver.join(PN2, AP, "web").address;
    reaches(&sender, near.address);
    reaches(&router, to);
    // Suspend the agent, so that its audit cannot restore the guard.
    hosts[0].signal_agent(Signal::STOP);
    router.netns().run("nft flush ruleset");
    router.netns().sysctl("net/ipv4/ip_forward", "1");
    let translate = |hook: &str, rule: &str| {
        let chain = format!("chain {hook} {{ type nat hook {hook} priority 0 ; {rule} ; }}");
        router.netns().run(&format!("nft table ip router {{ {chain} ; }}"));
    };

    translate("prerouting", &format!("dnat to {to}"));
    let socket = listen(&receiver);
    let (routed, arrived) =
        (Sniffer::start(router.netns(), Some(&far.ifname)), Sniffer::start(receiver.netns(), None));
    send(&sender, near.address, SECRET);
    assert_eq!(receive(&socket), None);
    assert!(saw_secret(routed) && !saw_secret(arrived));

    translate("postrouting", "masquerade");
    send(&sender, near.address, SECRET);
    assert_eq!(socket.recv_from(&mut [0; 64]).unwrap().1.ip(), far.address);
}

#[test]
fn rules_hide_no_names() {
    let lab = Lab::new("denied");
    let hosts = lab.region(&["a"]);
    hosts[0].make_issuer();
    hosts[0].warren(&["network", "create", "shop", "--rules", "enforce"]).ok();
    let [client, server] = ["job", "db"].map(|name| hosts[0].container(name));
    let _echo = server.echo(PORT);
    let address = server.join("shop", "db", "web").address;
    client.join("shop", "job", "web");
    eventually(seconds(5), "the name resolves", || {
        let addresses = client.addresses("db");
        want(addresses == [address], addresses)
    });
    client.ask_tcp(address, PORT).unwrap_err();
}

/// Runs a shell command on a host as a user.
fn run_as(user: u32, host: &Host, line: &str) -> Outcome {
    let output = host.netns().enter(|| {
        let mut shell = process::command("sh", process::Place::Here);
        shell.args(["-c", line]).env("LC_ALL", "C").current_dir("/").uid(user).gid(user).output()
    });
    Outcome::of(line.to_owned(), &output.unwrap())
}

#[test]
fn a_local_user_reads_metrics_and_reaches_no_socket_key_or_process() {
    process::need(&["curl"]);
    let lab = Lab::new("local-user");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let (_container, member) = host.web();
    for (path, shown) in [("metrics", PN), ("", "<html")] {
        let page = run_as(NOBODY, host, &format!("curl -sf --noproxy '*' http://127.0.0.1:9479/{path}"));
        assert!(page.ok().stdout.contains(shown), "{page:?}");
    }

    let (dir, region) = (host.dir().display(), lab.dir().join("region"));
    // Control: the lab's own directories are world-readable.
    run_as(NOBODY, host, &format!("ls {dir}")).ok();
    let wireguard = Some(tests::host::wg_socket(&member.member)).filter(|socket| socket.exists());
    let attacks = [
        format!("curl -sf --unix-socket {dir}/run/warren.sock http://localhost/v1/status"),
        format!("curl -sf --unix-socket {dir}/run/docker.sock -X POST http://localhost/Plugin.Activate"),
        // Connecting to a socket requires write permission.
        format!("test -w {dir}/run/engine.sock"),
        format!("cat {dir}/state/members/{}.json", member.member),
        format!("cat {}/a.key", region.display()),
        format!("cat {}/ca.key", region.display()),
        format!("kill -0 {}", host.agent_pid()),
    ];
    for attack in attacks.into_iter().chain(wireguard.map(|socket| format!("test -w {}", socket.display()))) {
        run_as(ROOT, host, &attack).ok();
        assert_ne!(run_as(NOBODY, host, &attack).code, 0, "{attack}");
    }
}

#[test]
fn the_underlay_sees_and_delays_a_packet_but_cannot_change_or_repeat_it() {
    let lab = Lab::new("tamper");
    let hosts = lab.region_without_links(&["a", "b"]);
    let ((sender, from), (receiver, to)) = (hosts[0].web(), hosts[1].web());
    let (attacker, vni) = (lab.host("attacker"), vni(&hosts[1], PN));
    reaches(&sender, to.address);
    let (socket, message) = (listen(&receiver), SECRET.repeat(20));

    let wire = Sniffer::start(lab.underlay(), None);
    let filter = "chain in { type filter hook input priority 0; udp dport 4789 drop; }";
    hosts[1].run("nft", &[&format!("table inet attacker {{ {filter}; }}")]).ok();
    send(&sender, to.address, &message);
    assert_eq!(receive(&socket), None, "the packet is dropped");
    hosts[1].netns().run("nft delete table inet attacker");
    let is_message =
        |frame: &Frame| matches!(frame.kind(), Kind::Wireguard(_)) && frame.0.len() > message.len();
    let held = Frame(wire.stop().into_iter().find(is_message).unwrap().0.split_off(HEADERS + VXLAN_HEADER));
    only_the_original_arrives(held, &message, (&from, &to), &receiver, |frame| {
        send_vxlan(attacker.netns(), hosts[1].address(), vni, frame);
        receive(&socket)
    });
}

/// Checks that a frame which was held back shows its addresses but not its message, and arrives only unchanged and once.
fn only_the_original_arrives(
    mut held: Frame,
    message: &[u8],
    (from, to): (&Attached, &Attached),
    receiver: &Container,
    deliver: impl Fn(&[u8]) -> Option<Vec<u8>>,
) {
    assert_eq!(held.ipv4().map(|(from, to, _)| (from, to)), Some((from.address, to.address)));
    assert!(!held.contains(SECRET));

    // Clear the UDP checksum, so that only WireGuard can detect the tampering.
    held.0[HEADERS - 2..HEADERS].fill(0);
    let inside = Sniffer::start(receiver.netns(), Some(&to.ifname));
    let mut changed = held.0.clone();
    changed[message.len() / 2] ^= 1;
    assert_eq!(deliver(&changed), None);
    assert!(!saw_secret(inside), "a changed packet does not reach the interface");
    assert_eq!(deliver(&held.0), Some(message.to_vec()), "the original arrives late");
    assert_eq!(deliver(&held.0), None, "the replayed packet is dropped");
}

/// A relay gets exactly the frames that the sender's agent reads from `link0`, so the test takes and inserts them there.
#[test]
fn a_relayed_packet_can_be_delayed_but_not_read_changed_or_repeated() {
    let lab = Lab::new("relayed");
    let internet = Internet::new(&lab);
    let remote = |name| internet.remote(name, &internet.site(Nat::Random, false));
    let hosts = [internet.public("relay"), remote("x"), remote("y")];
    tests::lab::start(&hosts);
    let [_, x, y] = &hosts;
    let ((sender, from), (receiver, to)) = (x.web(), y.web());
    wait_for_path(x, y, "relay", seconds(30));
    reaches(&sender, to.address);
    let (socket, message) = (listen(&receiver), SECRET.repeat(20));
    let (entry, binding) = (x.inner(&format!("net-{PN}")), y.inner(&format!("bind-{}", to.member)));
    let is_message = |frame: &Frame| frame.0.len() > message.len();

    let link = Sniffer::start(&entry, Some("link0"));
    binding.run("nft table inet hold { chain in { type filter hook input priority 0 ; policy drop ; } ; }");
    send(&sender, to.address, &message);
    assert_eq!(receive(&socket), None, "the packet is dropped");
    binding.run("nft delete table inet hold");
    let held = link.stop().into_iter().find(is_message).unwrap();
    only_the_original_arrives(held, &message, (&from, &to), &receiver, |frame| {
        let arrived = Sniffer::start(&binding, Some("eth0"));
        send_raw(&entry, "link0", frame);
        let received = receive(&socket);
        assert!(arrived.stop().iter().any(|seen| seen.contains(&frame[HEADERS..])), "the relay passes it on");
        received
    });
}

#[test]
fn a_host_sees_every_network_and_joins_any_app() {
    let lab = Lab::new("insider");
    let hosts = lab.region(&["a", "attacker"]);
    let (victim, member) = hosts[0].web();
    eventually(seconds(5), "the attacker sees the members of a network that it has not joined", || {
        let members = hosts[1].members();
        want(members.iter().any(|row| row["network"] == PN && row["app"] == AP), members)
    });
    let (intruder, own) = hosts[1].web();
    reaches(&intruder, member.address);
    eventually(seconds(5), "the app's name resolves to the intruder", || {
        let addresses = victim.addresses(&name(AP, PN));
        want(addresses.contains(&own.address.into()), addresses)
    });
    let (capture, socket) = (Sniffer::start(intruder.netns(), None), listen(&intruder));
    send(&victim, own.address, SECRET);
    assert!(receive(&socket).is_some() && saw_secret(capture));
    for (setting, stable_addresses) in [("on", 1), ("off", 0)] {
        hosts[1].warren(&["network", "update", PN, "--balance", setting]).ok();
        eventually(seconds(10), "the other host follows the setting", || {
            let addresses = victim.addresses(&format!("any.{}", member.names[1]));
            want(addresses.len() == stable_addresses, addresses)
        });
    }
    run_as(ROOT, &hosts[1], &format!("grep -r private_key {}/state/members", hosts[1].dir().display())).ok();
}

#[test]
fn a_host_that_ignores_its_revocation_keeps_its_tables_but_is_cut_off() {
    let lab = Lab::new("expelled");
    let hosts = lab.region(&["a", "b", "revoked"]);
    let [a, b, revoked] = &hosts[..] else { unreachable!() };
    let ((victim, member), (attacker, _)) = (b.web(), revoked.web());
    reaches(&attacker, member.address);
    // Suspend the agent: once revoked, an honest agent would remove the other hosts' members from its kernel.
    revoked.signal_agent(Signal::STOP);
    let socket = listen(&victim);
    let arrives = || {
        send(&attacker, member.address, SECRET);
        receive(&socket).is_some()
    };
    eventually(seconds(20), "the attacker's host is declared dead", || {
        let rows = b.warren(&["hosts", "-o", "json"]).rows();
        want(rows.iter().any(|row| row["host"] == "revoked" && row["liveness"] == "dead"), rows)
    });
    assert!(arrives(), "packets from a dead host still arrive");
    a.warren(&["region", "revoke", "revoked", "--dir", &lab.dir().join("region").display().to_string()]).ok();
    eventually(seconds(5), "the attacker's packets are dropped", || want(!arrives(), "a packet arrived"));
    let table = revoked.inner(&format!("net-{PN}")).run("bridge fdb show");
    assert!(table.contains(&member.mac), "{table}");
}
