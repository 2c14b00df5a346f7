//! Docker containers resolve private names without `--dns`, and keep the names that Docker gives them.

use std::net::UdpSocket;
use std::process::{Child, Stdio};

use tests::programs::docker::{Docker, IMAGE};
use tests::{Container, Host, Lab, Netns, eventually, patience, process, seconds, want};

const PUBLIC_NAME: &str = "www.example.org";
const PUBLIC_ADDRESS: &str = "192.0.2.80";

/// Docker with the network `shop` on the first host, and the app `web` on the second.
struct Shop {
    docker: Docker,
    /// The name server for public names, on the first host.
    upstream: Child,
    web: Container,
    web_address: String,
    hosts: [Host; 2],
    _lab: Lab,
}

impl Shop {
    fn new(name: &str) -> Shop {
        process::need(&["dig", "dnsmasq"]);
        let lab = Lab::new(name);
        let hosts = ["a", "b"].map(|name| lab.host(name));
        let docker = Docker::start(&hosts[0]);
        tests::lab::start(&hosts);
        hosts[0].warren(&["network", "create", "shop"]).ok();
        docker.network("net", "shop", &[]);
        let web = hosts[1].container("web");
        let web_address = web.join("shop", "web", "web").address.to_string();
        let mut dnsmasq = hosts[0].netns().command("dnsmasq");
        dnsmasq.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"]);
        dnsmasq.arg(format!("--host-record={PUBLIC_NAME},{PUBLIC_ADDRESS}")).stderr(Stdio::null());
        Shop { docker, upstream: process::spawn(dnsmasq).unwrap(), web, web_address, hosts, _lab: lab }
    }

    #[track_caller]
    fn docker(&self, line: &str) -> String {
        self.docker.run(&line.split(' ').collect::<Vec<_>>()).ok().stdout.clone()
    }

    /// Starts a container. `--dns` stands in for the host's resolv.conf.
    #[track_caller]
    fn run(&self, name: &str, options: &str) -> Netns {
        let upstream = self.hosts[0].address();
        self.docker(&format!(
            "run -d --name {name} -l warren.app={name} --dns {upstream} {options} {IMAGE} sleep 9999"
        ));
        self.docker.container(name)
    }

    fn address(&self, container: &str, network: &str) -> String {
        let networks = &self.docker.inspect(container)["NetworkSettings"]["Networks"];
        networks[network]["IPAddress"].as_str().unwrap().to_owned()
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        let _ = self.upstream.kill();
        let _ = self.upstream.wait();
    }
}

/// Sends one query to Docker's resolver and returns the sorted answers.
fn dig(netns: &Netns, query: &str) -> String {
    let output = netns.try_run(&format!("dig @127.0.0.11 +short +noedns +tries=1 +time=10 {query}")).stdout;
    let mut lines: Vec<&str> = str::from_utf8(&output).unwrap().lines().collect();
    lines.sort_unstable();
    lines.join(" ")
}

#[track_caller]
fn wait_for_answer(netns: &Netns, query: &str, expected: &str) {
    eventually(seconds(30), &format!("{query} resolves to {expected:?}"), || {
        let found = dig(netns, &format!("+time=1 {query}"));
        want(found == expected, found)
    });
}

#[test]
fn the_first_query_of_a_container_finds_an_app_on_another_host() {
    let shop = Shop::new("dns-first");
    let _echo = shop.web.echo(80);
    let connect = |options: &str| {
        let run = format!("run --rm -l warren.app=once {options} {IMAGE} nc -w 9 web 80 -e busybox true");
        shop.docker(&run);
    };
    (0..3).for_each(|_| connect("--network net"));
    connect("--network net --dns 127.240.0.53");
    shop.run("main", "--network net");
    connect("--network container:main");
    shop.docker("rm -f main");
    shop.docker("network rm net");
    shop.docker.network("closed", "shop", &["--internal"]);
    connect("--network closed");
}

