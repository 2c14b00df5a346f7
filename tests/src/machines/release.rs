//! The files of `make lab-dist` on a web server and in a registry, and servers without a compiler that download them.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cli::Outcome;
use crate::lab::Lab;
use crate::machines::rack::Server;
use crate::netns::Netns;
use crate::process::{self, Background};
use crate::wait::{eventually, seconds};

/// What a user types.
pub const INSTALL: &str = "curl -fsSL http://192.0.2.254/dist/install.sh | sh";

/// nginx and Docker's registry, at 192.0.2.254.
pub struct ReleaseSite {
    switch: Netns,
    dir: PathBuf,
    _processes: [Background; 2],
}

impl ReleaseSite {
    /// Serves the directories in `target` under their names. The registry starts empty.
    #[track_caller]
    pub fn start(lab: &Lab) -> ReleaseSite {
        process::need(&["nginx", "docker-registry", "skopeo"]);
        assert!(target().join("dist/install.sh").exists(), "`make lab-dist` builds the release");
        let switch = lab.underlay().clone();
        switch.run("ip address replace 192.0.2.254/24 dev br0");

        let dir = lab.dir().display();
        let web = format!(
            "daemon off; master_process off; user root; pid {dir}/nginx.pid; events {{}} \
             http {{ access_log {dir}/access.log; server {{ listen 192.0.2.254:80; root {}; }} }}",
            target().display()
        );
        fs::write(lab.dir().join("nginx.conf"), web).expect("the lab is writable");
        let nginx = Background::start(switch.command("nginx"), &format!("-e stderr -c {dir}/nginx.conf"));

        let settings = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {dir}/registry}}}}\nhttp: {{addr: '192.0.2.254:5000'}}"
        );
        fs::write(lab.dir().join("registry.yml"), settings).expect("the lab is writable");
        let mut registry = switch.command("docker-registry");
        registry.stdout(Stdio::null()).stderr(Stdio::null());
        let registry = Background::start(registry, &format!("serve {dir}/registry.yml"));

        for port in [80, 5000] {
            eventually(seconds(30), "the site listens", || {
                switch.enter(|| TcpStream::connect(("192.0.2.254", port))).map_err(|error| error.to_string())
            });
        }
        ReleaseSite { switch, dir: lab.dir().to_owned(), _processes: [nginx, registry] }
    }

    /// Pushes the image of `dist` or `dist-next`, with that name as its tag.
    #[track_caller]
    pub fn push_image(&self, release: &str) {
        let archive = target().join(release).join("warren-image.tar");
        self.switch.run(&format!(
            "skopeo copy --all --dest-tls-verify=false oci-archive:{} docker://192.0.2.254:5000/warren:{release}",
            archive.display()
        ));
    }

    /// The web server's log.
    pub fn requests(&self) -> String {
        fs::read_to_string(self.dir.join("access.log")).expect("nginx has a log")
    }
}

/// The directory that has `dist`.
pub fn target() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target")
}

/// Boots a server from the root of `tests/roots/release`. The shell script `layout` changes its disk first.
#[track_caller]
pub fn empty_server(lab: &Lab, number: u8, layout: &str) -> Server {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/roots/release");
    let root = Outcome::of(script.to_owned(), &Command::new(script).output().expect("the script runs"));

    let server = Server::rent_with(lab, number, None, root.ok().stdout.trim(), |server| {
        let output = Command::new("chroot").arg(server.file("/")).args(["sh", "-ec", layout]).output();
        Outcome::of(layout.to_owned(), &output.expect("chroot runs")).ok();
    });
    server.run("! command -v cc cargo warren").ok();
    server
}
