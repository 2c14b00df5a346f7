//! A release, as users get it. Comments name the public reports about other products that a check repeats.

mod image;
mod layouts;
mod rootless;
mod script;

use tests::Lab;
use tests::machines::rack::Server;
use tests::machines::release::{INSTALL, empty_server};

/// Installs the release of `.ci/next-release`, whose version starts with 9.
const UPGRADE: &str = "curl -fsSL http://192.0.2.254/dist-next/install.sh | sh";

/// A region of one host, which runs `far` in `private`.
fn first_host(lab: &Lab) -> Server {
    let server = empty_server(lab, 1, "");
    server.run(&format!("{INSTALL} && warren up --region lab")).ok();
    server.serve("far", "private");
    server
}

fn reboot(server: &mut Server) {
    server.shut_down();
    eprintln!("{} has booted in {:.1?}", server.name(), server.boot());
}
