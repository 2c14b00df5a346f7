//! Two agents with a project for each container, and stub hosts with the other projects.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use serde_json::{Value, json};
use tests::checks::cost;
use tests::wait::{eventually, pause, seconds, want};
use tests::workloads::neighbours::UPSTREAM;
use tests::{Container, Host, Lab, lab};

use crate::agent::stub_hosts::{self, Size, StubHosts};
use crate::report::Samples;

/// Ten stubs with 500 networks of one member each.
const OTHER_PROJECTS: Size =
    Size { hosts: 11, members: 1, networks: 500, interval: Duration::from_millis(500) };
const ROUNDS: usize = 7;
/// How long after a change the agent's CPU time still counts. It includes the CDI file and the check of the kernel.
const AFTERMATH: Duration = Duration::from_millis(600);
/// Longer than the agent reuses its traffic counters.
const READ_PAUSE: Duration = Duration::from_millis(1100);

pub struct PlatformScene {
    /// The first one is measured.
    pub hosts: [Host; 2],
    /// Its containers by project.
    pub containers: BTreeMap<usize, Container>,
    next_project: usize,
    stubs: Option<StubHosts>,
    pub lab: Lab,
}

impl PlatformScene {
    pub fn new() -> PlatformScene {
        let lab = Lab::new("platform");
        let hosts = ["a", "b"].map(|name| lab.host(name));
        for host in &hosts {
            host.set("gossip.interval_ms", "500").set("dns.upstreams", UPSTREAM);
        }
        lab::start(&hosts);
        PlatformScene { hosts, containers: BTreeMap::new(), next_project: 0, stubs: None, lab }
    }

    pub fn fill(&mut self, containers: usize) -> io::Result<()> {
        for _ in self.containers.len()..containers {
            self.start_project(0)?;
        }
        Ok(())
    }

    pub fn add_other_projects(&mut self) -> io::Result<()> {
        let place = self.lab.host("s");
        self.stubs =
            Some(StubHosts::gossiping_in_groups(&self.lab, &place, &self.hosts[0], OTHER_PROJECTS, 1)?);

        for host in &self.hosts {
            eventually(seconds(120), "the other projects are known", || {
                let networks = host.warren(&["status", "-o", "json"]).json()["networks"].as_u64();
                want(networks == Some(5000 + self.next_project as u64), networks)
            });
        }
        Ok(())
    }

    /// Attaches a new container to a new network.
    pub fn start_project(&mut self, host: usize) -> io::Result<()> {
        let project = self.new_project();
        let container = self.hosts[host].bare_container(&format!("c{project}"));
        attach(&self.hosts[host], &project_path(project), &container)?;
        if host == 0 {
            self.containers.insert(project, container);
        }
        Ok(())
    }

    /// The number of a project that has no network yet.
    pub fn new_project(&mut self) -> usize {
        self.next_project += 1;
        self.next_project - 1
    }

    /// Creates a network whose subnet overlaps no other, so that a router can join them all. Returns its path.
    pub fn create_routed_network(&self, number: usize) -> io::Result<String> {
        let network = project_path(100_000 + number);
        call(&self.hosts[0], "PUT", &network, &json!({ "subnet": format!("10.100.{number}.0/24") }))?;
        Ok(network)
    }

    /// The first host loses its processes and namespaces, and keeps its disk.
    pub fn cut_power(&self) {
        let host = &self.hosts[0];
        // An engine with hundreds of TUN devices takes over 10 s to exit.
        host.kill_all_within(seconds(60));
        for container in self.containers.values() {
            container.destroy();
        }
        host.drop_namespaces();
    }

    /// Starts the first host's agent, and then its containers in turn. Returns how many of them were refused.
    pub fn boot(&mut self) -> u32 {
        let host = &self.hosts[0];
        host.restart_agent();

        let mut refused = 0;
        for (project, container) in &mut self.containers {
            *container = host.bare_container(container.name());
            refused += u32::from(attach(host, &project_path(*project), container).is_err());
        }
        refused
    }

    pub fn pid(&self) -> i32 {
        self.hosts[0].agent_pid().cast_signed()
    }

    /// The median CPU time of the agent during a change and its aftermath.
    pub fn cpu_ms(&mut self, change: impl Fn(&mut PlatformScene) -> io::Result<()>) -> io::Result<f64> {
        let mut used = Vec::new();
        for _ in 0..ROUNDS {
            let before = cost::cpu_s(self.pid())?;
            change(self)?;
            pause(AFTERMATH);
            used.push(Duration::from_secs_f64(cost::cpu_s(self.pid())? - before));
        }
        Ok(Samples::new(used).p50())
    }

    /// The median CPU time of the agent during a GET.
    pub fn cpu_ms_of_read(&self, path: &str) -> io::Result<f64> {
        let mut used = Vec::new();
        for _ in 0..ROUNDS {
            pause(READ_PAUSE);
            let before = cost::cpu_s(self.pid())?;
            call(&self.hosts[0], "GET", path, &json!({}))?;
            used.push(Duration::from_secs_f64(cost::cpu_s(self.pid())? - before));
        }
        Ok(Samples::new(used).p50())
    }
}

/// The path of a project's network. The stubs have other ones.
pub fn project_path(project: usize) -> String {
    format!("/v1/networks/{}", stub_hosts::network(10_000 + project))
}

pub fn attach(host: &Host, network_path: &str, container: &Container) -> io::Result<()> {
    let body = json!({ "app": stub_hosts::app(0), "netns": { "path": container.netns().path() } });
    call(host, "PUT", &format!("{network_path}/members/{}", container.name()), &body)
}

pub fn detach(host: &Host, network_path: &str, container: &Container) -> io::Result<()> {
    call(host, "DELETE", &format!("{network_path}/members/{}", container.name()), &json!({}))
}

pub fn call(host: &Host, method: &str, path: &str, body: &Value) -> io::Result<()> {
    let answer = host.api(method, path, "application/json", body.to_string().as_bytes())?;
    if answer.status < 300 {
        Ok(())
    } else {
        Err(io::Error::other(format!("{method} {path}: {}", answer.body)))
    }
}
