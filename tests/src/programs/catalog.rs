//! Readers of the catalog: a plain client, and Traefik.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::clients::http::{self, Response};
use crate::process::Background;
use crate::programs::docker::Docker;
use crate::programs::servers::{ServerFiles, ServerKind};
use crate::workloads::load::Load;
use crate::{Container, Host, Lab, Netns, eventually, lab, patience, seconds, want};

/// The catalog's socket on a host.
pub fn socket(host: &Host) -> PathBuf {
    host.socket().with_file_name("catalog/docker.sock")
}

/// A program that `.ci/stack` has unpacked.
#[track_caller]
pub fn stack_program(name: &str) -> PathBuf {
    PathBuf::from(
        std::env::var_os("WARREN_STACK").expect("run this with `.ci/stack`, as `make e2e-stack` does"),
    )
    .join(name)
}

/// Calls a host's catalog from a network namespace.
pub struct CatalogClient {
    netns: Netns,
    socket: PathBuf,
}

impl CatalogClient {
    /// Connects only when it is used.
    pub fn new(host: &Host, netns: &Netns) -> CatalogClient {
        CatalogClient { netns: netns.clone(), socket: socket(host) }
    }

    /// Sends a request such as `GET /events`, and returns its connection. The response to HTTP/1.0 has no chunks.
    #[track_caller]
    pub fn send(&self, request: &str) -> UnixStream {
        let mut stream = self.netns.enter(|| UnixStream::connect(&self.socket)).expect("the catalog listens");
        stream.set_read_timeout(Some(patience(seconds(20)))).expect("the timeout is valid");
        stream.write_all(format!("{request} HTTP/1.0\r\n\r\n").as_bytes()).expect("the catalog reads");
        stream
    }

    /// Sends a request, and reads the whole response.
    #[track_caller]
    pub fn call(&self, request: &str) -> Response {
        http::read_response(self.send(request)).expect("the catalog responds")
    }

    /// The listed containers.
    #[track_caller]
    pub fn list(&self) -> Vec<Value> {
        let response = self.call("GET /v1.44/containers/json");
        serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("no list: {response:?}"))
    }

    /// Their names, sorted.
    #[track_caller]
    pub fn names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for container in self.list() {
            names.push(container["Names"][0].as_str().expect("a container has a name")[1..].to_owned());
        }
        names.sort();
        names
    }

    /// Waits until exactly these containers are listed.
    #[track_caller]
    pub fn wait_for(&self, expected: &[&str]) {
        eventually(seconds(20), &format!("the catalog lists {expected:?}"), || {
            let names = self.names();
            want(names == expected, names)
        });
    }
}

/// Traefik with its default timing, on port 80 of a namespace.
pub struct Traefik {
    netns: Netns,
    _process: Background,
}

impl Traefik {
    /// Starts `traefik` or `traefik-2`, with its Docker provider at a socket.
    #[track_caller]
    pub fn start(program: &str, netns: &Netns, endpoint: &Path) -> Traefik {
        Traefik::start_with(program, netns, endpoint, "")
    }

    /// Like [`start`](Self::start), with more options.
    #[track_caller]
    pub fn start_with(program: &str, netns: &Netns, endpoint: &Path, more: &str) -> Traefik {
        let options = format!(
            "--entrypoints.web.address=:80 --global.checknewversion=false --providers.docker.exposedbydefault=false \
             --providers.docker.endpoint=unix://{} {more}",
            endpoint.display()
        );
        let command = netns.command(&stack_program(program).display().to_string());
        Traefik { netns: netns.clone(), _process: Background::start(command, options.trim_end()) }
    }

    /// The options of `docker run` that route a host name to a container's lowest exposed port.
    pub fn labels(site: &str) -> String {
        format!(
            "-l traefik.enable=true -l traefik.http.routers.{site}.rule=Host(`{site}`) \
             -l traefik.http.services.{site}.loadbalancer.passhostheader=true"
        )
    }

    /// The status of a site's front page.
    pub fn status(&self, site: &str) -> io::Result<u16> {
        let mut stream = self.netns.enter(|| TcpStream::connect((Ipv4Addr::LOCALHOST, 80)))?;
        stream.set_read_timeout(Some(patience(seconds(2))))?;
        stream.write_all(format!("GET / HTTP/1.0\r\nHost: {site}\r\n\r\n").as_bytes())?;
        Ok(http::read_response(stream)?.status)
    }

    /// Waits until a site has this status.
    #[track_caller]
    pub fn wait_for(&self, site: &str, expected: u16) {
        eventually(seconds(30), &format!("Traefik answers {expected} for {site}"), || {
            let status = self.status(site).map_err(|error| error.to_string())?;
            want(status == expected, status)
        });
    }

    /// Starts requests for the site `app`.
    pub fn load(&self, per_s: u32) -> Load {
        Load::start(&self.netns, SocketAddr::from((Ipv4Addr::LOCALHOST, 80)), per_s, false)
    }
}

/// Traefik on a host of its own, and the site `app`, whose one container moves between two Docker hosts.
pub struct RoutedApp {
    /// Reads the catalog of the last host.
    pub traefik: Traefik,
    /// The daemons of the first two hosts.
    pub dockers: [Docker; 2],
    /// The servers in their image.
    pub files: ServerFiles,
    /// The number of the running container. Its parity says where it runs.
    number: usize,
    _proxy: Container,
    /// All are in the network `shop`.
    pub hosts: [Host; 3],
}

impl RoutedApp {
    /// Returns once the site works.
    #[track_caller]
    pub fn start(lab: &Lab, program: &str) -> RoutedApp {
        let hosts = ["b", "c", "a"].map(|name| lab.host(name));
        for host in &hosts {
            host.set("gossip.interval_ms", "500");
        }
        let dockers = [Docker::start(&hosts[0]), Docker::start(&hosts[1])];
        let files = ServerFiles::build(lab.dir());
        files.import(&dockers.each_ref());
        lab::start(&hosts);
        for host in &hosts {
            host.shell("warren network create shop").ok();
        }

        let proxy = hosts[2].container("proxy");
        proxy.join("shop", "proxy", "web");
        let traefik = Traefik::start(program, proxy.netns(), &socket(&hosts[2]));
        let app = RoutedApp { traefik, dockers, files, number: 0, _proxy: proxy, hosts };
        app.start_container();
        app.traefik.wait_for("app", 200);
        app
    }

    fn start_container(&self) {
        let labels = Traefik::labels("app");
        let options =
            format!("--network shop --name app-{} --expose 3000 -l warren.app=app {labels}", self.number);
        self.files.run(ServerKind::Plain, &self.dockers[self.number % 2], &options);
    }

    /// Replaces the container as the guide does, without a pause.
    #[track_caller]
    pub fn deploy(&mut self) {
        let old = format!("app-{}", self.number);
        let place = self.number % 2;
        self.number += 1;

        self.start_container();
        self.hosts[place].warren(&["drain", "--require-successor", &old]).ok();
        self.dockers[place].run(&["stop", &old]).ok();
        self.dockers[place].run(&["rm", &old]).ok();
    }

    /// Stops and starts each agent, and then kills and starts each.
    #[track_caller]
    pub fn restart_agents(&self) {
        for host in &self.hosts {
            host.stop_agent();
            host.restart_agent();
        }
        for host in &self.hosts {
            host.kill_agent();
            host.restart_agent();
        }
    }
}
