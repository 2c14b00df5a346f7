//! `warren map` and `warren requests` with real packets, including hostile ones.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};

use rustix::process::Signal;
use tests::checks::cost;
use tests::checks::map::{edge, map, requests, wait_observed};
use tests::process::{Background, Place};
use tests::wait::{patience, timed};
use tests::{Attached, Container, Host, Lab, eventually, process, seconds, want};

const WEB_TO_API: [&str; 2] = ["web", "api"];
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

/// `web` on the first host and `api` on the last one, in the network `shop`.
struct Shop {
    web: Container,
    api: Container,
    server: Attached,
    listener: TcpListener,
}

/// Both ends of a connection.
struct Connection([TcpStream; 2]);

impl Shop {
    fn new(hosts: &[Host]) -> Shop {
        let (web, api) = (hosts[0].container("web"), hosts.last().unwrap().container("api"));
        web.join("shop", "web", "web");
        let server = api.join("shop", "api", "web");
        wait_observed(api.netns(), 1, 0);
        let listener = api.netns().enter(|| TcpListener::bind("[::]:80")).unwrap();
        let shop = Shop { web, api, server, listener };
        shop.wait_reachable(&shop.server);
        shop
    }

    fn wait_reachable(&self, server: &Attached) {
        eventually(seconds(20), "web reaches api", || want(self.web.ping(server.address, 8), ()));
    }

    fn connect(&self, to: impl Into<IpAddr>) -> Connection {
        let to = (to.into(), 80).into();
        let client =
            self.web.netns().enter(|| TcpStream::connect_timeout(&to, patience(seconds(10)))).unwrap();
        Connection([client, self.listener.accept().unwrap().0])
    }
}

impl Connection {
    /// Sends from one end, and reads at the other.
    fn pass(&self, from: usize, text: &str) {
        let (mut sender, mut receiver) = (&self.0[from], &self.0[1 - from]);
        sender.set_nodelay(true).unwrap();
        receiver.set_read_timeout(Some(patience(seconds(10)))).unwrap();
        for part in text.as_bytes().chunks(16_384) {
            sender.write_all(part).unwrap();
            receiver.read_exact(&mut part.to_vec()).unwrap();
        }
    }

    fn get(&self, path: &str) {
        self.pass(0, &format!("GET {path} HTTP/1.1\r\n\r\n"));
        self.pass(1, OK);
    }
}

fn observe(host: &Host, setting: &str) {
    host.warren(&["network", "set", "shop", "--requests", setting]).ok();
}

#[test]
fn the_map_shows_connections_that_are_accepted_refused_or_unanswered() {
    let lab = Lab::new("map");
    let hosts = lab.region(&["a", "b"]);
    let shop = Shop::new(&hosts);
    let address = shop.server.address;
    drop(shop.connect(address));
    let open = [shop.connect(address), shop.connect(shop.server.address6.unwrap())];
    open[0].pass(1, &"x".repeat(1_000_000));
    let _echo = shop.api.echo(8125);
    shop.web.ask_udp(address, 8125, 100).unwrap();
    let found = edge(&hosts[0], "shop", WEB_TO_API, |edge| edge.active == 2);
    assert_eq!((found.connections, found.refused, found.ports.join(" ").as_str()), (3, 0, "80 8125/udp"));
    assert!(found.rtt_us > Some(0) && !found.failing && !found.approximate, "{found:?}");
    assert_eq!(map(&hosts[1], "shop").edges.len(), 1, "replies do not create an edge");
    let sent = hosts[1].metric("warren_edge_bytes_total", &["from_app=\"web\"", "direction=\"out\""]);
    assert!((1e6..1.4e6).contains(&sent), "{sent}");
    assert_eq!(hosts[1].metric("warren_app_connections_active", &["app=\"api\""]), 2.0);
    assert_eq!(hosts[0].metric("warren_app_connections_total", &[]), 0.0);

    shop.web.ask_tcp(address, 81).unwrap_err();
    let wall = "nft add table inet wall ; add chain inet wall in { type filter hook input priority 0 ; }";
    shop.api.netns().run(&format!("{wall} ; add rule inet wall in tcp dport 82 drop"));
    let waiting = shop
        .web
        .netns()
        .enter(|| socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM.nonblocking(), None))
        .unwrap();
    waiting.connect(&std::net::SocketAddr::from((address, 82)).into()).unwrap_err();
    edge(&hosts[0], "shop", WEB_TO_API, |edge| edge.failing && (edge.refused, edge.unanswered) == (1, 1));
    let table = hosts[1].warren(&["map"]).ok().stdout.clone();
    assert!(
        table.contains("refused: web → api: 1 connection (ports refused in the last minute: 81)"),
        "{table}"
    );
    // A container can still save and restore its firewall rules.
    let saved = lab.dir().join("ruleset");
    fs::write(&saved, format!("flush ruleset\n{}", shop.api.netns().run("nft list ruleset"))).unwrap();
    shop.api.netns().run(&format!("nft --check -f {}", saved.display()));
    hosts[0].warren(&["map", "nowhere"]).refused(4, &["network nowhere not found"]);

    hosts[1].stop_agent();
    assert_eq!(map(&hosts[0], "shop").gaps[0].host.as_str(), hosts[1].name());
}

