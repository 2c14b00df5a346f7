//! The same socket operations have the same results with a container's own address, with a stable one, and through
//! `warren expose`. The guides list the intended differences.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tests::wait::pause;
use tests::{Container, Lab, Netns, eventually, patience, seconds, want};

use super::deploys::ALWAYS;
use super::shop::{App, PORT, region, stable, warren};

/// The two ends of one case. Each case has a port of its own.
struct Ends<'n> {
    client: &'n Netns,
    server: &'n Netns,
    to: SocketAddr,
    /// Whether the server is behind `warren expose`, which probes a new listener once before it accepts clients.
    is_exposed: bool,
}

impl Ends<'_> {
    fn listen(&self) -> io::Result<TcpListener> {
        self.server.enter(|| TcpListener::bind(("0.0.0.0", self.to.port())))
    }

    fn connect(&self) -> io::Result<(TcpStream, TcpStream)> {
        self.connect_with(|| TcpStream::connect_timeout(&self.to, patience(seconds(10))))
    }

    fn connect_with(
        &self,
        connect: impl Fn() -> io::Result<TcpStream> + Sync,
    ) -> io::Result<(TcpStream, TcpStream)> {
        let listener = self.listen()?;
        let client = if self.is_exposed {
            listener.accept()?;
            eventually(seconds(5), "the port opens after the probe", || {
                self.client.enter(&connect).map_err(|error| error.to_string())
            })
        } else {
            self.client.enter(&connect)?
        };
        let server = listener.accept()?.0;
        [&client, &server].iter().try_for_each(|end| end.set_read_timeout(Some(patience(seconds(10)))))?;
        Ok((client, server))
    }

    fn datagrams(&self) -> io::Result<(UdpSocket, UdpSocket)> {
        let client = self.client.enter(|| UdpSocket::bind("0.0.0.0:0"))?;
        let server = self.server.enter(|| UdpSocket::bind(("0.0.0.0", self.to.port())))?;
        [&client, &server].iter().try_for_each(|end| end.set_read_timeout(Some(patience(seconds(10)))))?;
        Ok((client, server))
    }
}

fn read(mut stream: &TcpStream) -> io::Result<String> {
    let mut text = String::new();
    stream.read_to_string(&mut text).map(|_| text)
}

fn answer((client, mut server): (TcpStream, TcpStream)) -> io::Result<String> {
    server.write_all(b"answer")?;
    drop(server);
    read(&client)
}

/// Longer than conntrack keeps a half-closed connection by default.
const LONG: Duration = seconds(65);

