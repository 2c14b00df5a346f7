//! Containers join with `docker run --network`, on real Docker daemons. A crash of one component does not affect the
//! others.

use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;

use rustix::process::Signal;
use serde_json::{Value, json};
use tests::clients::http;
use tests::clients::traffic::{Echo, ask_tcp, ask_udp};
use tests::ids::{AP, AP2, PN, PN2, name};
use tests::programs::docker::{Docker, IMAGE};
use tests::wait::pause;
use tests::{Host, Lab, Netns, eventually, patience, seconds, want};

const PORT: u16 = 3000;
/// The largest UDP payload: the MTU of `wg0` on a 1500-byte underlay, minus the IPv4 and UDP headers.
const DATAGRAM_MAX: usize = 1390 - 28;

/// A host with its Docker daemon. The daemon is dropped first.
struct Machine {
    docker: Docker,
    host: Host,
}

fn machines(lab: &Lab, names: &[&str]) -> Vec<Machine> {
    let hosts: Vec<Host> = names.iter().map(|name| lab.host(name)).collect();
    let dockers: Vec<Docker> = hosts.iter().map(Docker::start).collect();
    tests::lab::start(&hosts);
    dockers.into_iter().zip(hosts).map(|(docker, host)| Machine { docker, host }).collect()
}

impl Machine {
    /// Starts an idle container with `docker run`.
    #[track_caller]
    fn run(&self, container: &str, network: &str, app: &str, extra_args: &[&str]) {
        let app = format!("warren.app={app}");
        let args = ["run", "-d", "--name", container, "--network", network];
        let command = [IMAGE, "sleep", "1000000"];
        self.docker.run(&[&args[..], &["--label", &app], extra_args, &command].concat()).ok();
    }

    /// Waits until the container is a ready member, and returns its address.
    #[track_caller]
    fn address(&self, container: &str) -> Ipv4Addr {
        eventually(seconds(10), &format!("{container} is a ready member"), || {
            let members = self.host.members();
            let found = members.iter().find(|m| m["container"] == container && m["state"] == "ready");
            found.and_then(|m| m["address"].as_str()?.parse().ok()).ok_or_else(|| format!("{members:?}"))
        })
    }

    /// Resolves a name inside the container, through Docker's resolver at 127.0.0.11.
    fn resolve(&self, container: &str, name: &str) -> Vec<String> {
        let stdout = self.docker.run(&["exec", container, "nslookup", name]).stdout;
        let answer = stdout.split_once("Name:").map(|(_, answer)| answer.to_owned()).unwrap_or_default();
        let addresses = answer.lines().filter_map(|line| line.strip_prefix("Address:"));
        let mut found: Vec<String> =
            addresses.map(|a| a.trim().to_owned()).filter(|a| !a.contains(':')).collect();
        found.sort();
        found
    }

    #[track_caller]
    fn resolves(&self, container: &str, name: &str, to: &[Ipv4Addr]) {
        let mut expected: Vec<String> = to.iter().map(Ipv4Addr::to_string).collect();
        expected.sort();
        eventually(seconds(10), &format!("{name} resolves to {expected:?} in {container}"), || {
            let found = self.resolve(container, name);
            want(found == expected, found)
        });
    }

    /// Asserts that the container reaches an echo server over TCP, and with small and full-size datagrams.
    #[track_caller]
    fn reaches(&self, container: &str, to: Ipv4Addr, server: &str) {
        let to = SocketAddr::from((to, PORT));
        let netns = self.docker.container(container);
        netns.enter(|| {
            let tcp =
                ask_tcp(to, b"ping").unwrap_or_else(|e| panic!("TCP from {container} to {server}: {e}"));
            assert_eq!(tcp, server);
            for bytes in [64, DATAGRAM_MAX] {
                let udp = ask_udp(to, bytes);
                let udp = udp.unwrap_or_else(|e| panic!("{bytes} bytes from {container} to {server}: {e}"));
                assert_eq!(udp, server);
            }
        });
    }

    fn echo(&self, container: &str) -> Echo {
        Echo::serve(&self.docker.container(container), container, PORT)
    }

