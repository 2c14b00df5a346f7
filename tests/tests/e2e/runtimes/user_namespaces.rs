//! Containers that have their own user namespace: Docker's `--userns-remap` and Podman's `--uidmap`.

use std::fs;
use std::net::UdpSocket;
use std::process::Stdio;

use rustix::mount::mount_bind;
use tests::clients::traffic::{Echo, ask_tcp};
use tests::process::{Background, Place};
use tests::programs::docker::{Docker, IMAGE};
use tests::programs::podman::Podman;
use tests::{Container, Host, Lab, Netns, eventually, process, seconds, want};

const PUBLIC_ADDRESS: &str = "192.0.2.80";
/// Connects to `web` with the container's first query and first packet.
const CONNECT: &str = "nc -w 9 web 80 -e busybox true";

/// The app `web` in the network `shop` on the second host, and a name server for public names on the first.
struct Shop {
    _echo: Echo,
    _upstream: Background,
    web: Container,
    web_address: String,
}

impl Shop {
    fn new(hosts: &[Host]) -> Shop {
        process::need(&["dig", "dnsmasq", "nft"]);
        let options = "--no-daemon --conf-file=/dev/null --no-resolv --no-hosts --local=/#/";
        let options = format!("{options} --host-record=example.org,{PUBLIC_ADDRESS}");
        let mut dnsmasq = hosts[0].netns().command("dnsmasq");
        dnsmasq.stderr(Stdio::null());
        let _upstream = Background::start(dnsmasq, &options);
        let web = hosts[1].container("web");
        let web_address = web.join("shop", "web", "web").address.to_string();
        Shop { _echo: web.echo(80), _upstream, web, web_address }
    }

    /// Checks that the app `client` is a full member, whose names come from `server`.
    #[track_caller]
    fn check_member(&self, host: &Host, client: &Netns, server: &str) {
        let uids = fs::read_to_string(client.path().ancestors().nth(2).unwrap().join("uid_map")).unwrap();
        assert_eq!(uids.split_whitespace().nth(1), Some("200000"), "root in the container is not the host's");
        let _echo = Echo::serve(client, "client", 80);
        let address = eventually(seconds(20), "the other host resolves the container", || {
            self.web.addresses("client.shop.internal").pop().ok_or(String::new())
        });
        assert_eq!(self.web.ask_tcp(address, 80).unwrap(), "client");
        for transport in ["+notcp", "+tcp"] {
            assert_eq!(dig(client, &format!("@{server} {transport} web")), self.web_address);
            assert_eq!(dig(client, &format!("@{server} {transport} example.org")), PUBLIC_ADDRESS);
        }
        assert!(client.enter(|| UdpSocket::bind("0.0.0.0:53")).is_ok(), "the container can use port 53");
        let rules = client.run("nft list table inet warren");
        assert!(rules.contains(&format!("iifname != \"lo\" ip daddr {address} drop")), "{rules}");
        let problems = &host.warren(&["status", "-o", "json"]).json()["problems"];
        assert_eq!(problems, &serde_json::json!([]));
    }
}

fn dig(netns: &Netns, query: &str) -> String {
    let output = netns.try_run(&format!("dig +short +noedns +tries=1 +time=5 {query}")).stdout;
    String::from_utf8_lossy(&output).trim().to_owned()
}

