//! What the agent remembers of its last start, so that it can start again before the host has a network.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use node_agent::store::write_whole;
use node_features::region::address;
use node_state::config::{Config, FindAddress};
use node_state::error::Error;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::service;

const FILE: &str = "last-start.json";
/// How long the first start of a boot waits for the last address. The container runtimes wait for the agent meanwhile.
const NETWORK_WAIT: Duration = Duration::from_secs(3);
/// The same for an agent that knows no last address, and so cannot start without a network. Its unit allows 25 s.
const FIRST_NETWORK_WAIT: Duration = Duration::from_secs(20);
const NETWORK_POLL: Duration = Duration::from_millis(50);

/// The circumstances of a start.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct LastStart {
    pub(super) boot_id: String,
    /// The underlay address.
    pub(super) address: IpAddr,
    /// The MTU of its interface.
    pub(super) mtu: u32,
}

impl LastStart {
    /// None before the first start, or if the file is damaged.
    pub(super) fn read(state_dir: &Path) -> Option<LastStart> {
        serde_json::from_slice(&std::fs::read(state_dir.join(FILE)).ok()?).ok()
    }

    /// Only logs a failure, because the agent must start on a full disk too.
    pub(super) fn save(&self, state_dir: &Path) {
        if LastStart::read(state_dir).as_ref() == Some(self) {
            return;
        }

        let bytes = serde_json::to_vec(self).expect("plain fields are serializable");
        if let Err(error) = write_whole(&state_dir.join(FILE), &bytes, 0o600, true) {
            tracing::warn!("cannot save this host's address for a boot without a network: {error}");
        }
    }
}

/// Loads the agent's configuration with `load`. A host without a network keeps the address of its last start. The agent
/// then runs like one that has lost its address: it serves its containers, and waits for that address or another.
///
/// # Errors
/// The configuration is invalid, or the host has never had an address.
pub fn configuration(load: impl Fn(FindAddress<'_>) -> Result<Config, Error>) -> Result<Config, Error> {
    if service::is_managed()
        && let Ok(offline) = load(&address::unused)
    {
        wait_for_network(&offline)?;
    }

    let mut config = load(&found_or_last)?;
    let last = LastStart::read(&config.state_dir).filter(|last| last.address == config.underlay.address);
    config.underlay.last_mtu = last.map(|last| last.mtu);
    Ok(config)
}

fn found_or_last(state_dir: &Path, seeds: &[String]) -> anyhow::Result<IpAddr> {
    address::find(state_dir, seeds).or_else(|error| {
        let Some(last) = LastStart::read(state_dir) else { return Err(error) };
        tracing::warn!("{error}; starting with the last one, {}", last.address);
        Ok(last.address)
    })
}

/// Interfaces come up in any order at boot, and the first one may not lead to the region.
#[expect(clippy::disallowed_methods, reason = "the async runtime has not started yet")]
fn wait_for_network(config: &Config) -> Result<(), Error> {
    let last = LastStart::read(&config.state_dir);
    let patience = match &last {
        Some(last) if last.boot_id == boot_id()? => return Ok(()),
        Some(_) => NETWORK_WAIT,
        None => FIRST_NETWORK_WAIT,
    };

    let started = Instant::now();
    while started.elapsed() < patience {
        if let Ok(current) = address::current(config)
            && config.underlay.mtu_at(current).is_ok()
            && last.as_ref().is_none_or(|last| last.address == current)
        {
            break;
        }
        std::thread::sleep(NETWORK_POLL);
    }
    tracing::debug!(waited = ?started.elapsed(), "ended the wait for the network");
    Ok(())
}

/// The boot ID. Namespaces and their cookies are valid for one boot.
pub(super) fn boot_id() -> Result<String, Error> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .map_err(|error| Error::failed(format!("cannot read the boot ID: {error}")))?;
    Ok(id.trim().to_owned())
}
