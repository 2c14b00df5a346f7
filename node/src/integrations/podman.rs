//! Finds Podman containers by name, with the `podman` command: its API socket is usually disabled.

use std::process::Command;

use super::docker::engine::Container;
use crate::error::Error;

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
