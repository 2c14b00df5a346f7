//! A guest's laptop: Debian 13 behind NAT, with wg-quick, systemd-resolved and NetworkManager.

use std::process::Command;

use super::rack::Server;
use crate::cli::Outcome;
use crate::lab::Lab;
use crate::underlay::internet::HomeSite;

/// Boots a laptop from the root of `tests/roots/laptop`. NetworkManager is not started.
#[track_caller]
pub fn laptop(lab: &Lab, site: &HomeSite) -> Server {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/roots/laptop");
    let root = Outcome::of(script.to_owned(), &Command::new(script).output().expect("the script runs"));

    let mut laptop = Server::unpack(lab, 12, root.ok().stdout.trim());
    laptop.connect_to(site);
    laptop.boot();
    laptop.run("ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf").ok();
    laptop
}