#[test]
fn requests_are_observed_only_where_allowed_and_paths_stay_private() {
    let lab = Lab::new("requests");
    let hosts = lab.region(&["a", "b"]);
    let shop = Shop::new(&hosts);
    shop.web.join("bank", "teller", "web");
    let vault = shop.api.join("bank", "api", "web");
    shop.wait_reachable(&vault);
    let connection = shop.connect(shop.server.address);
    connection.get("/too-early");
    hosts[0].warren(&["requests", "shop/api"]).refused(6, &["--requests on"]);
    hosts[0].warren(&["requests", "api"]).refused(2, &["2 networks"]);
    hosts[0].warren(&["requests", "shop/teller"]).refused(4, &["not found"]);
    observe(&hosts[0], "on");
    wait_observed(shop.api.netns(), 2, 1);
    assert!(hosts[1].warren(&["events"]).stdout.contains("shop: HTTP requests are observed"));
    let output = lab.dir().join("followed");
    let mut follow = hosts[0].netns().command(process::warren().to_str().unwrap());
    follow.args(["requests", "shop/api", "--follow", "--socket"]).arg(hosts[0].socket());
    follow.stdout(File::create(&output).unwrap());
    let mut follow = process::spawn(follow).unwrap();

    let other_network = shop.connect(vault.address);
    other_network.get("/bank");
    connection.get("/patient/\u{202e}?token=1");
    shop.connect(shop.server.address6.unwrap()).get("/six");
    shop.connect(shop.server.address).pass(0, "GET \0\x01binary");
    for part in ["POST /cut", "/up HTTP/1.1\r\n", "cookie: ", &"x".repeat(65_536), "\r\n\r\n"] {
        connection.pass(0, part);
    }
    connection.pass(1, "HTTP/1.1 ");
    connection.pass(1, &format!("503 Busy\r\nx: {}\r\n\r\n", "x".repeat(65_536)));
    requests(&hosts[1], "shop/api", 3);
    connection.pass(0, "DELETE /crash HTTP/1.1\r\n\r\n");
    drop(connection);
    let expected =
        ["GET /patient/%E2%80%AE  200", "GET /six  200", "POST /cut…  503", "DELETE /crash  no response"];
    let found =
        edge(&hosts[0], "shop", WEB_TO_API, |edge| edge.http.as_ref().is_some_and(|http| http.requests == 4));
    assert_eq!((found.connections, found.active, found.approximate), (3, 0, false));
    eventually(seconds(5), "each request is printed once", || {
        let text = fs::read_to_string(&output).unwrap();
        let matches = |(line, end): (&str, &str)| line.contains(&format!("web.web.1 → api.web.1  {end}"));
        want(text.lines().count() == 4 && text.lines().zip(expected).all(matches), &text)
    });
    edge(&hosts[0], "bank", ["teller", "api"], |edge| {
        (edge.connections, edge.active, &edge.http) == (1, 1, &None)
    });
    assert_eq!(hosts[1].metric("warren_edge_requests_total", &["from_app=\"web\""]), 4.0);
    for path in ["/", "/metrics", "/v1/map", "/v1/requests?app=api&network=shop"] {
        assert!(!(hosts[1].get(path).unwrap().body + &hosts[1].log()).contains("patient"), "{path}");
    }

    observe(&hosts[1], "off");
    wait_observed(shop.api.netns(), 2, 0);
    assert_eq!(follow.wait().unwrap().code(), Some(6));
    shop.api.detach("bank").ok();
    wait_observed(shop.api.netns(), 1, 0);
}

