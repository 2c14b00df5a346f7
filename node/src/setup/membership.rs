//! This host's membership in its region, whether or not its agent is running.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use gossip::KnownHost;
use gossip::id::HostId;
use gossip::record::MemberState;
use node_agent::store::{DirStore, Store as _, known_hosts, lock_directory};
use node_api::client::Client;
use node_api::{HostDiagnosis, MemberRow, ResetRequest, ResetResponse, Status};
use node_state::config::Config;
use node_state::error::Error;
use rustix::process::{Pid, Signal, kill_process};

use super::guests;
use super::init::InitSystem;
use super::pause;
use super::progress::Progress;

/// How long an agent may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// This host's membership in its region.
pub struct Membership {
    /// Number of containers in private networks.
    pub members: usize,
    /// Number of other hosts that are known.
    pub other_hosts: usize,
    /// The other hosts that can issue certificates.
    pub other_issuers: Vec<HostId>,
    /// The agent's status, if it is running.
    agent: Option<Status>,
}

impl Membership {
    /// Queries the running agent, or reads the state that its last run stored.
    ///
    /// # Errors
    /// The agent does not respond, or its files cannot be read.
    pub fn read(config: &Config) -> Result<Membership, Error> {
        if let Some(agent) = agent_status(config)? {
            let other_hosts = agent.hosts.values().sum::<usize>().saturating_sub(1);
            let other_issuers = agent.issuers.iter().filter(|host| **host != agent.host).cloned().collect();
            let members = agent.members.saturating_sub(guest_members(config));
            return Ok(Membership { members, other_hosts, other_issuers, agent: Some(agent) });
        }
        if !config.state_dir.exists() {
            return Ok(Membership { members: 0, other_hosts: 0, other_issuers: Vec::new(), agent: None });
        }
        let stored = DirStore::open(&config.state_dir).and_then(|store| store.load());
        let stored =
            stored.map_err(|e| Error::failed(format!("cannot read {}: {e}", config.state_dir.display())))?;
        let members = stored
            .entries
            .iter()
            .filter(|entry| entry.state != MemberState::Released && !entry.discovery.guest)
            .count();
        let known = known_hosts(&config.state_dir).unwrap_or_default();
        let issuers = known.iter().filter_map(KnownHost::host_record).filter(|record| record.issues);
        let other_issuers = issuers.map(|record| record.name).collect();
        Ok(Membership { members, other_hosts: known.len(), other_issuers, agent: None })
    }

    /// The process id of the agent, if it is running.
    pub fn agent_pid(&self) -> Option<u32> {
        self.agent.as_ref().map(|agent| agent.pid)
    }

    /// Whether the agent's binary or its configuration has changed since the agent started.
    pub fn is_outdated(&self) -> bool {
        self.agent.as_ref().is_some_and(|agent| {
            let program = fs::read_link(format!("/proc/{}/exe", agent.pid));
            agent.restart_needed || program.is_ok_and(|path| path.to_string_lossy().ends_with(" (deleted)"))
        })
    }

    /// Whether another host answers now, so that [`end`](Self::end) can tell the region. A host counts as alive for some
    /// seconds after its last answer, and after this agent's start.
    pub fn reaches_region(&self, config: &Config) -> bool {
        if self.other_hosts == 0 || !self.agent.as_ref().is_some_and(|agent| agent.ready) {
            return false;
        }
        let diagnosis = Client::new(config.socket()).get::<HostDiagnosis>("/v1/doctor");
        diagnosis.is_ok_and(|diagnosis| diagnosis.hosts.iter().any(|host| host.response_us.is_some()))
    }

    /// Whether there is nobody to tell. The list of other hosts reaches the disk only some time after a join, but the seeds
    /// and the issued certificates are there before it. The agent must have stopped.
    pub fn is_alone(&self, config: &Config) -> bool {
        let has_heard_seeds =
            config.other_seeds().is_empty() || self.agent.as_ref().is_some_and(|agent| agent.ready);
        let Ok(stored) = DirStore::open(&config.state_dir).and_then(|store| store.load()) else {
            return false;
        };
        let invitations = stored.host.invitations;
        let has_invited =
            invitations.owners().keys().any(|host| *host != config.host && invitations.owner(host).is_some());
        self.other_hosts == 0 && has_heard_seeds && !has_invited
    }

    /// Detaches all containers, makes the other hosts forget this one, and stops the agent.
    pub fn end(&self, config: &Config, progress: &mut Progress) -> Result<(), Error> {
        if let Some(agent) = &self.agent {
            let request = ResetRequest { host: agent.host.clone(), leave: true };
            Client::new(config.socket()).post::<ResetResponse>("/v1/reset", &request)?;
        }
        self.stop(config, progress)
    }

    /// Stops the agent.
    pub fn stop(&self, config: &Config, progress: &mut Progress) -> Result<(), Error> {
        InitSystem::of_service().stop(progress)?;
        // The agent may have been started by hand.
        let pid = self.agent.as_ref().and_then(|agent| Pid::from_raw(agent.pid.try_into().ok()?));
        if let Some(pid) = pid.filter(|_| is_agent_running(config)) {
            kill_process(pid, Signal::TERM)
                .map_err(|error| Error::failed(format!("cannot stop the agent: {error}")))?;
        }
        let stopping = tokio::time::Instant::now();
        // An agent that exits releases its two locks one after the other.
        while is_agent_running(config) || is_locked(&config.state_dir) {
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

/// How many of the running agent's members are no containers, but guests.
fn guest_members(config: &Config) -> usize {
    if guests::names(config).is_empty() {
        return 0;
    }
    let members: Vec<MemberRow> = Client::new(config.socket()).get("/v1/members").unwrap_or_default();
    members
        .iter()
        .filter(|row| row.guest && row.host == config.host && row.state != MemberState::Released)
        .count()
}

/// The status of the running agent. None if there is none, or if it was only another attempt of one that cannot start.
fn agent_status(config: &Config) -> Result<Option<Status>, Error> {
    if !is_agent_running(config) {
        return Ok(None);
    }
    match Client::new(config.socket()).get("/v1/status") {
        Err(_) if !is_agent_running(config) => Ok(None),
        status => status.map(Some),
    }
}

/// Whether an agent holds the lock on the run directory.
pub fn is_agent_running(config: &Config) -> bool {
    is_locked(&config.run_dir)
}

/// A missing directory is not locked.
fn is_locked(dir: &Path) -> bool {
    lock_directory(dir, "directory").is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}
