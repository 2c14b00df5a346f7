//! The engine answers while no agent does: in each runtime's containers, and for both C libraries.

pub mod handover;
mod outdated_disks;

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tests::clients::traffic::ask_tcp;
use tests::faults::victim::CalledApp;
use tests::programs::docker::{Docker, IMAGE};
use tests::programs::podman::Podman;
use tests::workloads::calls::CALL_PORT;
use tests::{Container, Host, Lab, Netns, eventually, process, seconds, wait, want};

use super::libc::{COMPILERS, PUBLIC_ADDRESS, PublicServer, build_clients};

const PUBLIC_NAME: &str = "example.org";
/// The address of a name server that only some containers use, and its name.
const OWN_SERVER: &str = "203.0.113.53";
const OWN_NAME: &str = "wiki.corp";
/// `api` has a stable address.
const PRIVATE_NAMES: [&str; 4] = ["web", "web.shop.internal", "api", "1.web.web.shop.internal"];

#[derive(Debug, Clone, Copy)]
enum AgentFault {
    Stopped,
    Killed,
    Frozen,
    Mistyped,
}

/// The host of the clients, and another one with the apps `web` and `api` in `shop`, and `vault` in `bank`.
struct Shop {
    programs: PathBuf,
    public: PublicServer,
    own: PublicServer,
    _apps: [CalledApp; 2],
    _vault: Container,
    hosts: [Host; 2],
    _lab: Lab,
}

/// A container's namespace, and a copy of the resolv.conf that its runtime has given it.
struct Client {
    netns: Netns,
    resolv_conf: PathBuf,
    /// A name that its name servers resolve.
    public_name: &'static str,
}

impl Shop {
    fn start(lab: Lab, hosts: [Host; 2]) -> Shop {
        process::need(&["dig", "unshare"]);
        let programs = build_clients(&hosts[0]);
        let public = PublicServer::of_host(&hosts[0], PUBLIC_NAME);
        let own = PublicServer::at(&hosts[0], OWN_SERVER, OWN_NAME);
        tests::lab::start(&hosts);

        hosts[0].warren(&["network", "create", "shop"]).ok();
        let web = CalledApp::start(&hosts[1], "web", &[]);
        let api = CalledApp::start(&hosts[1], "api", &["--balance", "always"]);
        let vault = hosts[1].container("vault");
        vault.join("bank", "vault", "web");
        Shop { programs, public, own, _apps: [web, api], _vault: vault, hosts, _lab: lab }
    }

    fn client(&self, netns: Netns, resolv_conf: &str, public_name: &'static str) -> Client {
        let file = self.hosts[0].dir().join(format!("resolv-{}.conf", netns.inode()));
        fs::write(&file, resolv_conf).unwrap();
        let client = Client { netns, resolv_conf: file, public_name };
        eventually(seconds(30), "the client reaches all apps", || self.call_all(&client));
        client
    }

    /// The addresses of some names, with one line for each.
    fn look_up(&self, client: &Client, compiler: &str, names: &[&str]) -> String {
        let script = r#"mount --bind "$0" /etc/resolv.conf && exec "$@""#;
        let mut command = client.netns.command("unshare");
        command
            .args(["--mount", "sh", "-c", script])
            .arg(&client.resolv_conf)
            .arg(self.programs.join(compiler));
        for name in names {
            command.args(["1", name]);
        }
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    }

    fn call_all(&self, client: &Client) -> Result<(), String> {
        for compiler in COMPILERS {
            let found = self.look_up(client, compiler, &PRIVATE_NAMES);
            let mut servers = Vec::new();
            for address in found.lines().filter_map(|line| line.trim().parse::<Ipv4Addr>().ok()) {
                let server = client.netns.enter(|| ask_tcp((address, CALL_PORT).into(), b"call"));
                servers.push(server.map_err(|error| format!("{address}: {error}"))?);
            }
            want(
                servers == ["web-on-b", "web-on-b", "api-on-b", "web-on-b"],
                format!("{compiler}: {found}"),
            )?;
        }
        Ok(())
    }

