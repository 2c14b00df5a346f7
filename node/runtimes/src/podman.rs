//! Finds Podman's containers and their files without its API socket, which is usually disabled.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use node_features::members::attach::PODMAN_RESOLV_CONF;
use node_state::error::Error;

use super::docker::engine::Container;

/// Where Podman keeps the files of running containers by default.
const RUN_ROOT: &str = "/run/containers/storage";

/// The path of a container's resolv.conf, derived from the Podman process that called our netavark plugin. Querying
/// Podman would block, because that process holds the container's lock.
pub(super) fn resolv_conf(container_id: &str) -> Option<PathBuf> {
    let roots = [argument("--runroot").map(PathBuf::from), configured_run_root(), Some(RUN_ROOT.into())];
    let drivers = roots.into_iter().flatten().flat_map(fs::read_dir).flatten().flatten();
    let mut files = drivers.map(|driver| driver.path().join(container_id).join(PODMAN_RESOLV_CONF));
    files.find(|file| file.parent().is_some_and(|directory| directory.is_dir()))
}

/// The value of an option of the Podman process that started netavark.
pub(super) fn argument(option: &str) -> Option<String> {
    let netavark =
        fs::read_to_string(format!("/proc/{}/status", std::os::unix::process::parent_id())).ok()?;
    let podman = netavark.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim();
    let arguments = fs::read_to_string(format!("/proc/{podman}/cmdline")).ok()?;
    arguments.split(['\0', '=']).skip_while(|word| *word != option).nth(1).map(str::to_owned)
}

fn configured_run_root() -> Option<PathBuf> {
    let file =
        std::env::var_os("CONTAINERS_STORAGE_CONF").unwrap_or_else(|| "/etc/containers/storage.conf".into());
    let config: toml::Table = fs::read_to_string(file).ok()?.parse().ok()?;
    config.get("storage")?.get("runroot")?.as_str().map(PathBuf::from)
}

/// The name of a private network in Podman. `private` is renamed, because Podman reserves it for a network mode.
pub(super) fn network_name(private: &str) -> &str {
    if private == "private" { "warren-private" } else { private }
}

/// The inverse of [`network_name`].
pub(super) fn private_name(network: &str) -> &str {
    if network == network_name("private") { "private" } else { network }
}

/// Finds a container by name or ID, and returns its details in Docker's format.
///
/// # Errors
/// The container does not exist, or Podman is not installed.
pub fn container(name: &str) -> Result<Container, Error> {
    let asked =
        Command::new("podman").args(["container", "inspect", "--format", "json", "--", name]).output();
    let output = asked.map_err(|error| {
        Error::failed(format!("cannot run podman: {error}")).hint("install Podman, or use --pid instead")
    })?;
    if !output.status.success() {
        // The error is the last line, after any warnings.
        let text = String::from_utf8_lossy(&output.stderr);
        let why = text.lines().rfind(|line| !line.is_empty()).unwrap_or("unknown error");
        let detail = format!("podman: {}", why.trim_start_matches("Error: "));
        return Err(Error::not_found(detail).hint("`podman ps` lists running containers"));
    }
    let found: Result<Vec<Container>, _> = serde_json::from_slice(&output.stdout);
    let found = found.map_err(|error| {
        let detail = format!("cannot read Podman's description of container {name}: {error}");
        Error::failed(detail)
    })?;
    let gone = || Error::not_found(format!("Podman has no container {name}"));
    found.into_iter().next().ok_or_else(gone)
}
