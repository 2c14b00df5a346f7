//! Registers this binary with container runtimes that run external programs: CNI plugins, netavark drivers and OCI
//! hooks. Docker and Podman's API need no registration.

use std::io;
use std::path::Path;

use node_state::error::Error;

use super::files::{InstalledFiles, is_read_only};
use super::progress::Progress;

const CNI_DIRECTORIES: [&str; 2] = ["/opt/cni/bin", "/usr/lib/cni"];
const NETAVARK_DIRECTORY: &str = "/usr/local/lib/netavark";
/// For a read-only /usr. This location requires `netavark_plugin_dirs` in containers.conf.
const ETC_NETAVARK_DIRECTORY: &str = "/etc/containers/netavark";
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
    CNI_DIRECTORIES.iter().chain([&CONTAINERS]).any(|directory| Path::new(directory).exists())
}

/// Installs links and hooks for the runtimes on this machine. A read-only directory gets only a note, because the other
/// runtimes work.
pub fn install(files: &InstalledFiles, program: &Path, progress: &Progress) -> Result<(), Error> {
    write(files, program, progress)
        .map_err(|error| Error::failed(format!("cannot install plugins for container runtimes: {error}")))
}

fn write(files: &InstalledFiles, program: &Path, progress: &Progress) -> io::Result<()> {
    for directory in CNI_DIRECTORIES {
        if Path::new(directory).exists() {
            link(files, program, directory, progress)?;
        }
    }
    if !Path::new(CONTAINERS).exists() {
        return Ok(());
    }

    if is_read_only(NETAVARK_DIRECTORY) {
        link(files, program, ETC_NETAVARK_DIRECTORY, progress)?;
        progress.note(&format!(
            "/usr is read-only, so Podman's networks need `netavark_plugin_dirs = [\"{ETC_NETAVARK_DIRECTORY}\"]` under \
             [network] in /etc/containers/containers.conf"
        ));
    } else {
        link(files, program, NETAVARK_DIRECTORY, progress)?;
    }
    install_hook(files, program, progress)
}

fn link(files: &InstalledFiles, program: &Path, directory: &str, progress: &Progress) -> io::Result<()> {
    match files.link(program, &Path::new(directory).join("warren")) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => progress.note(&format!(
            "the plugins in {directory} are read-only: to use warren with their runtime, link {} into another of its plugin \
             directories",
            program.display()
        )),
        linked => linked?,
    }
    Ok(())
}

fn install_hook(files: &InstalledFiles, program: &Path, progress: &Progress) -> io::Result<()> {
    let path = if is_read_only(HOOK_PATH) { ETC_HOOK_PATH } else { HOOK_PATH };
    if files.is_foreign(Path::new(path)) {
        return Ok(());
    }

    if is_read_only(path) {
        progress.note(&format!("{path} is read-only, so Podman ignores the annotation warren.network"));
        return Ok(());
    }

    let hook = HOOK.replace("/usr/bin/warren", &program.display().to_string());
    files.write(Path::new(path), hook.as_bytes(), 0o644)?;
    if path == ETC_HOOK_PATH {
        progress.note(
            "/usr is read-only, so Podman's annotations need `hooks_dir = [\"/etc/containers/oci/hooks.d\"]` under [engine] in \
             /etc/containers/containers.conf",
        );
    }
    Ok(())
}
