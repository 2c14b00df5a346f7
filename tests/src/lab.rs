//! One lab: a directory, a region, an underlay, and the final check for leftovers.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::host::Host;
use crate::netns::Netns;
use crate::process::{self, Place};
use crate::rights::NAMESPACES;
use crate::site::{Family, Site};
use crate::wait::{eventually, seconds};

pub use crate::site::{REGION, warren};

/// A region on one switch. Hosts and containers share ownership of its state; the directory and
/// the namespaces are removed when the last owner is dropped.
pub struct Lab {
    site: Arc<Site>,
}

impl Lab {
    /// Creates a lab with an IPv4 underlay. Its directory's name includes the start of `name`.
    pub fn new(name: &str) -> Lab {
        Lab::on(name, Family::V4)
    }

    /// Like [`Lab::new`], with an IPv6-only underlay.
    pub fn on_ipv6(name: &str) -> Lab {
        Lab::on(name, Family::V6)
    }

    fn on(name: &str, family: Family) -> Lab {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        NAMESPACES.require();
        process::need(&["ip", "bridge"]);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        // Podman and Unix sockets limit the length of paths, so the length must not depend on the process id.
        let dir = PathBuf::from(format!("/run/warren-lab-{name:.7}-{:07}-{number:03}", std::process::id()));
        fs::create_dir_all(&dir).unwrap_or_else(|e| panic!("cannot create {}: {e}", dir.display()));
        let underlay = Netns::make(&dir.join("underlay"));
        underlay.run("ip link set lo up");
        underlay.run("ip link add br0 type bridge mcast_snooping 0");
        underlay.run("ip link set br0 up");
        let site = Site { dir, underlay, family, hosts: Mutex::default(), containers: Mutex::default() };
        let lab = Lab { site: Arc::new(site) };
        lab.make_region("region");
        lab
    }

    /// The lab's directory.
    pub fn dir(&self) -> &Path {
        &self.site.dir
    }

    /// The namespace of the switch that carries every frame between hosts.
    pub fn underlay(&self) -> &Netns {
        &self.site.underlay
    }

    /// Creates a new CA in the subdirectory `name`. The CA uses the lab's region name.
    pub fn make_region(&self, name: &str) -> PathBuf {
        let dir = self.site.dir.join(name);
        warren(&["region", "init", "--region", REGION, "--dir", &dir.display().to_string()]).ok();
        dir
    }

    /// Creates a host with an underlay MTU of 1500, without starting its agent.
    pub fn host(&self, name: &str) -> Host {
        self.host_with_mtu(name, 1500)
    }

    /// Like [`Lab::host`], with the given MTU.
    pub fn host_with_mtu(&self, name: &str, mtu: u32) -> Host {
        let mut hosts = self.site.hosts.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.push(name.to_owned());
        Host::new(self.site.clone(), name, hosts.len() as u8, mtu)
    }

    /// Starts hosts with these names, and waits until all agents are ready and see each other.
    pub fn region(&self, names: &[&str]) -> Vec<Host> {
        let hosts: Vec<Host> = names.iter().map(|name| self.host(name)).collect();
        start(&hosts);
        hosts
    }

    /// Like [`Lab::region`], with this value of `wireguard.backend`.
    pub fn region_with_backend(&self, names: &[&str], backend: &str) -> Vec<Host> {
        let hosts: Vec<Host> = names.iter().map(|name| self.host(name)).collect();
        for host in &hosts {
            host.set("wireguard.backend", backend);
        }
        start(&hosts);
        hosts
    }

    /// Like [`Lab::region`], but no link takes over if VXLAN fails.
    pub fn region_without_links(&self, names: &[&str]) -> Vec<Host> {
        let hosts: Vec<Host> = names.iter().map(|name| self.host(name)).collect();
        hosts.iter().for_each(|host| _ = host.set("underlay.links", "false"));
        start(&hosts);
        hosts
    }