    #[track_caller]
    fn wait_for_members(&self, containers: &[&str]) {
        eventually(seconds(15), &format!("members are {containers:?}"), || {
            let members = self.host.members();
            let ready = members.iter().filter(|m| m["state"] != "released");
            let mut found: Vec<&str> = ready.filter_map(|m| m["container"].as_str()).collect();
            found.sort_unstable();
            want(found == containers, found)
        });
    }
}

/// Like [`Machine::reaches`], but takes a namespace, so it works while Docker is down.
#[track_caller]
fn reaches(from: &Netns, to: Ipv4Addr, server: &str) {
    let to = SocketAddr::from((to, PORT));
    from.enter(|| {
        let tcp = ask_tcp(to, b"ping").unwrap_or_else(|e| panic!("TCP to {server}: {e}"));
        assert_eq!(tcp, server);
        for bytes in [64, DATAGRAM_MAX] {
            let udp = ask_udp(to, bytes).unwrap_or_else(|e| panic!("{bytes} bytes to {server}: {e}"));
            assert_eq!(udp, server);
        }
    });
}

#[test]
fn docker_containers_on_two_hosts_reach_each_other_by_name() {
    let lab = Lab::new("docker");
    let machines = machines(&lab, &["a", "b"]);
    let [a, b] = &machines[..] else { unreachable!() };
    for machine in &machines {
        machine.docker.network("pn1", PN, &[]);
        machine.docker.network("pn2", PN2, &[]);
    }
    a.run("front", "pn1", AP, &[]);
    b.run("back", "pn1", AP2, &["--label", "warren.type=worker", "--label", "warren.publish=tcp/3000:http"]);
    b.run("stranger", "pn2", AP2, &["--label", "warren.type=worker"]);
    let (front, back, stranger) = (a.address("front"), b.address("back"), b.address("stranger"));
    let _echoes = [a.echo("front"), b.echo("back"), b.echo("stranger")];

    a.resolves("front", &name(AP, PN), &[front]);
    a.resolves("front", &name(&format!("worker.{AP2}"), PN), &[back]);
    a.resolves("front", &name(&format!("1.worker.{AP2}"), PN), &[back]);
    b.resolves("back", &name(&format!("web.{AP}"), PN), &[front]);
    a.reaches("front", back, "back");
    b.reaches("back", front, "front");

    // Members of the other network neither resolve nor respond.
    a.resolves("front", &name(&format!("worker.{AP2}"), PN2), &[]);
    let across = a.docker.container("front").enter(|| ask_tcp((stranger, PORT).into(), b"ping"));
    assert_ne!(across.unwrap_or_default(), "stranger");

    // Docker reports the assigned address, and the interface has no link-local address.
    let networks = a.docker.inspect("front")["NetworkSettings"]["Networks"]["pn1"].clone();
    assert_eq!(networks["IPAddress"], front.to_string());
    assert_eq!(networks["IPPrefixLen"], 32, "members have /32 addresses");
    let links = a.docker.container("front").run("ip -o address show dev wg0");
    assert!(!links.contains("fe80"), "no link-local address: {links}");

    a.docker.run(&["rm", "-f", "front"]).ok();
    b.resolves("back", &name(AP, PN), &[]);
    b.docker.run(&["rm", "-f", "back", "stranger"]).ok();
    lab.assert_clean();
}

#[test]
fn docker_shows_the_error_and_a_failed_start_leaves_nothing() {
    let lab = Lab::new("docker-wrong");
    let machines = machines(&lab, &["a"]);
    let Machine { docker, host } = &machines[0];
    docker.network("pn1", PN, &[]);
    let refused = |args: &[&str], message: &str| {
        let outcome = docker.run(args);
        assert_ne!(outcome.code, 0, "{}", outcome.command);
        assert!(outcome.stderr.contains(message), "{}: {}", outcome.command, outcome.stderr);
        lab.assert_clean();
    };
    let label = format!("warren.app={AP}");
    let run_args = |extra_args: &[&'static str]| -> Vec<String> {
        let args = ["run", "--rm", "--network", "pn1", "--label", &label];
        args.iter().chain(extra_args).chain(&[IMAGE, "sleep", "1"]).map(|s| (*s).to_owned()).collect()
    };
    let words = run_args(&["--label", "warren.type=Web!"]);
    refused(&words.iter().map(String::as_str).collect::<Vec<_>>(), "warren.type");

    let driver = docker.driver();
    let option = format!("network={PN}");
    refused(&["network", "create", "-d", driver, "--opt", &option, "x"], "--ipam-opt network=NAME");
    refused(&["network", "create", "-d", driver, "--ipam-driver", driver, "x"], "--ipam-opt network=NAME");
    let extra_args = ["--subnet", "10.99.0.0/24", "--ip-range", "10.99.0.128/25"];
    let create = ["network", "create", "-d", driver, "--ipam-driver", driver, "--ipam-opt", &option];
    refused(&[&create[..], &extra_args, &["x"]].concat(), "--ip-range");

    malformed_requests_change_nothing(docker, host);
    no_connection_stays_idle(docker);
}