/// A name, the result with any address, and the operations.
type Case = (&'static str, Result<&'static str, ErrorKind>, fn(&Ends<'_>) -> io::Result<String>);

const CASES: &[Case] = &[
    ("a closed TCP port", Err(ErrorKind::ConnectionRefused), |ends| {
        ends.client.enter(|| TcpStream::connect_timeout(&ends.to, seconds(100))).map(|_| String::new())
    }),
    ("the addresses of both ends", Ok("true true"), |ends| {
        let (client, server) = ends.connect()?;
        Ok(format!("{} {}", client.peer_addr()? == ends.to, server.peer_addr()? == client.local_addr()?))
    }),
    ("an IPv6 socket with a mapped address", Ok("answer"), |ends| {
        let mapped: Ipv6Addr = format!("::ffff:{}", ends.to.ip()).parse().map_err(io::Error::other)?;
        answer(ends.connect_with(|| TcpStream::connect((mapped, ends.to.port())))?)
    }),
    ("a socket that is bound to the interface", Ok("answer"), |ends| {
        answer(ends.connect_with(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.bind_device(Some(b"wg0"))?;
            socket.connect(&ends.to.into()).map(|()| socket.into())
        })?)
    }),
    ("a late answer after the client's shutdown", Ok("answer"), |ends| {
        let pair = ends.connect()?;
        pair.0.shutdown(Shutdown::Write)?;
        pause(LONG);
        answer(pair)
    }),
    ("a late request after the server's shutdown", Ok("answer"), |ends| {
        let (client, server) = ends.connect()?;
        server.shutdown(Shutdown::Write)?;
        pause(LONG);
        answer((server, client))
    }),
    ("a reset by the server", Err(ErrorKind::ConnectionReset), |ends| {
        let (client, server) = ends.connect()?;
        SockRef::from(&server).set_linger(Some(Duration::ZERO))?;
        drop(server);
        read(&client)
    }),
    ("a client that reads late", Ok("8000000"), |ends| {
        let (client, mut server) = ends.connect()?;
        std::thread::scope(|scope| {
            scope.spawn(move || server.write_all(&vec![b'x'; 8_000_000]));
            pause(seconds(5));
            Ok(read(&client)?.len().to_string())
        })
    }),
    ("a segment far outside the window", Ok("answer"), |ends| {
        let pair = ends.connect()?;
        let (from, to) = (pair.1.local_addr()?, pair.1.peer_addr()?);
        ends.server.enter(|| stray_segment(from, to))?;
        // A reset from the client would be back by now.
        pause(patience(seconds(1)));
        answer(pair)
    }),
    ("a datagram in fragments, and its answer", Ok("9000 true"), |ends| {
        let ((client, server), mut buffer) = (ends.datagrams()?, [0; 10_000]);
        client.send_to(&[1; 9000], ends.to)?;
        let (length, from) = server.recv_from(&mut buffer)?;
        server.send_to(&buffer[..length], from)?;
        client.recv_from(&mut buffer).map(|(length, from)| format!("{length} {}", from == ends.to))
    }),
    ("an empty datagram, and an empty answer", Ok("0 0"), |ends| {
        let (client, server) = ends.datagrams()?;
        client.send_to(&[], ends.to)?;
        let (length, from) = server.recv_from(&mut [0; 1])?;
        server.send_to(&[], from)?;
        Ok(format!("{length} {}", client.recv(&mut [0; 1])?))
    }),
    ("a closed UDP port", Err(ErrorKind::ConnectionRefused), |ends| {
        let (client, _) = ends.datagrams()?;
        client.connect(ends.to)?;
        client.send(b"x").and_then(|_| client.recv(&mut [0; 1])).map(|_| String::new())
    }),
];

/// Sends ACKs with sequence numbers all around the circle, as from a retransmission that is very late.
fn stray_segment(from: SocketAddr, to: SocketAddr) -> io::Result<()> {
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (from, to) else {
        return Err(ErrorKind::Unsupported.into());
    };
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP))?;
    (0..4_u32).try_for_each(|quarter| {
        let ports = [from.port(), to.port()].map(u16::to_be_bytes).concat();
        let numbers = [quarter << 30, quarter << 30].map(u32::to_be_bytes).concat();
        let mut segment = [ports, numbers, vec![0x50, 0x10, 1, 0, 0, 0, 0, 0]].concat();
        let summed = [&from.ip().octets()[..], &to.ip().octets(), &[0, 6, 0, 20], &segment].concat();
        let sum: u32 = summed.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
        let sum = (sum & 0xffff) + (sum >> 16);
        segment[16..18].copy_from_slice(&(!(sum + (sum >> 16)) as u16).to_be_bytes());
        socket.send_to(&segment, &SocketAddr::from((*to.ip(), 0)).into()).map(drop)
    })
}

/// Returns a function that says whether a namespace has sent a reset to this port since.
fn count_resets(netns: &Netns, port: u16) -> impl Fn() -> bool {
    let table = format!(
        "add table inet resets; add chain inet resets out {{ type filter hook output priority -300; }}; add rule inet resets out tcp dport {port} tcp flags rst counter"
    );
    assert!(netns.command("nft").arg(table).status().unwrap().success());
    move || !netns.run("nft list table inet resets").contains("packets 0 ")
}