    /// Calls by name before, during and after each fault. `check` runs in the middle of each.
    fn suffer_each_fault(&self, clients: &[Client], check: impl Fn(AgentFault)) {
        let logged_before = [&self.public, &self.own].map(|server| server.log().len());
        for fault in [AgentFault::Stopped, AgentFault::Killed, AgentFault::Frozen, AgentFault::Mistyped] {
            let is_over = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let _over = SetOnDrop(&is_over);
                for client in clients {
                    let is_over = &is_over;
                    scope.spawn(move || {
                        while !is_over.load(Ordering::Relaxed) {
                            assert_eq!(self.call_all(client), Ok(()), "{fault:?}");
                        }
                    });
                }

                self.inflict(fault);
                for client in clients {
                    self.check_other_names(client, fault);
                }
                check(fault);
                self.repair(fault);
            });
        }

        for (server, before) in [&self.public, &self.own].into_iter().zip(logged_before) {
            let log = server.log();
            let mut queries = log[before..].lines().filter(|line| line.contains("query["));
            let leaked =
                queries.find(|line| PRIVATE_NAMES.iter().any(|name| line.contains(&format!(" {name} "))));
            assert_eq!(leaked, None);
        }
    }

    fn check_other_names(&self, client: &Client, fault: AgentFault) {
        for compiler in COMPILERS {
            let found = self.look_up(client, compiler, &[client.public_name, "vault.bank.internal."]);
            assert_eq!(found, format!("{PUBLIC_ADDRESS} \nmissing\n"), "{fault:?}, {compiler}");
        }

        let file = fs::read_to_string(&client.resolv_conf).unwrap();
        let server = file.lines().find_map(|line| line.strip_prefix("nameserver ")).unwrap();
        let large = dig(&client.netns, &format!("@{server} +tcp {} TXT", client.public_name));
        assert_eq!(large.lines().filter(|line| line.len() > 250).count(), 8, "{fault:?}: {large}");
    }

    fn inflict(&self, fault: AgentFault) {
        let host = &self.hosts[0];
        match fault {
            AgentFault::Stopped => assert_eq!(host.stop_agent(), 0),
            AgentFault::Killed => host.kill_agent(),
            AgentFault::Frozen => host.signal_agent(Signal::STOP),
            AgentFault::Mistyped => {
                host.stop_agent();
                assert_ne!(host.set("dns.forwrad", "true").try_agent().code, 0);
                host.unset();
            }
        }
        // The engine has then closed the sockets that it does not use.
        wait::pause(seconds(3));
    }

    fn repair(&self, fault: AgentFault) {
        match fault {
            AgentFault::Frozen => self.hosts[0].signal_agent(Signal::CONT),
            _ => self.hosts[0].restart_agent(),
        }
    }
}

