//! Containers that bypass the kernel's network stack. A packet socket stands in for gVisor, which does not start on every
//! kernel; `gvisor` has the real one.

use std::io::{ErrorKind, Read as _};
use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use tests::checks::findings::{break_and_undo, findings, wait_for_finding};
use tests::clients::http;
use tests::wait::pause;
use tests::{Host, Lab, Netns, eventually, seconds, want};

use crate::tables::shop::{App, PORT, prints, region};

const CUT_OFF: (&str, &str) = ("container-cut-off", "gVisor");
const PACKET_VNET_HDR: libc::c_int = 15;

/// Opens a socket that gets all packets of an interface, and sets these of its options to 1.
fn read_packets(netns: &Netns, ifname: &str, options: &[libc::c_int]) -> Socket {
    let socket = netns.enter(|| Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)).unwrap();
    // SAFETY: all zeroes are a valid address.
    let mut address: libc::sockaddr_ll = unsafe { std::mem::zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = (libc::ETH_P_ALL as u16).to_be();
    address.sll_ifindex = rustix::net::netdevice::name_to_index(&socket, ifname).unwrap().cast_signed();

    // SAFETY: the call reads as many bytes as `address` has.
    let bound =
        unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32) };
    assert_eq!(bound, 0);

    let value: libc::c_int = 1;
    for option in options {
        // SAFETY: the call reads the four bytes of `value`.
        let set = unsafe {
            libc::setsockopt(socket.as_raw_fd(), libc::SOL_PACKET, *option, (&raw const value).cast(), 4)
        };
        assert_eq!(set, 0, "option {option}");
    }
    socket
}

/// Takes an interface from the kernel, in the order of current versions of gVisor.
fn take(netns: &Netns, ifname: &str) -> Socket {
    netns.run(&format!("ip address flush dev {ifname}"));
    read_packets(netns, ifname, &[PACKET_VNET_HDR, libc::PACKET_FANOUT])
}

/// Empties the socket, and returns the number of packets that it had.
fn drain(mut socket: &Socket) -> usize {
    let mut count = 0;
    loop {
        match socket.read(&mut [0; 2048]) {
            Ok(_) => count += 1,
            Err(error) if error.kind() == ErrorKind::NetworkDown => {}
            Err(_) => return count,
        }
    }
}

fn wait_for_call(client: &App, server: &App) {
    eventually(seconds(30), "the client reaches the server by its name", || {
        let addresses = client.container.addresses(server.container.name());
        want(addresses == [server.attached.address], addresses)?;
        client.ask(server).map_err(|error| error.to_string())
    });
}

fn assert_nothing_arrives(client: &App, server: &App, socket: &Socket) {
    drain(socket);
    let sender = client.container.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    sender.send_to(b"datagram", (server.attached.address, PORT)).unwrap();
    pause(seconds(1));
    assert_eq!(drain(socket), 0);
}

#[test]
fn a_container_is_cut_off_for_as_long_as_it_bypasses_the_kernel() {
    let lab = Lab::new("bypass");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let server = App::start(a, "box", "box", "");
    let client = App::start(b, "client", "client", "");
    wait_for_call(&client, &server);

    break_and_undo(
        a,
        CUT_OFF,
        seconds(45),
        || take(server.container.netns(), "wg0"),
        |socket| {
            assert_nothing_arrives(&client, &server, &socket);
            eventually(seconds(10), "the name is gone", || {
                want(client.container.addresses("box").is_empty(), ())
            });
            assert_eq!(prints(b, "explain client box", "gVisor").code, 7);
            server.container.attach("shop", "box", &[]).refused(6, &["gVisor", "--network=host"]);

            a.kill_agent();
            a.restart_agent();
            wait_for_finding(a, CUT_OFF, seconds(10));
            assert_nothing_arrives(&client, &server, &socket);
        },
    );
    wait_for_call(&client, &server);
}

