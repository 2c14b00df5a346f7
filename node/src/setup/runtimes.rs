//! Registers this binary with container runtimes that run external programs: CNI plugins, netavark drivers and OCI
//! hooks. Docker and Podman's API need no registration.

use std::io;
use std::path::Path;

use node_state::error::Error;

use super::files::InstalledFiles;

/// The runtimes' directories, and the plugin link to create in each.
const PLUGINS: [(&str, &str); 3] = [
    ("/opt/cni/bin", "/opt/cni/bin/warren"),
    ("/usr/lib/cni", "/usr/lib/cni/warren"),
    (CONTAINERS, "/usr/local/lib/netavark/warren"),
];
/// The configuration directory of Podman and CRI-O.
const CONTAINERS: &str = "/etc/containers";
/// Where the hook file is installed. By default, Podman reads hooks only from this directory.
const HOOK_PATH: &str = "/usr/share/containers/oci/hooks.d/warren.json";
/// Where the hook file is installed if /usr is read-only. This location requires `hooks_dir` in containers.conf.
const ETC_HOOK_PATH: &str = "/etc/containers/oci/hooks.d/warren.json";
/// The hook definition in `node/dist`, which packages install too.
const HOOK: &str = include_str!("../../dist/hooks.d/warren.json");

/// Whether this machine has a runtime that needs a link or a hook.
pub fn is_any_present() -> bool {
    PLUGINS.iter().any(|(directory, _)| Path::new(directory).exists())
}

/// Installs links and hooks for the runtimes on this machine.
pub fn install(files: &InstalledFiles, program: &Path) -> Result<(), Error> {
    write(files, program)
        .map_err(|error| Error::failed(format!("cannot install plugins for container runtimes: {error}")))
}

fn write(files: &InstalledFiles, program: &Path) -> io::Result<()> {
    for (directory, link) in PLUGINS {
        if Path::new(directory).exists() {
            files.link(program, Path::new(link))?;
        }
    }
    let hook = HOOK.replace("/usr/bin/warren", &program.display().to_string());
    let is_writable = rustix::fs::access("/usr/share", rustix::fs::Access::WRITE_OK).is_ok();
    let path = Path::new(if is_writable { HOOK_PATH } else { ETC_HOOK_PATH });
    if Path::new(CONTAINERS).exists() && !files.is_foreign(path) {
        files.write(path, hook.as_bytes(), 0o644)?;
    }
    Ok(())
}
