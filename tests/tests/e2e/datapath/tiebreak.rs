//! The tiebreak under faults. `kernel_wireguard` tests it without any.

use std::fs;
use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;

use rustix::process::Signal;
use tests::checks::findings::break_and_undo;
use tests::ids::{AP, PN};
use tests::netns::Netns;
use tests::underlay::internet::wait_for_path;
use tests::underlay::line::{Line, LineShape};
use tests::underlay::topology::deny_by_default;
use tests::workloads::first_calls::FirstCaller;
use tests::{Host, Lab, eventually, seconds, want};

const FINDING: &str = "tiebreak-missing";
const MODPROBE_FILE: &str = "/etc/modprobe.d/tiebreak.conf";

/// Two hosts with a round trip of 20 ms. Each caller on `a` has a first call with each one on `b`.
struct TwoHosts {
    on_a: Vec<FirstCaller>,
    on_b: Vec<FirstCaller>,
    _line: Line,
    a: Host,
    b: Host,
    _lab: Lab,
}

impl TwoHosts {
    fn new(name: &str, callers_on_a: usize) -> TwoHosts {
        let lab = Lab::new(name);
        let mut hosts = lab.region(&["a", "b"]);
        let a = hosts.remove(0);
        let b = hosts.remove(0);

        let on_a = Vec::from_iter((0..callers_on_a).map(|number| FirstCaller::attach(&a, number)));
        let on_b = Vec::from_iter((0..4).map(|number| FirstCaller::attach(&b, number)));
        let line = Line::insert(lab.underlay(), 1, LineShape { delay_ms: 10, ..LineShape::default() });
        TwoHosts { on_a, on_b, _line: line, a, b, _lab: lab }
    }

    /// Checks that no first call of this caller on `a` waits for WireGuard's second attempt.
    #[track_caller]
    fn assert_no_wait(&self, caller: usize, case: &str) {
        let times = Vec::from_iter(self.on_b.iter().filter_map(|other| self.on_a[caller].meet(other)));
        eprintln!("{case}: {times:.0?}");
        assert!(times.len() >= 2, "{case}: too many pairs had met before");
        assert!(times.iter().all(|time| *time < seconds(4)), "{case}");
    }
}

fn network(host: &Host) -> Netns {
    host.inner(&format!("net-{PN}"))
}

/// The packets that wait for the host's agent.
fn queued_packets(host: &Host) -> usize {
    let queues = network(host).run("cat /proc/net/netfilter/nfnetlink_queue");
    queues.split_whitespace().nth(2).expect("the queue is bound").parse().unwrap()
}

