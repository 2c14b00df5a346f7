//! The init systems that run the agent as a service.

pub(crate) mod image;
pub(crate) mod openrc;
pub(crate) mod systemd;
pub(crate) mod units;

use node_state::config::Config;
use node_state::error::Error;

use super::progress::Progress;

/// Whether an init system has a service for the agent.
pub fn has_service() -> bool {
    openrc::is_installed() || (systemd::is_running() && systemd::is_installed())
}

/// Starts that service.
pub fn start(config: &Config, progress: &mut Progress) -> Result<(), Error> {
    if systemd::is_running() { systemd::start(false, progress).map(drop) } else { openrc::start(config) }
}

/// Stops that service, if there is one.
pub fn stop(progress: &mut Progress) -> Result<(), Error> {
    if !has_service() {
        return Ok(());
    }
    if systemd::is_running() { systemd::stop(progress) } else { openrc::stop() }
}
