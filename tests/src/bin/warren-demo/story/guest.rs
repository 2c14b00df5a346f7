//! The demo's step for a guest.

use std::process::Command;

use tests::Netns;
use tests::programs::device::DeviceTunnel;

use super::{Region, typed};

/// Without root, `make demo` cannot install the laptop's programs.
pub fn has_programs() -> bool {
    ["wg", "wireguard-go"].into_iter().all(|program| Command::new(program).arg("--version").output().is_ok())
}

pub fn visit(region: &Region) -> ((), String) {
    let host = &region.hosts[2];
    let laptop = Netns::make(&region.lab.dir().join("laptop"));
    region.switch.plug(&laptop, "eth0", &["192.0.2.100/24"]);

    let line = "warren guest add alice --network private";
    let added = host.run(line);
    let page = DeviceTunnel::up(&laptop, &added.ok().stdout).page("web.private.internal");
    assert!(page.starts_with("Hello from host-"), "{page}");
    host.run("warren guest rm alice").ok();

    let shown = typed(host, line, added.stderr.lines().next().unwrap_or_default());
    ((), format!("web.private.internal answers it with \"{}\"{shown}", page.trim_end()))
}