#[test]
fn socket_operations_have_the_same_results() {
    let lab = Lab::new("same");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let (client, server) =
        (App::start(a, "client", "client", ""), App::start(b, "one", "api", "--balance always"));
    let addresses = [server.attached.address, stable(&client.container, "api")];
    assert_eq!(client.ask(&server).unwrap(), "one");
    let (client, server) = (client.container.netns(), server.container.netns());
    let stray = CASES.iter().position(|case| case.0.contains("outside the window")).unwrap();
    let has_reset = count_resets(client, 4000 + 2 * stray as u16 + 1);
    let runs = CASES.iter().flat_map(|case| addresses.map(|address| (case, address))).zip(4000..);
    std::thread::scope(|scope| {
        for (((name, expected, run), address), port) in runs {
            scope.spawn(move || {
                let result = run(&Ends { client, server, to: (address, port).into(), is_exposed: false });
                assert_eq!(result.as_deref().map_err(io::Error::kind), *expected, "{name}, with {address}");
            });
        }
    });
    assert!(!has_reset(), "the stray segment has escaped the translation");
}

/// lima#5329, cli#6888, frp#3786, envoy#46613
#[test]
fn socket_operations_through_expose_differ_only_as_the_guide_says() {
    let lab = Lab::new("same-exposed");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let client = App::start(a, "client", "client", "").container;
    let ports = String::from_iter((4000..).take(CASES.len()).map(|port| format!(" {port} {port}/udp")));
    let _echo = tests::clients::traffic::Echo::serve(b.netns(), "b", PORT);
    warren(b, &format!("expose -d --network shop api {PORT}{ports}")).ok();
    let address = stable(&client, "api");
    // The name exists while its member is still joining. Connections wait meanwhile, but datagrams are lost.
    assert_eq!(client.ask_tcp(address, PORT).unwrap(), "b");

    std::thread::scope(|scope| {
        for ((name, usual, run), port) in CASES.iter().zip(4000..) {
            let expected = match *name {
                "the addresses of both ends" => Ok("true false"),
                "a closed UDP port" => Err(ErrorKind::WouldBlock),
                _ => *usual,
            };
            let ends = Ends {
                client: client.netns(),
                server: b.netns(),
                to: (address, port).into(),
                is_exposed: true,
            };
            scope.spawn(move || {
                assert_eq!(run(&ends).as_deref().map_err(io::Error::kind), expected, "{name}")
            });
        }
    });
}

