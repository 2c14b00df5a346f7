//! The network `shop` on two hosts: one with Docker, and one with a plain container as a client.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::Path;

use hickory_proto::rr::RecordType;
use tests::clients::dns;
use tests::programs::docker::{Docker, IMAGE};
use tests::{Container, Host, Lab, Netns, Outcome, eventually, seconds, want};

pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// The daemon is dropped first.
pub struct Shop {
    pub docker: Docker,
    /// A member on the other host.
    pub client: Container,
    /// Docker's host.
    pub host: Host,
    pub other: Host,
}

impl Shop {
    pub fn start(lab: &Lab, daemon_options: &[&str]) -> Shop {
        let hosts = ["a", "b"].map(|name| lab.host(name));
        let docker = Docker::start_with(&hosts[1], daemon_options);
        // Shortens the cool-down.
        hosts[1].set("dns.ttl_s", "1");
        tests::lab::start(&hosts);
        let [other, host] = hosts;
        other.warren(&words("network create shop")).ok();
        let client = other.container("client");
        client.attach("shop", "client", &[]).ok();
        has_network(&docker);
        Shop { docker, client, host, other }
    }

    /// Runs `docker`.
    pub fn run(&self, line: &str) -> Outcome {
        self.docker.run(&words(line))
    }

    /// Starts an idle container in `shop`, and returns its address.
    #[track_caller]
    pub fn start_container(&self, name: &str, options: &str) -> Ipv4Addr {
        self.run(&format!(
            "run -d --stop-signal KILL --name {name} {options} --network shop {IMAGE} sleep 100000"
        ))
        .ok();
        self.address(name)
    }

    /// Waits until a container is a ready member at the address that Docker reports, and returns that.
    #[track_caller]
    pub fn address(&self, container: &str) -> Ipv4Addr {
        address(&self.docker, &self.host, container)
    }

    /// Waits until `warren status` on Docker's host has a problem or a warning with this text, and returns it.
    #[track_caller]
    pub fn reports(&self, kind: &str, text: &str) -> String {
        eventually(seconds(15), &format!("the {kind} include {text:?}"), || {
            let all = self.status(kind);
            all.iter().find(|line| line.contains(text)).cloned().ok_or_else(|| format!("{all:?}"))
        })
    }

    /// Waits until there are no `problems`, or no `warnings`.
    #[track_caller]
    pub fn reports_no(&self, kind: &str) {
        eventually(seconds(15), &format!("there are no {kind}"), || {
            let all = self.status(kind);
            want(all.is_empty(), all)
        });
    }

    fn status(&self, kind: &str) -> Vec<String> {
        let status = self.host.api("GET", "/v1/status", "application/json", b"").unwrap();
        serde_json::from_value(status.json()[kind].take()).unwrap()
    }
}

#[track_caller]
pub fn has_network(docker: &Docker) {
    eventually(seconds(20), "Docker has the network shop", || {
        let found = docker.run(&words("network inspect shop"));
        want(found.code == 0, found)
    });
}

#[track_caller]
pub fn address(docker: &Docker, host: &Host, container: &str) -> Ipv4Addr {
    eventually(seconds(20), &format!("{container} is a ready member"), || {
        let inspected = docker.inspect(container);
        let (address, members) =
            (&inspected["NetworkSettings"]["Networks"]["shop"]["IPAddress"], host.members());
        let is_ready = members.iter().any(|m| m["address"] == *address && m["state"] == "ready");
        want(is_ready, (address, &members)).map(|()| address.as_str().unwrap().parse().unwrap())
    })
}

/// The addresses of a name in a container of Docker's, or in a plain one.
pub fn resolve(from: &Netns, is_docker: bool, name: &str) -> Result<Vec<IpAddr>, String> {
    let server = if is_docker { SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53) } else { dns::SERVER };
    let reply = from.enter(|| dns::lookup_at(server, name, RecordType::A, seconds(2)));
    reply.map(|reply| reply.addresses).map_err(|error| error.to_string())
}

/// Waits until a name has exactly these addresses.
#[track_caller]
pub fn resolves(from: &Netns, is_docker: bool, name: &str, to: &[Ipv4Addr]) {
    eventually(seconds(20), &format!("{name} resolves to {to:?}"), || {
        let found = resolve(from, is_docker, name)?;
        want(found.len() == to.len() && to.iter().all(|address| found.contains(&(*address).into())), found)
    });
}

/// Writes a Compose file whose services are in `shop`.
pub fn compose_file(dir: &Path, services: &str) {
    let idle = "x-idle: &idle { command: sleep 100000, stop_signal: SIGKILL }";
    let network = "networks: { default: { name: shop, external: true } }";
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("compose.yaml"), format!("{idle}\nservices:\n{services}\n{network}\n")).unwrap();
}