#[test]
fn floods_and_scans_are_bounded_and_marked() {
    let lab = Lab::new("floods");
    let hosts = lab.region(&["a"]);
    let (host, shop) = (&hosts[0], Shop::new(&hosts));
    let address = shop.server.address;
    shop.web
        .netns()
        .enter(|| (1000..11_000).for_each(|port| drop(TcpStream::connect((address, port)).unwrap_err())));
    let connection = shop.connect(address);
    let found = edge(host, "shop", WEB_TO_API, |edge| (edge.connections, edge.refused) == (1, 10_000));
    assert_eq!((found.ports.len(), found.refused_ports.len(), found.approximate), (1, 16, false));

    // The app is unaffected while the agent is not reading the capture.
    observe(host, "on");
    wait_observed(shop.api.netns(), 1, 1);
    host.signal_agent(Signal::STOP);
    (0..4000).for_each(|_| connection.get("/"));
    host.signal_agent(Signal::CONT);
    edge(host, "shop", WEB_TO_API, |edge| edge.approximate);
    let log = host.warren(&["requests", "api"]);
    assert!((1..=1000).contains(&log.stdout.lines().count()) && log.stderr.contains("overload"), "{log:?}");
    assert_eq!(host.metric("warren_app_members_approximate", &["app=\"api\"", "missed"]), 1.0);

    let scanner = shop.api.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let web = connection.0[0].local_addr().unwrap().ip();
    eventually(seconds(10), "a UDP scan fills the flow counter set", || {
        (1..2000).for_each(|_| _ = scanner.send_to(b"", (web, rand::random_range(1..10_000))));
        let found = edge(host, "shop", ["api", "web"], |_| true);
        want(found.approximate && found.ports.len() == 16, found)
    });
}

#[test]
fn the_agent_does_not_wake_up_for_every_request() {
    let lab = Lab::new("wakeups");
    let hosts = lab.region(&["a"]);
    let (host, shop) = (&hosts[0], Shop::new(&hosts));
    observe(host, "on");
    wait_observed(shop.api.netns(), 1, 1);
    let connection = shop.connect(shop.server.address);
    let wakeups = || cost::wakeups(host.agent_pid() as i32).unwrap();
    let before = wakeups();
    let ((), took) = timed(|| (0..1000).for_each(|_| connection.get("/")));
    let woken = wakeups().saturating_sub(before);
    assert!((woken as f64) < 100.0 + 500.0 * took.as_secs_f64(), "{woken} wakeups in {took:?}");
}

#[test]
fn observation_survives_restarts_and_ends_with_the_container() {
    let lab = Lab::new("observation");
    let hosts = lab.region(&["a"]);
    let (host, shop) = (&hosts[0], Shop::new(&hosts));
    observe(host, "on");
    assert_eq!(host.metric("warren_app_members", &[]), 1.0, "a server has metrics before its first client");
    shop.connect(shop.server.address);
    host.stop_agent();
    host.restart_agent();
    assert!(host.warren(&["events"]).stdout.contains("shop: HTTP requests are observed"), "events are kept");
    host.kill_agent();
    host.restart_agent();
    wait_observed(shop.api.netns(), 1, 1);
    let idle = host.get("/metrics").unwrap().body;
    let series = idle.lines().filter(|line| line.starts_with("warren_app_requests_total"));
    assert_eq!(
        series.map(|line| line.contains("app=\"api\"") && line.ends_with(" 0.0")).collect::<Vec<_>>(),
        [true; 6],
        "{idle}"
    );
    shop.connect(shop.server.address).get("/restarted");
    edge(host, "shop", WEB_TO_API, |edge| edge.connections == 1 && !edge.approximate);

    shop.api.netns().run(&format!("nft delete table inet warren-flows-{}", shop.server.member));
    // The kernel does not report changes to nftables. A change to a link starts the repair before the next audit.
    shop.api.netns().run("ip link set wg0 txqueuelen 999");
    // No reading sees that the table is missing.
    wait_observed(shop.api.netns(), 1, 1);
    edge(host, "shop", WEB_TO_API, |edge| edge.approximate);
    shop.api.netns().run("ip link set wg0 down");
    shop.wait_reachable(&shop.server);
    eventually(seconds(10), "the capture is open again", || want(map(host, "shop").gaps.is_empty(), ()));
    let connection = shop.connect(shop.server.address);
    connection.get("/repaired");
    requests(host, "api", 2);
    edge(host, "shop", WEB_TO_API, |edge| edge.connections == 2);

    // A program with a mount namespace of its own has copies of all mounts, also of the agent's.
    let other = Background::start(process::command("unshare", Place::Here), "--mount sleep 9999");
    eventually(seconds(5), "the program has copied the mounts", || {
        let name = fs::read_to_string(format!("/proc/{}/comm", other.pid())).unwrap();
        want(name == "sleep\n", name)
    });
    // The host's end of the veth pair disappears only when nothing keeps the container's namespace alive.
    connection.pass(0, "GET /last HTTP/1.1\r\n\r\n");
    socket2::SockRef::from(&connection.0[1]).set_linger(Some(seconds(0))).unwrap();
    drop((connection, shop.listener));
    shop.api.destroy();
    eventually(seconds(15), "the namespace is freed", || {
        let links = tests::lab::link_names(host.netns());
        want(!links.contains(&shop.api.port()), links)
    });
    assert_eq!(map(host, "shop").edges, []);
    shop.web.detach("shop").ok();
    lab.assert_clean();
}