    /// Asserts that warren left nothing behind: no namespaces, host links or unreleased members, and no links,
    /// tables, routes or sockets in containers. Cleanup normally finishes within a second of the last detach.
    #[track_caller]
    pub fn assert_clean(&self) {
        eventually(seconds(5), "warren left nothing behind", || {
            let left = self.left();
            if left.is_empty() { Ok(()) } else { Err(left.join("; ")) }
        });
    }

    /// Describes the objects that warren left behind.
    pub fn left(&self) -> Vec<String> {
        let mut left = Vec::new();
        for host in self.site.hosts.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            left.extend(left_on_host(&self.site.dir.join(host)));
        }
        for (host, netns) in self.site.containers.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            if netns.exists() {
                left.extend(
                    left_in_container(netns).map(|what| format!("{host} {}: {what}", netns.path().display())),
                );
            }
        }
        left
    }
}

/// Starts all agents together, and waits until each is ready and sees all of them.
#[track_caller]
pub fn start(hosts: &[Host]) {
    hosts.iter().for_each(Host::start_agent);
    hosts.iter().for_each(Host::wait_ready);
    hosts.iter().for_each(|host| host.wait_hosts(hosts.len()));
}

fn left_on_host(dir: &Path) -> Vec<String> {
    let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten().map(|e| e.path());
    let namespaces = entries(dir.join("run/netns")).map(|path| {
        let what = if Netns::at(&path).exists() { "namespace" } else { "empty file" };
        format!("{what} {}", path.display())
    });
    let released = |path: &PathBuf| {
        fs::read_to_string(path).is_ok_and(|text| text.replace(' ', "").contains(r#""state":"released""#))
    };
    let members = entries(dir.join("state/members"))
        .filter(|path| !released(path))
        .map(|path| format!("member {}", path.display()));
    let netns = Netns::at(dir.join("netns"));
    let ours =
        |name: &&str| !matches!(*name, "eth0" | "docker0" | "docker_gwbridge") && !name.starts_with("to-");
    let links = if netns.exists() { added_links(&netns) } else { Vec::new() };
    let links = links.iter().map(String::as_str).filter(ours).map(|name| format!("link {name} on the host"));
    namespaces.chain(members).chain(links).collect()
}

/// Describes the objects that warren left in a container.
pub fn left_in_container(netns: &Netns) -> impl Iterator<Item = String> + use<> {
    process::need(&["nft", "ss"]);
    let tables = netns.run("nft list tables");
    let routes =
        netns.run("ip route show table all proto 87") + &netns.run("ip -6 route show table all proto 87");
    let sockets = netns.run("ss -Hlntu");
    let lines = |text: &str, what: &str, mark: &str| -> Vec<String> {
        text.lines().filter(|l| l.contains(mark)).map(|l| format!("{what} {}", l.trim())).collect()
    };
    let links =
        link_names(netns).into_iter().filter(|name| name.starts_with("wg")).map(|n| format!("link {n}"));
    let found =
        [lines(&tables, "", "warren"), lines(&routes, "route", ""), lines(&sockets, "socket", ":61053")];
    found.into_iter().flatten().chain(links)
}

/// The names of the links in a namespace.
pub fn link_names(netns: &Netns) -> Vec<String> {
    names_in(&netns.run("ip -o link show"))
}

/// The links of a namespace that a new one does not have. The kernel adds `lo`, and with some modules `sit0` or `tunl0`.
pub fn added_links(netns: &Netns) -> Vec<String> {
    let mut names = link_names(netns);
    let output = process::command("ip", Place::New).args(["-o", "link", "show"]).output().expect("ip runs");
    let initial = names_in(&String::from_utf8_lossy(&output.stdout));

    names.retain(|name| !initial.contains(name));
    names
}

fn names_in(links: &str) -> Vec<String> {
    let name = |line: &str| line.split(": ").nth(1)?.split('@').next().map(str::to_owned);
    links.lines().filter_map(name).collect()
}