#[test]
fn a_running_sandbox_is_refused_but_a_sniffer_is_not() {
    let lab = Lab::new("sniffer");
    let [a] = &region(&lab, ["a"], "");
    let sandbox = a.container("sandbox");
    let _taken = take(sandbox.netns(), "eth0");
    sandbox.attach("shop", "sandbox", &[]).refused(6, &["container sandbox bypasses", "gVisor"]);

    let server = App::start(a, "box", "box", "");
    let client = App::start(a, "client", "client", "");
    let sniffer = read_packets(server.container.netns(), "wg0", &[libc::PACKET_FANOUT]);
    // Each of these makes the agent look at the container.
    server.container.netns().run("ip address flush dev eth0");
    a.kill_agent();
    a.restart_agent();

    wait_for_call(&client, &server);
    assert!(drain(&sniffer) > 0);
    assert_eq!(findings(a), []);
}

fn call_driver(host: &Host, method: &str, request: Value) -> Value {
    let stream = UnixStream::connect(host.dir().join("run/docker.sock")).unwrap();
    let body = request.to_string();
    let answer = http::ask(stream, "POST", &format!("/{method}"), "application/json", body.as_bytes());

    let answer = answer.unwrap().json();
    assert!(answer["Err"].is_null() && answer["Error"].is_null(), "{method}: {answer}");
    answer
}

/// Does Docker's part of an attach to `shop`, up to the move of the interface. Returns the member's address.
fn join_like_docker(host: &Host, sandbox: &Netns) -> String {
    let options = json!({ "network": "shop" });
    let pool = json!({ "AddressSpace": "warren", "Pool": "10.9.0.0/24", "Options": options });
    let pool_id = call_driver(host, "IpamDriver.RequestPool", pool.clone())["PoolID"].clone();
    let network = json!({ "NetworkID": "0a", "Options": { "com.docker.network.generic": options }, "IPv4Data": [pool] });
    call_driver(host, "NetworkDriver.CreateNetwork", network);

    let address =
        call_driver(host, "IpamDriver.RequestAddress", json!({ "PoolID": pool_id }))["Address"].clone();
    let endpoint = json!({
        "NetworkID": "0a",
        "EndpointID": "0b",
        "Interface": { "Address": address },
        "SandboxKey": sandbox.path(),
    });
    call_driver(host, "NetworkDriver.CreateEndpoint", endpoint.clone());
    let joined = call_driver(host, "NetworkDriver.Join", endpoint);

    let ifname = joined["InterfaceName"]["SrcName"].as_str().unwrap();
    host.netns().run(&format!("ip link set {ifname} netns {} name wg0 up", sandbox.path().display()));
    address.as_str().unwrap().to_owned()
}

/// Unlike runc, runsc leaves `lo` to Docker, which sets it up after the agent has opened its sockets.
#[test]
fn dockers_resolver_is_redirected_although_lo_was_down() {
    tests::process::need(&["dig"]);
    let lab = Lab::new("lo-down");
    let [a] = &region(&lab, ["a"], "--subnet 10.9.0.0/24");
    let server = App::start(a, "web", "web", "");
    let sandbox = a.bare_container("sandbox");

    let address = join_like_docker(a, sandbox.netns());
    sandbox.netns().run("ip link set lo up");
    sandbox.netns().run(&format!("ip address add {address} dev wg0"));
    sandbox.netns().run("ip route add 10.9.0.0/24 dev wg0");

    eventually(seconds(20), "the name resolves", || {
        let answer = sandbox.netns().try_run("dig +short +time=1 +tries=1 @127.0.0.11 web.shop.internal");
        want(String::from_utf8_lossy(&answer.stdout).trim() == server.attached.address.to_string(), answer)
    });
}

#[test]
fn a_sandbox_that_is_faster_than_the_agent_is_cut_off_too() {
    let lab = Lab::new("faster");
    let [a] = &region(&lab, ["a"], "--subnet 10.9.0.0/24");
    let sandbox = a.bare_container("sandbox");

    // The agent never sees the address and the route that Docker sets.
    join_like_docker(a, sandbox.netns());
    let _taken = take(sandbox.netns(), "wg0");

    wait_for_finding(a, CUT_OFF, seconds(20));
    let binding = a.inner(&format!("bind-{}", a.members()[0]["member"].as_str().unwrap()));
    assert!(binding.run("ip link show eth0").contains("state DOWN"));
}