#[test]
fn datagrams_for_an_app_without_containers_are_lost_silently() {
    let lab = Lab::new("same-udp");
    let [a] = &region(&lab, ["a"], "");
    let (client, _one) =
        (App::start(a, "client", "client", "").container, App::start(a, "one", "api", "--balance always"));
    let (api, socket) =
        (stable(&client, "api"), client.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap());
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    warren(a, "drain one").ok();
    // The client has a server on the same port, which must not get them either.
    for address in [Ipv4Addr::new(244, 1, 2, 3), api] {
        socket.connect((address, PORT)).unwrap();
        (0..3).for_each(|_| assert_eq!(socket.send(&[0; 16]).unwrap(), 16));
        assert_eq!(socket.recv(&mut [0; 16]).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
    warren(a, "drain one --off").ok();
    eventually(seconds(10), "the same flow reaches the container", || {
        socket.send(&[0; 16]).and_then(|_| socket.recv(&mut [0; 16])).map_err(|error| error.to_string())
    });
}

/// A namespace that routes everything through `gateway`.
fn behind(gateway: &Container, outside: &Container) {
    let (inner, outer) = (gateway.netns(), outside.netns());
    inner.run(&format!("ip link add tun0 type veth peer name vpn netns {}", outer.path().display()));
    for line in ["ip addr add 192.168.77.1/24 dev tun0", "ip link set tun0 up"] {
        inner.run(line);
    }
    for line in [
        "ip addr add 192.168.77.2/24 dev vpn",
        "ip link set vpn up",
        "ip route replace default via 192.168.77.1",
    ] {
        outer.run(line);
    }
    inner.sysctl("net/ipv4/ip_forward", "1");
}

#[test]
fn a_gateway_forwards_to_a_stable_address_exactly_if_it_does_to_a_plain_one() {
    let lab = Lab::new("same-gateway");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let (api, gateway) = (
        App::start(b, "one", "api", "--balance always"),
        App::start(a, "gateway", "gateway", "--balance always"),
    );
    let laptop = a.bare_container("laptop");
    behind(&gateway.container, &laptop);
    let targets = [("api", &api), ("gateway", &gateway)].map(|(app, of)| {
        [of.attached.address, stable(&gateway.container, &format!("any.web.{app}.shop.internal"))]
    });
    assert_eq!(gateway.ask(&api).unwrap(), "one");
    let reached = |addresses: [Ipv4Addr; 2]| {
        addresses.map(|to| {
            laptop
                .netns()
                .enter(|| TcpStream::connect_timeout(&(to, PORT).into(), patience(seconds(2))))
                .is_ok()
        })
    };
    // Forwarding alone, which containers inherit from their host, opens nothing.
    assert_eq!(targets.map(reached), [[false; 2]; 2]);
    let masquerade = "add table ip vpn; add chain ip vpn out { type nat hook postrouting priority 100; }; add rule ip vpn out oifname wg0 masquerade";
    assert!(gateway.container.netns().command("nft").arg(masquerade).status().unwrap().success());
    assert_eq!(targets.map(reached), [[true; 2], [false; 2]]);
    assert_eq!(targets[0].map(|to| laptop.ask_udp(to, PORT, 100).unwrap()), ["one"; 2]);
}

#[test]
fn a_connection_ends_when_its_address_is_released_but_not_in_a_partition() {
    let lab = Lab::new("same-gone");
    let [a, b, _c] = &region(&lab, ["a", "b", "c"], "");
    let (client, server) = (App::start(a, "client", "client", "").container, b.container("one"));
    let attached: tests::Attached = server.attach("shop", "api", ALWAYS).json().into();
    let addresses =
        [attached.address.into(), stable(&client, "api").into(), attached.address6.unwrap().into()];
    let pairs = Vec::from_iter(addresses.into_iter().map(|to: std::net::IpAddr| {
        let listener = server.netns().enter(|| TcpListener::bind(("::", 0))).unwrap();
        let to = SocketAddr::new(to, listener.local_addr().unwrap().port());
        (client.netns().enter(|| TcpStream::connect(to)).unwrap(), listener.accept().unwrap().0)
    }));
    b.cut();
    eventually(seconds(60), "host b is dead", || {
        want(a.members().iter().any(|of| of["liveness"] == "dead"), ())
    });
    // The agent looks for released addresses once a second.
    pause(seconds(3));
    pairs.iter().for_each(|(client, _)| {
        let mut client = client;
        client.write_all(b"x").unwrap()
    });
    // The container ends without a word to its clients, as in a power cut.
    server.detach("shop").ok();
    b.heal();
    for (mut client, _) in pairs {
        client.set_read_timeout(Some(patience(seconds(60)))).unwrap();
        assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
    }
}

/// The guide lists this difference: the kernel translates a connection's destination only once.
#[test]
fn a_gateways_own_dnat_leads_to_a_plain_address_but_not_to_a_stable_one() {
    let lab = Lab::new("same-dnat");
    let [a, b] = &region(&lab, ["a", "b"], "--balance on");
    let api = App::start(b, "one", "api", "");
    let gateway = App::start(a, "gateway", "gateway", "");
    let laptop = a.bare_container("laptop");
    behind(&gateway.container, &laptop);

    let plain = api.attached.address;
    let stable = stable(&gateway.container, "api");
    assert_eq!(gateway.container.ask_tcp(stable, PORT).unwrap(), "one");
    let rules = format!(
        "add table ip vpn; add chain ip vpn out {{ type nat hook postrouting priority 100; }}; \
         add rule ip vpn out oifname wg0 masquerade; add chain ip vpn in {{ type nat hook prerouting priority -100; }}; \
         add rule ip vpn in tcp dport 1 dnat to {plain}:{PORT}; add rule ip vpn in tcp dport 2 dnat to {stable}:{PORT}"
    );
    assert!(gateway.container.netns().command("nft").arg(rules).status().unwrap().success());

    for (port, is_reached) in [(1, true), (2, false)] {
        let published = ([192, 168, 77, 1], port).into();
        let connection =
            laptop.netns().enter(|| TcpStream::connect_timeout(&published, patience(seconds(2))));
        assert_eq!(connection.is_ok(), is_reached, "port {port}");
    }
}
