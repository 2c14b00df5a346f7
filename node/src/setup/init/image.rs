//! The agent in warren's own image, where Docker takes the place of an init system.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use node_api::Status;
use node_api::client::Client;
use node_state::config::{Config, DEFAULT_STATE_DIR};
use node_state::error::Error;
use rustix::thread::{CapabilitySet, capabilities};

use crate::setup::config_document::ConfigDocument;
use crate::setup::pause;

/// How long `warren down` waits for its agent to reach the region, in seconds.
const READY_TIMEOUT_S: u32 = 20;

/// Whether this process runs in the image.
pub fn is_inside() -> bool {
    std::env::var_os("WARREN_IN_IMAGE").is_some()
}

/// The token in the container's environment. Compose passes an unset variable as an empty one.
pub fn token() -> Option<String> {
    std::env::var("TOKEN").ok().filter(|token| !token.trim().is_empty())
}

/// Fails unless the container has what the release's compose.yaml gives it.
pub fn check() -> Result<(), Error> {
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_PTRACE;
    if !capabilities(None).is_ok_and(|sets| sets.effective.contains(needed)) {
        return Err(lack("may not change the host's networks", "`privileged: true`"));
    }
    if shares_with_init("mnt") {
        return Err(lack("cannot see the other containers", "`pid: host`"));
    }
    if !shares_with_init("net") {
        return Err(lack("has a network of its own", "`network_mode: host`"));
    }

    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for directory in [DEFAULT_STATE_DIR, "/etc/warren", "/run/warren"] {
        if !mounts.lines().any(|mount| mount.split(' ').nth(1) == Some(directory)) {
            return Err(lack(&format!("would lose {directory} when it is replaced"), "a volume for it"));
        }
    }
    if !Path::new("/var/run/docker.sock").exists() {
        return Err(lack("cannot read the labels of containers", "the volume /var/run/docker.sock"));
    }
    Ok(())
}

fn shares_with_init(namespace: &str) -> bool {
    fs::read_link(format!("/proc/1/ns/{namespace}")).ok()
        == fs::read_link(format!("/proc/self/ns/{namespace}")).ok()
}

fn lack(what: &str, setting: &str) -> Error {
    Error::invalid(format!("warren's container {what}"))
        .hint(format!("add {setting}, as in the release's compose.yaml"))
}

/// Turns off everything that a runtime would call. At boot, Docker waits for its drivers before it starts this container.
pub fn configure(settings: &mut ConfigDocument) -> Result<(), Error> {
    settings.set("docker.plugin", "")?;
    settings.set("cdi.file", "")?;
    settings.set("nomad.enabled", false)
}

/// Runs an agent beside `warren down`, so that it can tell the region. If that fails, `down` says that nobody was told.
pub fn start_last_agent(config: &Config) {
    let agent = Command::new("/proc/self/exe").args(["agent", "--log", "error"]).stdin(Stdio::null()).spawn();
    let Ok(mut agent) = agent else { return };

    for _ in 0..READY_TIMEOUT_S {
        pause(Duration::from_secs(1));
        let is_ready =
            Client::new(config.socket()).get::<Status>("/v1/status").is_ok_and(|status| status.ready);
        if is_ready || !matches!(agent.try_wait(), Ok(None)) {
            return;
        }
    }
}
