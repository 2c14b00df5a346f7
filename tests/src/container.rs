//! A test container: a network namespace, with helpers that act as an app inside it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use hickory_proto::rr::RecordType;

use crate::cli::{Attached, Outcome};
use crate::clients::dns::{self, Reply};
use crate::clients::traffic::{self, Echo};
use crate::netns::Netns;
use crate::process::{self, Place};
use crate::site::{Site, warren};
use crate::wait::{patience, seconds};

/// A container on a host.
pub struct Container {
    site: Arc<Site>,
    name: String,
    netns: Netns,
    socket: PathBuf,
    docker_address: OnceLock<Ipv4Addr>,
    /// The process that keeps the namespace alive, if it is not mounted.
    process: Mutex<Option<Child>>,
}

impl Container {
    pub(crate) fn mounted(site: Arc<Site>, socket: PathBuf, name: &str, netns: Netns) -> Container {
        Container {
            site,
            name: name.to_owned(),
            netns,
            socket,
            docker_address: OnceLock::new(),
            process: Mutex::default(),
        }
    }

    pub(crate) fn of_process(site: Arc<Site>, socket: PathBuf, name: &str) -> Container {
        let mut command = process::command("sleep", Place::New);
        command.arg("infinity").stdin(Stdio::null()).stdout(Stdio::null());
        let child = process::spawn(command).unwrap_or_else(|e| panic!("cannot run sleep: {e}"));
        let netns = Netns::at(format!("/proc/{}/ns/net", child.id()));
        let container = Container::mounted(site, socket, name, netns);
        *container.process.lock().unwrap_or_else(PoisonError::into_inner) = Some(child);
        container
    }

    /// The container's name, also used as its `--id`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its network namespace.
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// The name of the host-side veth peer of the container's `eth0`.
    pub fn port(&self) -> String {
        format!("to-{}", self.name)
    }

    /// Its address on the host's bridge.
    pub fn docker_address(&self) -> Ipv4Addr {
        *self.docker_address.get().unwrap_or_else(|| panic!("{} has no eth0", self.name))
    }

    pub(crate) fn set_docker_address(&self, address: Ipv4Addr) {
        self.docker_address.set(address).expect("a container is plugged in once");
    }

    /// The pid of the process that keeps the namespace alive.
    pub fn pid(&self) -> u32 {
        let process = self.process.lock().unwrap_or_else(PoisonError::into_inner);
        process.as_ref().unwrap_or_else(|| panic!("{} has no process", self.name)).id()
    }

    /// Runs `warren attach` for this container with further arguments; requests JSON output.
    pub fn attach(&self, network: &str, app: &str, more: &[&str]) -> Outcome {
        self.attach_with(&[&["--network", network, "--app", app], more].concat())
    }

    /// Runs `warren attach` for this container with these arguments; requests JSON output.
    pub fn attach_with(&self, more: &[&str]) -> Outcome {
        let socket = self.socket.display().to_string();
        let held = match &*self.process.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(child) => ["--pid".to_owned(), child.id().to_string()],
            None => ["--netns".to_owned(), self.netns.path().display().to_string()],
        };
        let mut args = vec!["--socket", &socket, "attach", "-o", "json"];
        args.extend(held.iter().map(String::as_str));
        if !more.contains(&"--id") {
            args.extend(["--id", &self.name]);
        }
        args.extend(more);
        warren(&args)
    }

    /// Attaches the container with the given process type. Panics on failure.
    #[track_caller]
    pub fn join(&self, network: &str, app: &str, process: &str) -> Attached {
        self.attach(network, app, &["--type", process]).json().into()
    }

    /// Runs `warren detach` for this container.
    pub fn detach(&self, network: &str) -> Outcome {
        let socket = self.socket.display().to_string();
        warren(&["--socket", &socket, "detach", "--network", network, &self.name])
    }

    /// Starts a TCP and UDP echo server that responds with the container's name.
    #[track_caller]
    pub fn echo(&self, port: u16) -> Echo {
        Echo::serve(&self.netns, &self.name, port)
    }

    /// Connects to an echo server over TCP and returns the server's name.
    pub fn ask_tcp(&self, to: impl Into<IpAddr>, port: u16) -> io::Result<String> {
        let to = SocketAddr::new(to.into(), port);
        self.netns.try_enter(|| traffic::ask_tcp(to, b"ping"))?
    }

    /// Sends an unfragmented datagram with a payload of `bytes` bytes to an echo server. Returns the server's name.
    pub fn ask_udp(&self, to: impl Into<IpAddr>, port: u16, bytes: usize) -> io::Result<String> {
        let to = SocketAddr::new(to.into(), port);
        self.netns.try_enter(|| traffic::ask_udp(to, bytes))?
    }

    /// Queries the container's name server over UDP.
    pub fn lookup(&self, name: &str, kind: RecordType) -> io::Result<Reply> {
        self.netns.try_enter(|| dns::lookup(name, kind, patience(seconds(2))))?
    }

    /// Resolves a name to sorted IPv4 addresses. Returns an empty list on error.
    pub fn addresses(&self, name: &str) -> Vec<IpAddr> {
        let mut addresses = self.lookup(name, RecordType::A).map(|a| a.addresses).unwrap_or_default();
        addresses.sort();
        addresses
    }

    /// Runs the real `dig` in the container and returns its output.
    #[track_caller]
    pub fn dig(&self, args: &str) -> String {
        process::need(&["dig"]);
        let line = format!("dig @{} +tries=1 +time=2 {args}", dns::SERVER.ip());
        let output = self.netns.try_run(&line);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Whether one unfragmented ping with a payload of `bytes` bytes is answered within a second.
    pub fn ping(&self, to: impl Into<IpAddr>, bytes: usize) -> bool {
        process::need(&["ping"]);
        let line = format!("ping -n -q -c 1 -W 1 -M do -s {bytes} {}", to.into());
        self.netns.try_run(&line).status.success()
    }

    /// Stops the container as a runtime does: removes its mount or kills its process.
    pub fn destroy(&self) {
        match self.process.lock().unwrap_or_else(PoisonError::into_inner).take() {
            Some(mut child) => {
                let _ = child.kill();
                let _ = child.wait();
            }
            None => {
                self.netns.unmount();
                // Other mount namespaces keep their copies of the mount until its file is deleted. The new file is
                // what an agent sees between a runtime's two steps.
                let path = self.netns.path();
                let replaced = std::fs::remove_file(path).and_then(|()| std::fs::write(path, ""));
                replaced.unwrap_or_else(|e| panic!("replace {}: {e}", path.display()));
                let mut containers = self.site.containers.lock().unwrap_or_else(PoisonError::into_inner);
                containers.retain(|(_, netns)| netns.path() != self.netns.path());
            }
        }
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if let Some(child) = self.process.lock().unwrap_or_else(PoisonError::into_inner).as_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
