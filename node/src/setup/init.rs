//! The init systems that run the agent as a service.

pub(crate) mod image;
pub(crate) mod openrc;
mod selinux;
pub(crate) mod systemd;
pub(crate) mod units;

use std::path::Path;

use node_state::config::Config;
use node_state::error::Error;

use super::files::InstalledFiles;
use super::progress::Progress;

/// What starts the services of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitSystem {
    Systemd,
    OpenRc,
    /// One that warren does not use. The agent runs in the foreground.
    Other,
}

impl InitSystem {
    /// The one that has booted this machine. sd_booted(3) describes the test for systemd.
    pub fn detect() -> InitSystem {
        if Path::new("/run/systemd/system").exists() {
            InitSystem::Systemd
        } else if Path::new("/run/openrc/softlevel").exists() {
            InitSystem::OpenRc
        } else {
            InitSystem::Other
        }
    }

    /// The one that has a service for the agent.
    pub fn of_service() -> InitSystem {
        match InitSystem::detect() {
            InitSystem::Systemd if systemd::is_installed() => InitSystem::Systemd,
            InitSystem::OpenRc if openrc::is_installed() => InitSystem::OpenRc,
            _ => InitSystem::Other,
        }
    }

    /// The one that `warren up` uses. Fails if it could not, for a reason that is known before the host spends its token.
    pub fn choose(wants_openrc: bool, files: &InstalledFiles) -> Result<InitSystem, Error> {
        match InitSystem::detect() {
            InitSystem::OpenRc if wants_openrc || openrc::is_installed() => {
                openrc::check(files).map(|()| InitSystem::OpenRc)
            }
            _ if wants_openrc => {
                Err(Error::invalid("this machine was not booted with OpenRC").hint("leave out --openrc"))
            }
            InitSystem::Systemd => systemd::check(files).map(|()| InitSystem::Systemd),
            InitSystem::OpenRc | InitSystem::Other => Ok(InitSystem::Other),
        }
    }

    /// Starts the agent's service.
    pub fn start(self, config: &Config, progress: &mut Progress) -> Result<(), Error> {
        match self {
            InitSystem::Systemd => systemd::start(false, progress).map(drop),
            InitSystem::OpenRc => openrc::start(config),
            InitSystem::Other => Ok(()),
        }
    }

    /// Stops that service.
    pub fn stop(self, progress: &mut Progress) -> Result<(), Error> {
        match self {
            InitSystem::Systemd => systemd::stop(progress),
            InitSystem::OpenRc => openrc::stop(),
            InitSystem::Other => Ok(()),
        }
    }

    /// Keeps that service from starting at boot. Returns what is left to do.
    pub fn disable(self, progress: &mut Progress) -> Result<Option<String>, Error> {
        match self {
            InitSystem::Systemd => systemd::disable(progress),
            InitSystem::OpenRc => openrc::disable().map(|()| None),
            InitSystem::Other => Ok(None),
        }
    }
}