fn no_connection_stays_idle(docker: &Docker) {
    for method in ["Plugin.Activate", "IpamDriver.RequestAddress", "NetworkDriver.Unknown"] {
        let mut stream = UnixStream::connect(docker.plugin()).unwrap();
        write!(stream, "POST /{method} HTTP/1.1\r\nHost: plugin\r\nContent-Length: 0\r\n\r\n").unwrap();

        let response = http::read_response(stream).unwrap();
        assert!(response.has_header("connection: close"), "{response:?}");
    }
}

/// Docker repeats a call that got no response without its body, and the container then does not start.
#[test]
fn a_stopping_agent_responds_on_each_connection_that_it_has_accepted() {
    let lab = Lab::new("last-call");
    let host = lab.host("a");
    let docker = Docker::start(&host);
    host.restart_agent();

    let mut stream = UnixStream::connect(docker.plugin()).unwrap();
    write!(stream, "POST /IpamDriver.RequestAddress HTTP/1.1\r\nHost: plugin\r\nContent-Length: 2\r\n\r\n")
        .unwrap();
    // The agent accepts connections in their order.
    call(&docker, "Plugin.Activate", b"");

    host.signal_agent(Signal::TERM);
    eventually(seconds(20), "the agent is stopping", || want(host.log().contains("stopping"), host.log()));
    // An agent that does not wait has ended by then.
    pause(seconds(1));
    stream.write_all(b"{}").expect("the connection is still open");

    let response = http::read_response(stream).unwrap();
    assert_eq!(response.status, 307, "{response:?}");
    assert_eq!(host.wait_end(), 0);
}

fn call(docker: &Docker, method: &str, body: &[u8]) -> Value {
    let stream = UnixStream::connect(docker.plugin()).unwrap();
    stream.set_read_timeout(Some(patience(seconds(30)))).unwrap();
    http::ask(stream, "POST", &format!("/{method}"), "application/json", body).unwrap().json()
}

