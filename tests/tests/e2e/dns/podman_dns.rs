//! Podman containers resolve private names without `--dns`, and public names even while agent and engine are down.

use std::thread;

use rustix::process::{Pid, Signal, kill_process};
use tests::programs::docker::IMAGE;
use tests::programs::podman::Podman;
use tests::{Container, Host, Lab, eventually, patience, process, seconds, wait, want};

use super::libc::{COMPILERS, PUBLIC_ADDRESS, PublicServer, build_clients};

/// A host with Podman, a name server for public names, and the app `web` in the network `shop`.
struct PodmanHost {
    podman: Podman,
    _public: PublicServer,
    web_address: String,
    _web: Container,
    host: Host,
    _lab: Lab,
}

impl PodmanHost {
    fn new(name: &str) -> PodmanHost {
        let lab = Lab::new(name);
        let host = lab.region(&["a"]).remove(0);
        build_clients(&host);
        let _public = PublicServer::of_host(&host, "example.org");
        let (podman, web) = (Podman::new(&host), host.container("web"));
        let web_address = web.join("shop", "web", "web").address.to_string();
        PodmanHost { podman, _public, web_address, _web: web, host, _lab: lab }
    }

    #[track_caller]
    fn podman(&self, line: &str) -> String {
        self.podman.run(&line.split(' ').collect::<Vec<_>>()).ok().stdout.trim().to_owned()
    }

    #[track_caller]
    fn run(&self, options: &str, command: &str) -> String {
        self.podman(&format!(
            "run {options} -v {}/clients:/clients {IMAGE} {command}",
            self.host.dir().display()
        ))
    }

    /// Checks that a container with these options resolves a private name on its first query. Then starts a
    /// long-running container with the same options.
    fn start(&self, name: &str, options: &str) {
        assert_eq!(self.run(&format!("--rm {options}"), "/clients/cc 1 web"), self.web_address, "{options}");
        self.run(&format!("-d --name {name} {options}"), "sleep 9999");
    }

    fn resolves(&self, containers: &[&str], times: usize, name: &str, address: &str) {
        thread::scope(|scope| {
            for (container, client) in containers.iter().flat_map(|name| COMPILERS.map(|c| (name, c))) {
                scope.spawn(move || {
                    let found = self.podman(&format!("exec {container} /clients/{client} {times} {name}"));
                    let right = found.lines().filter(|line| line.trim() == address).count();
                    assert_eq!(right, times, "{name} in {container} with {client}: {found}");
                });
            }
        });
    }
}

#[test]
fn public_names_resolve_without_agent_and_engine_and_do_not_hide_private_ones() {
    let shop = PodmanHost::new("podman-alone");
    let (host, mut containers) = (&shop.host, vec!["hook"]);
    // A shorter DNS timeout speeds up the part of the test in which both hang.
    shop.start("hook", "--annotation warren.network=shop --dns-option timeout:3");
    if let Err(reason) = shop.podman.has_plugins() {
        process::left_out("podman_dns (public names, as a network)", &reason);
    } else {
        shop.podman("network create --driver warren shop");
        shop.start("plugin", "--network shop --network podman");
        containers.push("plugin");
    }
    let resolves_private = || shop.resolves(&containers, 200, "web", &shop.web_address);
    let resolves_public = |times| shop.resolves(&containers, times, "example.org", PUBLIC_ADDRESS);
    resolves_private();
    resolves_public(1);

    let engine = host.engine_pid().and_then(Pid::from_raw).unwrap();
    host.signal_agent(Signal::STOP);
    kill_process(engine, Signal::STOP).unwrap();
    resolves_public(1);
    kill_process(engine, Signal::CONT).unwrap();
    host.kill_all();
    resolves_public(1);
    let ((), took) = wait::timed(|| resolves_public(10));
    assert!(took < patience(seconds(15)), "lookups wait for a timeout: {took:?}");
    host.start_agent();
    host.wait_ready();
    resolves_private();

    host.warren(&["network", "update", "shop", "--forward", "off"]).ok();
    eventually(seconds(10), "only our name server is left", || {
        let file = shop.podman("exec hook cat /etc/resolv.conf");
        want(
            file.lines().filter(|line| line.starts_with("nameserver")).eq(["nameserver 127.240.0.53"]),
            &file,
        )
    });
    host.stop_agent();
    let config = host.write_config().display().to_string();
    host.run(&process::warren().display().to_string(), &["reset", "--config", &config]).ok();
    resolves_public(10);
}

#[test]
fn a_container_keeps_the_names_of_its_own_name_server() {
    let shop = PodmanHost::new("podman-own");
    let address = "203.0.113.53";
    let _own = PublicServer::at(&shop.host, address, "wiki.corp");
    shop.start("one", &format!("--annotation warren.network=shop --dns {address}"));
    shop.resolves(&["one"], 20, "wiki.corp", PUBLIC_ADDRESS);
}

#[test]
fn names_follow_the_networks_of_a_running_podman_container() {
    let shop = PodmanHost::new("podman-nets");
    if let Err(reason) = shop.podman.has_plugins() {
        return process::left_out("podman_dns (as a network)", &reason);
    }
    for network in ["--driver warren shop", "--driver warren bank", "--subnet 10.89.7.0/24 plain"] {
        shop.podman(&format!("network create {network}"));
    }
    shop.run("-d --name neighbour --network plain --ip 10.89.7.99", "sleep 9999");
    shop.start("both", "--network shop --network plain");
    shop.start("hook", "--network plain --annotation warren.network=shop");
    shop.start("late", "--network shop --network bank --network podman");
    shop.podman("network disconnect bank late");
    shop.podman("network connect plain late");
    for (name, address) in
        [("web", &*shop.web_address), ("neighbour", "10.89.7.99"), ("example.org", PUBLIC_ADDRESS)]
    {
        shop.resolves(&["both", "hook", "late"], 20, name, address);
    }
    shop.podman("restart -t 0 both");
    shop.resolves(&["both"], 1, "web", &shop.web_address);
    for pair in ["plain late", "shop late", "shop both"] {
        shop.podman(&format!("network disconnect {pair}"));
    }
    shop.resolves(&["both", "late"], 1, "example.org", PUBLIC_ADDRESS);
    shop.resolves(&["both"], 1, "neighbour", "10.89.7.99");
}