/// Ends the callers even if a check fails.
struct SetOnDrop<'f>(&'f AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn dig(netns: &Netns, query: &str) -> String {
    let output = netns.try_run(&format!("dig +short +tries=1 +time=5 {query}"));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn signal_engine(engine: i32, signal: Signal) {
    kill_process(Pid::from_raw(engine).unwrap(), signal).unwrap();
}

#[test]
fn a_cni_container_calls_by_name_without_an_agent() {
    let lab = Lab::new("stand-cni");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let shop = Shop::start(lab, hosts);
    let host = &shop.hosts[0];

    let container = host.container("client");
    let config = json!({ "cniVersion": "1.0.0", "name": "shop", "type": "warren", "network": "shop", "app": "client",
                         "socket": host.socket() });
    let environment = format!(
        "CNI_COMMAND=ADD CNI_PATH=/opt/cni/bin CNI_CONTAINERID=client CNI_IFNAME=eth1 CNI_NETNS={}",
        container.netns().path().display()
    );
    let add = format!("echo '{config}' | {environment} {}", process::warren().display());
    let dns = host.run("sh", &["-c", &add]).json()["dns"].clone();

    let mut file = String::new();
    for server in dns["nameservers"].as_array().unwrap() {
        file += &format!("nameserver {}\n", server.as_str().unwrap());
    }
    for option in dns["options"].as_array().unwrap().iter().filter_map(Value::as_str) {
        file += &format!("options {option}\n");
    }
    let client = shop.client(container.netns().clone(), &file, PUBLIC_NAME);
    shop.suffer_each_fault(&[client], |_| ());

    let engine = fs::read_to_string(format!("/proc/{}/status", host.engine_pid().unwrap())).unwrap();
    assert!(engine.contains("CapEff:\t0000000000000000"), "{engine}");
}

/// aardvark-dns 485: resolv.conf is read once. aardvark-dns 605: one query for each connection. Technitium 2078: bursts.
#[test]
fn the_engine_forwards_to_the_hosts_latest_name_server() {
    let lab = Lab::new("stand-latest");
    let file = lab.dir().join("resolv.conf");
    fs::write(&file, "nameserver 127.0.0.9\n").unwrap();
    // This covers the file only for this process and its children.
    rustix::mount::mount_bind(&file, "/etc/resolv.conf").unwrap();
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let _own = PublicServer::at(host, OWN_SERVER, OWN_NAME);
    let client = CalledApp::start(host, "client", &[]);
    let netns = client.container.netns();

    fs::write(&file, format!("nameserver {OWN_SERVER}\n")).unwrap();
    eventually(seconds(20), "the agent asks the new server", || {
        let found = dig(netns, &format!("@127.240.0.53 {OWN_NAME}"));
        want(found == PUBLIC_ADDRESS, found)
    });
    // The agent saves it at its next tick.
    wait::pause(tests::patience(seconds(2)));
    host.kill_agent();

    let twice = dig(netns, &format!("@127.240.0.53 +tcp +keepopen {OWN_NAME} {OWN_NAME}"));
    assert_eq!(twice, format!("{PUBLIC_ADDRESS}\n{PUBLIC_ADDRESS}"));

    std::thread::scope(|scope| {
        for number in 0..50 {
            let container = &client.container;
            scope.spawn(move || {
                let reply = container.lookup(&format!("name-{number}.corp"), RecordType::A).unwrap();
                assert_eq!(reply.code, ResponseCode::NXDomain);
            });
        }
    });
}

#[test]
fn podmans_containers_call_by_name_without_an_agent() {
    let lab = Lab::new("stand-podman");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let shop = Shop::start(lab, hosts);
    let podman = Podman::new(&shop.hosts[0]);

    let mut clients = Vec::new();
    for (name, options, public_name) in
        [("plain", String::new(), PUBLIC_NAME), ("own", format!(" --dns {OWN_SERVER}"), OWN_NAME)]
    {
        let run =
            format!("run -d --name {name} --annotation warren.network=shop{options} {IMAGE} sleep 9999");
        podman.run(&words(&run)).ok();
        let file = podman.run(&["exec", name, "cat", "/etc/resolv.conf"]);
        clients.push(shop.client(podman.netns(name), &file.ok().stdout, public_name));
    }
    shop.suffer_each_fault(&clients, |_| ());
}

#[test]
fn dockers_containers_call_by_name_without_an_agent_and_keep_dockers_names() {
    let lab = Lab::new("stand-docker");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let docker = Docker::start(&hosts[0]);
    let shop = Shop::start(lab, hosts);
    // It must end before the agents do.
    let docker = docker;
    let host = &shop.hosts[0];
    docker.stop_daemon();
    docker.set_live_restore(true);
    docker.start_daemon();

    docker.network("net", "shop", &[]);
    docker.run(&words("network create --subnet 172.30.0.0/24 other")).ok();
    for options in ["client --network net", "both --network net", "web --network other --ip 172.30.0.9"] {
        docker.run(&words(&format!("run -d --dns {OWN_SERVER} --name {options} {IMAGE} sleep 9999"))).ok();
    }
    let file = docker.run(&words("exec client cat /etc/resolv.conf"));
    let client = shop.client(docker.container("client"), &file.ok().stdout, OWN_NAME);
    let both = docker.container("both");

    shop.suffer_each_fault(std::slice::from_ref(&client), |fault| {
        if let AgentFault::Frozen = fault {
            // Longer than the redirect's lease.
            wait::pause(seconds(10));
        }
        assert_eq!(dig(&client.netns, &format!("@127.240.0.53 {PUBLIC_NAME}")), PUBLIC_ADDRESS);
    });

    host.kill_agent();
    let private = dig(&both, "@127.0.0.11 web");
    assert_eq!(dig(&both, "@127.0.0.11 web.shop.internal"), private);
    docker.run(&words("network connect other both")).ok();
    eventually(seconds(10), "Docker's own `web` takes precedence", || {
        let found = dig(&both, "@127.0.0.11 web");
        want(found == "172.30.0.9", found)
    });
    assert_eq!(dig(&both, "@127.0.0.11 web.shop.internal"), private);

    // moby 45646: a restarted Docker has its resolver on another port.
    docker.kill_daemon();
    assert_eq!(shop.call_all(&client), Ok(()));
    host.restart_agent();
    docker.start_daemon();
    host.kill_agent();
    eventually(seconds(20), "Docker's new resolver is asked", || {
        let found = dig(&client.netns, &format!("@127.0.0.11 {OWN_NAME}"));
        want(found == PUBLIC_ADDRESS, found)
    });

    let engine = host.engine_pid().unwrap();
    signal_engine(engine, Signal::STOP);
    let found = dig(&client.netns, &format!("@127.0.0.11 +time=1 +tries=15 {OWN_NAME}"));
    signal_engine(engine, Signal::CONT);
    assert!(found.ends_with(PUBLIC_ADDRESS), "Docker answers if the engine hangs too: {found}");
    eventually(seconds(10), "the engine answers again", || shop.call_all(&client));

    // Docker is slow to remove containers while their network driver is down.
    host.restart_agent();
}