#[track_caller]
fn wait_for_no_rules(netns: &Netns) {
    eventually(seconds(10), "the rules are removed", || {
        let tables = netns.run("nft list tables");
        want(!tables.contains("warren"), tables)
    });
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn docker_containers_with_userns_remap_are_full_members() {
    // dockerd takes the ids from /etc/subuid and /etc/subgid. The mounts below cover them only for this process.
    let lab = Lab::new("remap");
    let ids = lab.dir().join("subuid");
    fs::write(&ids, "daemon:200000:65536\n").unwrap();
    let hosts = ["a", "b"].map(|name| lab.host(name));
    ["/etc/subuid", "/etc/subgid"].iter().for_each(|file| mount_bind(&ids, *file).unwrap());
    let (host, docker) = (&hosts[0], Docker::start_with(&hosts[0], &["--userns-remap=daemon"]));
    tests::lab::start(&hosts);
    host.warren(&["network", "create", "shop"]).ok();
    docker.network("net", "shop", &[]);
    let shop = Shop::new(&hosts);
    let run = format!("run --network net --dns {}", host.address());
    docker.run(&words(&format!("{run} --rm -l warren.app=once {IMAGE} {CONNECT}"))).ok();
    docker.run(&words(&format!("{run} -d --name client -l warren.app=client {IMAGE} sleep 9999"))).ok();
    let client = docker.container("client");
    shop.check_member(host, &client, "127.0.0.11");

    let wait_for = |name: &str, is_expected: &dyn Fn(&str) -> bool| {
        eventually(seconds(20), &format!("the answer for {name} changes"), || {
            let found = dig(&client, &format!("@127.0.0.11 +time=1 {name}"));
            want(is_expected(&found), found)
        });
    };
    // The engine answers while the agent is down, for longer than the redirect's lease. Without both, Docker does.
    host.kill_agent();
    tests::wait::pause(seconds(11));
    for transport in ["+notcp", "+tcp"] {
        assert_eq!(dig(&client, &format!("@127.0.0.11 {transport} web")), shop.web_address);
        assert_eq!(dig(&client, &format!("@127.0.0.11 {transport} example.org")), PUBLIC_ADDRESS);
    }
    host.restart_agent();
    host.assert_nothing_written();
    host.kill_all();
    wait_for("example.org", &|found| found == PUBLIC_ADDRESS);
    host.restart_agent();
    wait_for("web", &|found| found == shop.web_address);
    host.warren(&["network", "update", "shop", "--forward", "off"]).ok();
    wait_for("example.org", &str::is_empty);
    assert_eq!(dig(&client, "@127.0.0.11 web"), shop.web_address);

    docker.run(&words("network disconnect net client")).ok();
    wait_for_no_rules(&client);
}

#[test]
fn podman_containers_with_uidmap_are_full_members() {
    let lab = Lab::new("uidmap");
    let hosts = lab.region(&["a", "b"]);
    let (host, podman, shop) = (&hosts[0], Podman::new(&hosts[0]), Shop::new(&hosts));
    let mut ways = vec!["--annotation warren.network=shop"];
    match podman.has_plugins() {
        Ok(()) => {
            podman.run(&words("network create --driver warren shop")).ok();
            ways.push("--network shop --network podman");
        }
        Err(reason) => process::left_out("user_namespaces (Podman, as a network)", &reason),
    }
    let run = format!("run --uidmap 0:200000:65536 --gidmap 0:200000:65536 --dns {}", host.address());
    for way in ways {
        podman.run(&words(&format!("{run} {way} --rm --name once {IMAGE} {CONNECT}"))).ok();
        podman.run(&words(&format!("{run} {way} -d --name client {IMAGE} sleep 9999"))).ok();
        shop.check_member(host, &podman.netns("client"), "127.240.0.53");
        podman.run(&words("rm -f -t 0 client")).ok();
        eventually(seconds(10), "the name is gone", || {
            let found = shop.web.addresses("client.shop.internal");
            want(found.is_empty(), found)
        });
    }

    let refused = podman.run(&words(&format!(
        "{run} --annotation warren.network=shop --annotation warren.ordinal=1 --name web {IMAGE} sleep 0"
    )));
    assert!(
        refused.code != 0 && refused.stderr.contains("ordinal"),
        "a failed join fails the start: {refused:?}"
    );
}

/// Needs no container runtime, so it also runs on the kernels of `make e2e-kernel`.
#[test]
fn a_process_in_a_user_namespace_can_be_attached() {
    process::need(&["unshare", "dig"]);
    let lab = Lab::new("userns");
    let hosts = lab.region(&["a"]);
    let (host, web) = (&hosts[0], hosts[0].container("web"));
    let (address, _echo) = (web.join("shop", "web", "web").address, web.echo(80));
    let client = Background::start(process::command("unshare", Place::Here), "--user --net sleep 9999");
    let pid = client.pid();
    eventually(seconds(5), "the process has its namespaces", || {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap();
        want(name == "sleep\n", name)
    });
    host.warren(&words(&format!("attach --network shop --app client --id client --pid {pid}"))).ok();
    let netns = Netns::at(format!("/proc/{pid}/ns/net"));
    assert_eq!(dig(&netns, "@127.240.0.53 web"), address.to_string());
    assert_eq!(netns.enter(|| ask_tcp((address, 80).into(), b"ping")).unwrap(), "web");
    host.warren(&words("detach --network shop client")).ok();
    wait_for_no_rules(&netns);
}
