//! Points a Podman container at our name server, so that it needs no `--dns`. Podman 5 fills the file only after
//! the hook has run, so there this has no effect.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Deserialize;

/// The files from which Podman copies name servers.
const HOST_FILES: [&str; 3] =
    ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];

#[derive(Deserialize)]
struct BundleConfig {
    #[serde(default)]
    mounts: Vec<BundleMount>,
}

#[derive(Deserialize)]
struct BundleMount {
    #[serde(default)]
    source: PathBuf,
}

/// Changes only the file that Podman wrote for this container, never one that the user mounted or a pod shares.
pub(super) fn set_name_server(bundle: &Path, container: &str, server: Ipv4Addr) -> io::Result<()> {
    let config: BundleConfig = serde_json::from_slice(&fs::read(bundle.join("config.json"))?)?;
    let own = Path::new(container).join("userdata/resolv.conf");
    let Some(mount) = config.mounts.iter().find(|mount| mount.source.ends_with(&own)) else { return Ok(()) };
    let host = HOST_FILES.map(|file| fs::read_to_string(file).unwrap_or_default()).join("\n");
    // In place: the file is mounted already.
    with_name_server(&fs::read_to_string(&mount.source)?, &host, server)
        .map_or(Ok(()), |text| fs::write(&mount.source, text))
}

/// Replaces the host's name servers by `server`, which forwards to them. None if the container has others, from `--dns`
/// or a Podman network: it would lose their names.
fn with_name_server(container: &str, host: &str, server: Ipv4Addr) -> Option<String> {
    let is_hosts = |address| host.lines().any(|line| name_server(line) == Some(address));
    (!container.is_empty() && container.lines().filter_map(name_server).all(is_hosts)).then(|| {
        let others = container.lines().filter(|line| name_server(line).is_none());
        others.fold(format!("nameserver {server}\n"), |text, line| text + line + "\n")
    })
}

fn name_server(line: &str) -> Option<&str> {
    line.trim_start().strip_prefix("nameserver")?.split_whitespace().next()
}