#[test]
fn names_follow_the_networks_of_a_running_container() {
    let shop = Shop::new("dns-networks");
    let client = shop.run("client", "--network bridge");
    shop.docker("network connect net client");
    assert!(shop.docker("exec client nslookup -type=a web.").contains(&shop.web_address));
    assert_eq!(dig(&client, PUBLIC_NAME), PUBLIC_ADDRESS);

    shop.docker("network create other");
    shop.run("neighbour", "--network other --network-alias web");
    let neighbour = shop.address("neighbour", "other");
    shop.docker("network connect other client");
    for transport in ["+notcp", "+tcp"] {
        wait_for_answer(&client, &format!("{transport} web"), &neighbour);
        assert_eq!(dig(&client, &format!("{transport} neighbour")), neighbour);
        assert_eq!(dig(&client, &format!("{transport} web.shop.internal")), shop.web_address);
    }

    // The answer must include the app's remote container, although Docker's resolver lists only the local one.
    shop.run("api", "--network net");
    let remote = shop.hosts[1].container("remote");
    let mut both = [remote.join("shop", "api", "web").address.to_string(), shop.address("api", "net")];
    both.sort();
    wait_for_answer(&client, "api", &both.join(" "));

    shop.hosts[0].warren(&["network", "create", "bank"]).ok();
    shop.docker.network("second", "bank", &[]);
    shop.docker("network connect second client");
    shop.docker("network disconnect net client");
    wait_for_answer(&client, "client.bank.internal", &shop.address("client", "second"));
    assert_eq!(dig(&client, "web.shop.internal"), "");
    shop.docker("network disconnect second client");
    assert_eq!(dig(&client, "neighbour"), neighbour);
    assert_eq!(dig(&client, PUBLIC_NAME), PUBLIC_ADDRESS);
    assert!(!client.run("nft list tables").contains("warren"));

    shop.hosts[0]
        .warren(&[
            "attach",
            "--network",
            "shop",
            "--netns",
            &client.path().display().to_string(),
            "--app",
            "late",
        ])
        .ok();
    assert_eq!(dig(&client, "web.shop.internal"), shop.web_address);
    assert_eq!(dig(&client, "late"), dig(&client, "late.shop.internal"), "warren serves the short name");
}

#[test]
fn docker_answers_while_agent_and_engine_are_down_unless_forwarding_is_off() {
    let shop = Shop::new("dns-alone");
    let host = &shop.hosts[0];
    host.warren(&["network", "create", "bank"]).ok();
    shop.docker.network("second", "bank", &[]);
    let (client, vault) = (shop.run("client", "--network net"), shop.run("vault", "--network second"));
    let sockets = vault.run("ss -Hlun src 127.0.0.11");
    let mut ports = sockets.split_whitespace().filter_map(|word| word.strip_prefix("127.0.0.11:"));
    let real_port = format!("-p {}", ports.find(|port| *port != "61053").unwrap());
    let leaks = || {
        let variants = ["", "-b 127.240.0.11", &real_port];
        variants.map(|variant| dig(&vault, &format!("+time=1 {variant} {PUBLIC_NAME}")) == PUBLIC_ADDRESS)
    };
    eventually(seconds(20), "all paths forward queries", || want(leaks() == [true; 3], leaks()));
    host.warren(&["network", "update", "bank", "--forward", "off"]).ok();
    eventually(seconds(20), "no path forwards queries", || want(leaks() == [false; 3], leaks()));
    assert_eq!(dig(&vault, "+tcp vault"), shop.address("vault", "second"));

    host.kill_agent();
    wait_for_answer(&vault, "vault.bank.internal", &shop.address("vault", "second"));
    assert_eq!(leaks(), [false; 3], "the engine forwards no more than the agent");

    host.kill_engine();
    assert!(
        dig(&client, &format!("+time=3 +tries=2 {PUBLIC_NAME}")).contains(PUBLIC_ADDRESS),
        "one retry is enough"
    );
    assert_eq!(dig(&client, "+tcp client"), shop.address("client", "net"));
    assert_eq!(leaks(), [false; 3]);
    host.start_agent();
    wait_for_answer(&client, "web", &shop.web_address);

    host.stop_agent();
    let config = host.write_config().display().to_string();
    host.run(&process::warren().display().to_string(), &["reset", "--config", &config]).ok();
    for container in [&client, &vault] {
        assert_eq!(dig(container, PUBLIC_NAME), PUBLIC_ADDRESS);
        assert!(!container.run("nft list tables").contains("warren"));
    }
    // Restart the agent: Docker is slow to remove containers while their network driver is down.
    host.start_agent();
    host.wait_serving();
}

#[test]
fn short_names_are_answered_while_the_upstream_is_silent_and_the_relay_is_full() {
    let shop = Shop::new("dns-load");
    shop.docker("network create other");
    let client = shop.run("client", "--network net");
    shop.docker("network connect other client");
    wait_for_answer(&client, "web", &shop.web_address);
    process::signal(&shop.upstream, rustix::process::Signal::STOP);
    let query =
        |name: &str| [b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x03", name.as_bytes(), b"\0\0\x01\0\x01"].concat();
    let [public, private] = [(); 2].map(|()| client.enter(|| UdpSocket::bind("127.0.0.1:0")).unwrap());
    private.set_read_timeout(Some(patience(seconds(5)))).unwrap();
    let (started, mut reply) = (tests::wait::clock(), [0; 512]);
    for number in (0..).take_while(|number| *number < 1000 || started.elapsed() < seconds(2)) {
        public.send_to(&query(&format!("{:03}", number % 1000)), "127.0.0.11:53").unwrap();
        private.send_to(&query("web"), "127.0.0.11:53").unwrap();
        private.recv(&mut reply).unwrap();
        assert_eq!((reply[3] & 0xf, reply[7]), (0, 1), "response code and answer count for query {number}");
        assert!(started.elapsed() < patience(seconds(20)), "queries must not wait for Docker");
    }
}
