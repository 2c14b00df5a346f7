//! This host's membership in its region, whether or not its agent is running.

use std::fs;
use std::io;
use std::time::Duration;

use gossip::record::MemberState;
use rustix::process::{Pid, Signal, kill_process};

use super::progress::Progress;
use super::systemd;
use crate::api::{ResetRequest, ResetResponse, Status};
use crate::cli::pause;
use crate::client::Client;
use crate::config::Config;
use crate::error::Error;
use crate::store::{DirStore, Store as _, known_hosts, lock_directory};

/// How long an agent may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// This host's membership in its region.
pub struct Membership {
    /// Number of containers in private networks.
    pub members: usize,
    /// Number of other hosts that are known.
    pub other_hosts: usize,
    /// The agent's status, if it is running.
    agent: Option<Status>,
}

impl Membership {
    /// Queries the running agent, or reads the state that its last run stored.
    ///
    /// # Errors
    /// The agent does not respond, or its files cannot be read.
    pub fn read(config: &Config) -> Result<Membership, Error> {
        if is_agent_running(config) {
            let agent: Status = Client::new(config.socket()).get("/v1/status")?;
            let other_hosts = agent.hosts.values().sum::<usize>().saturating_sub(1);
            return Ok(Membership { members: agent.members, other_hosts, agent: Some(agent) });
        }
        if !config.state_dir.exists() {
            return Ok(Membership { members: 0, other_hosts: 0, agent: None });
        }
        let stored = DirStore::open(&config.state_dir).and_then(|store| store.load());
        let stored =
            stored.map_err(|e| Error::failed(format!("cannot read {}: {e}", config.state_dir.display())))?;
        let members = stored.entries.iter().filter(|entry| entry.state != MemberState::Released).count();
        let other_hosts = known_hosts(&config.state_dir).map_or(0, |hosts| hosts.len());
        Ok(Membership { members, other_hosts, agent: None })
    }

    /// Whether the agent's binary has been replaced since the agent started.
    pub fn has_old_program(&self) -> bool {
        let program = self.agent.as_ref().map(|agent| fs::read_link(format!("/proc/{}/exe", agent.pid)));
        program.is_some_and(|path| path.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)")))
    }

    /// Detaches all containers, makes the other hosts forget this one, and stops the agent.
    ///
    /// # Errors
    /// The agent or systemd refuses.
    pub fn end(&self, config: &Config, progress: &mut Progress) -> Result<(), Error> {
        if let Some(agent) = &self.agent {
            let request = ResetRequest { host: agent.host.clone(), leave: true };
            Client::new(config.socket()).post::<ResetResponse>("/v1/reset", &request)?;
        }
        self.stop(config, progress)
    }

    /// Stops the agent.
    ///
    /// # Errors
    /// The agent or systemd refuses.
    pub fn stop(&self, config: &Config, progress: &mut Progress) -> Result<(), Error> {
        if systemd::is_running() && systemd::is_installed() {
            systemd::stop(progress)?;
        }
        // The agent may have been started by hand.
        let pid = self.agent.as_ref().and_then(|agent| Pid::from_raw(agent.pid.try_into().ok()?));
        if let Some(pid) = pid.filter(|_| is_agent_running(config)) {
            kill_process(pid, Signal::TERM)
                .map_err(|error| Error::failed(format!("cannot stop the agent: {error}")))?;
        }
        let stopping = Progress::new();
        while is_agent_running(config) {
            if stopping.elapsed() > STOP_TIMEOUT {
                return Err(Error::timeout(format!(
                    "the agent did not stop within {} s",
                    STOP_TIMEOUT.as_secs()
                )));
            }
            progress.waits_for("stopping the agent");
            pause(Duration::from_millis(20));
        }
        Ok(())
    }
}

/// Whether an agent holds the lock on the run directory.
pub fn is_agent_running(config: &Config) -> bool {
    // If the directory is missing or unlocked, no agent is running.
    let locked = lock_directory(&config.run_dir, "run_dir");
    locked.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}