/// Sends more initiations between two members of one host than the queue holds.
fn flood_queue(first: &FirstCaller, second: &FirstCaller) {
    const INITIATION: [u8; 4] = [1, 0, 0, 0];
    let forth = first.binding().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let back = second.binding().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let to_second = first.endpoint_of(second);
    let to_first = second.endpoint_of(first);

    for socket in [&forth, &back] {
        // A queued packet counts against its sender's buffer.
        rustix::net::sockopt::set_socket_send_buffer_size_force(socket, 1 << 24).unwrap();
    }
    for _ in 0..1000 {
        forth.send_to(&INITIATION, to_second).unwrap();
        back.send_to(&INITIATION, to_first).unwrap();
    }
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel KERNEL=oldest SUITES=tiebreak"]
fn one_working_agent_is_enough() {
    let hosts = TwoHosts::new("tiebreak-agents", 5);

    hosts.a.signal_agent(Signal::STOP);
    hosts.assert_no_wait(0, "a frozen agent");
    flood_queue(&hosts.on_a[0], &hosts.on_a[1]);
    assert!(queued_packets(&hosts.a) > 100);
    hosts.assert_no_wait(1, "a full queue");
    hosts.a.signal_agent(Signal::CONT);
    eventually(seconds(5), "the queue is empty", || want(queued_packets(&hosts.a) == 0, "packets wait"));

    hosts.b.kill_agent();
    hosts.assert_no_wait(2, "a dead agent, beside one whose queue was full");

    hosts.a.netns().run("nft flush ruleset");
    network(&hosts.a).run("nft flush ruleset");
    hosts.assert_no_wait(3, "a flushed firewall");

    hosts.a.kill_agent();
    let mut control = hosts.on_b.iter().filter_map(|other| hosts.on_a[4].meet(other));
    assert!(control.any(|time| time > seconds(4)), "no handshakes cross, even without a tiebreak");
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e-kernel KERNEL=oldest SUITES=tiebreak"]
fn it_copes_with_lost_initiations_and_links_and_ends_with_the_network() {
    let hosts = TwoHosts::new("tiebreak-paths", 3);

    // After both bridges have seen them.
    hosts.on_a[1].binding().run(
        "nft add table ip loss ; add chain ip loss in { type filter hook input priority 0 ; } ; \
         add rule ip loss in meta l4proto udp @th,64,32 0x01000000 drop",
    );
    hosts.assert_no_wait(1, "initiations that are lost in one direction");

    deny_by_default(hosts.b.netns(), &[7946]);
    wait_for_path(&hosts.a, &hosts.b, "direct", seconds(30));
    wait_for_path(&hosts.b, &hosts.a, "direct", seconds(30));
    let endpoint = hosts.on_a[0].endpoint_of(&hosts.on_b[0]);
    eventually(seconds(10), "both kernels use the link", || {
        let ping = hosts.on_a[0].binding().try_run(&format!("ping -c 1 -W 1 {}", endpoint.ip()));
        want(ping.status.success(), ping)
    });
    hosts.assert_no_wait(2, "a link");

    let former = fs::File::open(network(&hosts.a).path()).unwrap();
    let former_network = Netns::at(format!("/proc/{}/fd/{}", std::process::id(), former.as_raw_fd()));
    for caller in &hosts.on_a {
        caller.container().detach(PN).ok();
    }
    eventually(seconds(10), "the agent has closed the queue's socket", || {
        let tables = former_network.run("nft list tables");
        want(tables.is_empty(), tables)
    });
}

/// Forbids a module, as a hardening guide would, and starts the agent without it.
fn restart_without_module(host: &Host, module: &str) {
    host.stop_agent();
    fs::create_dir_all("/etc/modprobe.d").unwrap();
    fs::write(MODPROBE_FILE, format!("install {module} /bin/false\n")).unwrap();

    eventually(seconds(10), "the module is unloaded", || {
        let removal = host.run("rmmod", &[module]);
        want(removal.code == 0, removal)
    });
    host.restart_agent();
}

#[test]
#[ignore = "unloads modules of a virtual machine: make e2e-kernel KERNEL=oldest SUITES=tiebreak"]
fn a_missing_module_is_reported_until_the_advice_is_followed() {
    assert!(std::env::var_os("WARREN_TEST_OWN_MACHINE").is_some(), "this machine must keep its modules");

    let lab = Lab::new("tiebreak-modules");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let (client, _) = host.web();
    let server = host.container("server");
    let address = server.join(PN, AP, "web").address;

    for module in ["nft_queue", "nfnetlink_queue"] {
        break_and_undo(
            host,
            (FINDING, module),
            seconds(60),
            || restart_without_module(host, module),
            |()| {
                assert!(client.ping(address, 56));
                eprintln!("{}", host.warren(&["status", "--check"]).ok().stdout);
                fs::remove_file(MODPROBE_FILE).unwrap();
            },
        );
        assert_eq!(queued_packets(host), 0);
    }

    break_and_undo(
        host,
        (FINDING, "userspace"),
        seconds(60),
        || restart_without_module(host, "nft_queue"),
        |()| {
            host.stop_agent();
            host.set("wireguard.backend", "userspace").restart_agent();
        },
    );
    fs::remove_file(MODPROBE_FILE).unwrap();
    eventually(seconds(30), "the engine carries packets", || want(client.ping(address, 56), "no reply"));
}
