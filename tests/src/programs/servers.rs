//! Servers for deploys, which react to their stop signal as they do anywhere else.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use rustix::process::Signal;

use crate::netns::Netns;
use crate::process::{self, Background};
use crate::programs::docker::{Docker, image_of};

/// The port of every server.
pub const PORT: u16 = 3000;
/// The image with both servers.
const IMAGE: &str = "servers:lab";

const PREBUILT: &str = "/bin/plain-server";

/// An HTTP server on [`PORT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerKind {
    /// Debian's nginx with its workers. Its stop signal is SIGQUIT, as in its official image.
    Nginx,
    /// A server that takes 2 s to start, and does not finish its connections.
    Plain,
}

/// The files of both servers.
pub struct ServerFiles(PathBuf);

impl ServerFiles {
    /// Builds them in a new directory below `dir`.
    #[track_caller]
    pub fn build(dir: &Path) -> ServerFiles {
        process::need(&["nginx"]);
        let files = ServerFiles(dir.join("servers"));
        let build = || {
            fs::create_dir_all(&files.0)?;
            fs::write(files.0.join("plain.c"), include_str!("servers/plain.c"))?;
            fs::write(files.0.join("nginx.conf"), nginx_config("worker_processes auto;", "return 200 ok;"))?;
            // The emulated machine of tests/kernel has no compiler.
            if Path::new(PREBUILT).exists() {
                return Command::new("cp").arg(PREBUILT).arg(files.0.join("plain")).status();
            }
            Command::new("cc").args("-O -pthread -o plain plain.c".split(' ')).current_dir(&files.0).status()
        };
        assert!(
            build().is_ok_and(|status| status.success()),
            "cannot build the servers in {}",
            files.0.display()
        );
        files
    }

    fn command_line(&self, kind: ServerKind) -> String {
        match kind {
            ServerKind::Nginx => format!("nginx -e stderr -c nginx.conf -p {}", self.0.display()),
            ServerKind::Plain => format!("{}/plain", self.0.display()),
        }
    }

    /// Starts a server in a namespace. Like a container, it ends with its first process.
    #[track_caller]
    pub fn start(&self, kind: ServerKind, netns: &Netns) -> RunningServer {
        let line = format!("--pid --fork --kill-child {}", self.command_line(kind));
        RunningServer { kind, process: Background::start(netns.command("unshare"), &line) }
    }

    /// Gives Docker daemons the image.
    #[track_caller]
    pub fn import(&self, dockers: &[&Docker]) {
        let files = ["plain", "nginx.conf"].map(|name| self.0.join(name).display().to_string());
        let tar = image_of(
            &self.0,
            &["/usr/sbin/nginx", "/etc/passwd", "/etc/group", &files[0], &files[1]],
            |_| Ok(()),
        );
        dockers.iter().for_each(|docker| _ = docker.run(&["import", &tar.display().to_string(), IMAGE]).ok());
    }

    /// Runs `docker run -d` for a server, with these options.
    #[track_caller]
    pub fn run(&self, kind: ServerKind, docker: &Docker, options: &str) {
        let signal = if kind == ServerKind::Nginx { "SIGQUIT" } else { "SIGTERM" };
        let line = format!("run -d {options} --stop-signal {signal} {IMAGE} {}", self.command_line(kind));
        docker.run(&Vec::from_iter(line.split_whitespace())).ok();
    }

    /// The arguments for an nginx on [`PORT`] that resolves `upstream` once, and gives it a second to accept.
    pub fn proxy_arguments(&self, upstream: &str) -> io::Result<String> {
        let location = format!("proxy_pass http://{upstream}:{PORT}; proxy_connect_timeout 1s;");
        fs::write(self.0.join("proxy.conf"), nginx_config("master_process off;", &location))?;
        Ok(format!("-e /dev/null -c proxy.conf -p {}", self.0.display()))
    }
}

/// A server in a namespace.
pub struct RunningServer {
    kind: ServerKind,
    process: Background,
}

impl RunningServer {
    /// Sends its stop signal, and waits until it has exited.
    #[track_caller]
    pub fn stop(mut self) {
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.process.pid()));
        let pid = children.ok().and_then(|text| rustix::process::Pid::from_raw(text.trim().parse().ok()?));
        let signal = if self.kind == ServerKind::Nginx { Signal::QUIT } else { Signal::TERM };
        rustix::process::kill_process(pid.expect("the server runs"), signal).expect("the server runs");
        self.process.wait();
    }
}

/// Waits until a server accepts connections.
#[track_caller]
pub fn wait_until_listening(client: &Netns, server: SocketAddr) {
    crate::eventually(crate::seconds(30), &format!("{server} accepts a connection"), || {
        client
            .enter(|| std::net::TcpStream::connect_timeout(&server, crate::seconds(1)))
            .map_err(|e| e.to_string())
    });
}

fn nginx_config(processes: &str, location: &str) -> String {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path .;"))
        .concat();
    format!(
        "daemon off; user root; pid nginx.pid; {processes} events {{ worker_connections 9000; }} \
         http {{ access_log off; {paths} server {{ listen {PORT}; location / {{ {location} }} }} }}"
    )
}