/// Replays truncated and corrupted copies of requests recorded from Docker. Then replays the originals of those
/// that need no container.
#[track_caller]
fn malformed_requests_change_nothing(docker: &Docker, host: &Host) {
    let golden = include_str!("../../../golden/docker-20.10.jsonl");
    let lines: Vec<Value> = golden.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for line in lines.iter().filter(|line| line["request"].is_object()) {
        let method = line["call"].as_str().unwrap();
        let key = if method.starts_with("IpamDriver") { "Error" } else { "Err" };
        let text = line["request"].to_string();
        let has_error = |answer: &Value| answer[key].as_str().is_some_and(|text| !text.is_empty());
        let ignores_body = ["DeleteNetwork", "ReleasePool"].iter().any(|m| method.ends_with(m));
        for malformed in [
            &text[..text.len() / 2],
            "",
            "[]",
            "{\"Pool\":7,\"PoolID\":7,\"EndpointID\":7,\"Interface\":7,\"Options\":7}",
        ] {
            let answer = call(docker, method, malformed.as_bytes());
            assert!(ignores_body || has_error(&answer), "{method} {malformed}: {answer}");
        }
    }
    let answer = call(docker, "IpamDriver.RequestAddress", br#"{"PoolID":"pn-1/10.0.0.0/8"}"#);
    assert!(answer["Error"].is_string(), "{answer}");
    assert_eq!(host.members(), Vec::<Value>::new());
    for line in lines.iter().filter(|line| line["call"] != "NetworkDriver.Join") {
        let answer = call(docker, line["call"].as_str().unwrap(), line["request"].to_string().as_bytes());
        let mut expected = line["answer"].clone();
        if let Some(space) = expected.get_mut("LocalDefaultAddressSpace") {
            *space = json!("warren");
        }
        assert_eq!(answer, expected, "{}", line["call"]);
    }
    eventually(seconds(10), "the unused address is released", || {
        let members = host.members();
        want(members.iter().all(|m| m["state"] == "released"), members)
    });
}

#[test]
fn members_survive_crashes_of_docker_and_the_agent() {
    let lab = Lab::new("docker-deaths");
    let machines = machines(&lab, &["a", "b"]);
    let [a, b] = &machines[..] else { unreachable!() };
    machines.iter().for_each(|machine| machine.docker.network("pn1", PN, &[]));
    b.run("peer", "pn1", AP2, &[]);
    a.run("survivor", "pn1", AP, &[]);
    a.run("victim", "pn1", AP, &[]);
    let peer = b.address("peer");
    let _echo = b.echo("peer");
    a.reaches("survivor", peer, "peer");

    // A container dies.
    let pid = a.docker.inspect("victim")["State"]["Pid"].to_string();
    let killed = a.host.run("kill", &["-9", &pid]);
    killed.ok();
    a.wait_for_members(&["survivor"]);

    // The agent dies: the container stays reachable, and the restarted agent handles Docker's calls.
    a.host.kill_agent();
    a.reaches("survivor", peer, "peer");
    a.host.start_agent();
    a.host.wait_ready();
    a.wait_for_members(&["survivor"]);
    a.reaches("survivor", peer, "peer");
    a.run("again", "pn1", AP, &[]);
    a.reaches("again", peer, "peer");
    a.docker.run(&["rm", "-f", "again"]).ok();

    // Docker dies. When it restarts, it stops the containers that were still running.
    let survivor = a.docker.container("survivor");
    a.docker.kill_daemon();
    reaches(&survivor, peer, "peer");
    a.docker.start_daemon();
    restart_and_check(a, peer);

    // Docker and the agent both die.
    a.docker.kill_daemon();
    a.host.kill_agent();
    a.host.start_agent();
    a.docker.start_daemon();
    a.host.wait_ready();
    restart_and_check(a, peer);

    // With live restore, containers outlive the Docker daemon and keep their membership.
    a.docker.stop_daemon();
    a.docker.set_live_restore(true);
    a.docker.start_daemon();
    restart_and_check(a, peer);
    let (before, survivor) = (a.address("survivor"), a.docker.container("survivor"));
    a.docker.kill_daemon();
    reaches(&survivor, peer, "peer");
    a.docker.start_daemon();
    a.reaches("survivor", peer, "peer");
    assert_eq!(a.address("survivor"), before);

    a.docker.run(&["rm", "-f", "survivor"]).ok();
    b.docker.run(&["rm", "-f", "peer"]).ok();
    lab.assert_clean();
}

/// Docker restarts containers before its API responds, so the agent cannot identify their endpoints at first.
#[test]
fn restarted_containers_rejoin() {
    let lab = Lab::new("docker-always");
    let machines = machines(&lab, &["a", "b"]);
    let [a, b] = &machines[..] else { unreachable!() };
    machines.iter().for_each(|machine| machine.docker.network("pn1", PN, &[]));
    a.docker.network("pn2", PN2, &["--subnet", "10.241.0.0/22"]);
    b.run("peer", "pn1", AP2, &[]);
    a.run("always", "pn1", AP, &["--restart=always", "--stop-signal=SIGKILL", "--label", "warren.ordinal=7"]);
    a.run(
        "other",
        "pn2",
        AP2,
        &["--restart=always", "--stop-signal=SIGKILL", "--label", "warren.type=worker"],
    );
    let peer = b.address("peer");
    let _echo = b.echo("peer");
    let assert_rejoined = |what: &str| {
        eventually(seconds(30), &format!("both containers are running after {what}"), || {
            let running = a.docker.run(&["ps", "--format", "{{.Names}}"]).stdout;
            want(running.lines().count() == 2, running)
        });
        a.wait_for_members(&["always", "other"]);
        let (address, other) = (a.address("always"), a.address("other"));
        b.resolves("peer", &name(&format!("7.web.{AP}"), PN), &[address]);
        a.resolves("always", &name(AP2, PN), &[peer]);
        a.resolves("other", &name(&format!("worker.{AP2}"), PN2), &[other]);
        a.reaches("always", peer, "peer");
    };
    assert_rejoined("the first start");

    a.docker.stop_daemon();
    a.docker.start_daemon();
    assert_rejoined("Docker's restart");

    a.docker.kill_daemon();
    a.docker.start_daemon();
    assert_rejoined("Docker was killed");

    a.docker.stop_daemon();
    a.host.kill_agent();
    a.host.start_agent();
    a.docker.start_daemon();
    a.host.wait_ready();
    assert_rejoined("Docker and the agent were restarted");

    a.docker.run(&["rm", "-f", "always", "other"]).ok();
    b.docker.run(&["rm", "-f", "peer"]).ok();
    lab.assert_clean();
}

/// Restarts the container `survivor`, which stopped with Docker. Checks that it has one address and reaches its peer.
#[track_caller]
fn restart_and_check(machine: &Machine, peer: Ipv4Addr) {
    machine.wait_for_members(&[]);
    machine.docker.run(&["start", "survivor"]).ok();
    machine.wait_for_members(&["survivor"]);
    machine.address("survivor");
    machine.reaches("survivor", peer, "peer");
}

#[test]
fn a_running_docker_container_is_attached_by_name() {
    let lab = Lab::new("docker-attach");
    let machines = machines(&lab, &["a"]);
    let Machine { docker, host } = &machines[0];
    let socket = format!("unix://{}", docker.socket().display());
    let attach = |name: &str| {
        let extra_args = ["--docker", name, "--docker-host", &socket, "-o", "json"];
        host.warren(&[&["attach", "--network", PN, "--app", AP], &extra_args[..]].concat())
    };
    docker.run(&["run", "-d", "--name", "one", IMAGE, "sleep", "1000"]).ok();
    docker
        .run(&["run", "-d", "--name", "sidecar", "--network", "container:one", IMAGE, "sleep", "1000"])
        .ok();
    docker.run(&["run", "-d", "--name", "hostnet", "--network", "host", IMAGE, "sleep", "1000"]).ok();
    docker.run(&["create", "--name", "stopped", IMAGE, "sleep", "1000"]).ok();

    let one = attach("one").json();
    assert_eq!(one["container"], "one");
    // The two containers share a network namespace, so they count as one member.
    attach("sidecar").refused(6, &["its id is one, not sidecar"]);
    attach("hostnet").refused(6, &["host", "--network host"]);
    attach("stopped").refused(6, &["is not running", "docker start stopped"]);
    attach("missing").refused(4, &["missing"]);
    docker.run(&["exec", "one", "ip", "address", "show", "dev", "wg0"]).ok();

    docker.run(&["rm", "-f", "one", "sidecar", "hostnet", "stopped"]).ok();
    lab.assert_clean();
}

#[test]
#[ignore = "needs WireGuard in the kernel: make e2e ON_KERNEL=1"]
fn an_interface_that_docker_moves_back_to_the_host_is_removed() {
    let lab = Lab::new("moved");
    let a = &machines(&lab, &["a"])[0];
    a.host.shell("warren network create shop").ok();
    super::shop::has_network(&a.docker);
    a.run("web", "shop", AP, &[]);
    a.address("web");

    // Docker rarely wins that race, so this takes its step beforehand.
    let name = format!("wh{:.12}", a.host.members()[0]["member"].as_str().unwrap());
    let container = a.docker.container("web");
    a.host.kill_agent();
    container.run("ip link set wg0 down");
    container.run(&format!("ip link set wg0 netns {} name {name}", a.host.netns().path().display()));
    a.host.restart_agent();

    a.docker.run(&["rm", "-f", "web"]).ok();
    lab.assert_clean();
}
