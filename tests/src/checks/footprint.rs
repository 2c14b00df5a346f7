//! The resources that a region uses, for detecting leaks.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::container::Container;
use crate::host::Host;
use crate::lab::link_names;
use crate::wait::{eventually, seconds, want};

/// Tolerance for descriptor counts, which vary with the number of open connections.
const SLACK: usize = 8;

/// Namespaces, links, tables, routes and processes by name, and how many descriptors each process holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Footprint {
    objects: BTreeSet<String>,
    descriptors: Vec<(String, usize)>,
}

impl Footprint {
    /// Records the current footprint. All agents and engines must be running.
    pub fn of(hosts: &[Host], containers: &[&Container]) -> Footprint {
        let objects = hosts.iter().flat_map(of_host).chain(containers.iter().flat_map(|c| of_container(c)));
        Footprint { objects: objects.collect(), descriptors: hosts.iter().flat_map(descriptors).collect() }
    }

    /// Waits until the current footprint matches `self`. On timeout, panics and prints the difference.
    #[track_caller]
    pub fn wait_until_restored(&self, hosts: &[Host], containers: &[&Container]) -> Footprint {
        eventually(seconds(20), "resource usage is back to its baseline", || {
            let now = Footprint::of(hosts, containers);
            let changed: Vec<&String> = now.objects.symmetric_difference(&self.objects).collect();
            want(changed.is_empty(), changed)?;
            let more = self.descriptors.iter().zip(&now.descriptors).any(|(was, is)| is.1 > was.1 + SLACK);
            want(!more, (&self.descriptors, &now.descriptors))?;
            Ok(now)
        })
    }
}

impl std::fmt::Display for Footprint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} objects; descriptors:", self.objects.len())?;
        self.descriptors.iter().try_for_each(|(process, count)| write!(f, " {process} {count}"))
    }
}

fn of_host(host: &Host) -> Vec<String> {
    let name = host.name();
    let inner = entries(&host.dir().join("run/netns"));
    let links = |netns: &str| link_names(&host.inner(netns)).join(" ");
    let mut objects: Vec<String> =
        inner.iter().map(|netns| format!("{name}: {netns} with {}", links(netns))).collect();
    objects.push(format!("{name}: links {}", link_names(host.netns()).join(" ")));
    objects.push(format!("{name}: tables {:?}", host.netns().run("nft list tables")));
    objects.push(format!("{name}: {} engines", engines(host).len()));
    objects
}

/// Lists a container's routes, tables, sockets and links. Each is a separate entry, so that the kernel's ordering does
/// not matter.
fn of_container(container: &Container) -> Vec<String> {
    let netns = container.netns();
    // List only warren's routes (protocol 87), because the kernel adds eth0's routes asynchronously.
    let routes = ["ip -4 route show table all proto 87", "ip -6 route show table all proto 87"];
    let commands = [routes[0], routes[1], "nft list tables", "ss -Hlntu"];
    let seen = commands.map(|command| (command, netns.run(command)));
    let lines =
        seen.iter().flat_map(|(command, text)| text.lines().map(move |line| format!("{command}: {line}")));
    let links = link_names(netns).into_iter().map(|link| format!("link {link}"));
    lines.chain(links).map(|object| format!("{}: {object}", container.name())).collect()
}

fn descriptors(host: &Host) -> Vec<(String, usize)> {
    let count = |pid: String| entries(&Path::new("/proc").join(pid).join("fd")).len();
    let agent = (format!("agent-{}", host.name()), count(host.agent_pid().to_string()));
    let engine = engines(host).into_iter().map(|pid| (format!("engine-{}", host.name()), count(pid)));
    [agent].into_iter().chain(engine).collect()
}

/// The pids of this host's running engines.
fn engines(host: &Host) -> Vec<String> {
    let socket = host.dir().join("run/engine.sock").display().to_string();
    let serves = |pid: &String| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
        words.contains(&b"engine".as_slice()) && words.contains(&socket.as_bytes())
    };
    entries(Path::new("/proc"))
        .into_iter()
        .filter(|name| name.parse::<u32>().is_ok())
        .filter(serves)
        .collect()
}

/// The sorted names in a directory. Empty if the directory does not exist.
fn entries(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory).into_iter().flatten().flatten();
    let names: BTreeSet<String> =
        names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.into_iter().collect()
}
