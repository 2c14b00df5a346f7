//! What `warren hosts add` has to know about a machine. The binary that it has copied there finds that out, and changes
//! nothing. Other versions read the result, so fields are only added.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use gossip::Limit;
use gossip::id::{HostId, Region};
use gossip::trust::certificate::{CertificateHash, all_from_pem_file};
use gossip::trust::key::VerifyingKey;
use netplumb::netlink::default_address;
use node_agent::store::known_hosts;
use node_features::certificates;
use node_features::region::address;
use node_state::config::DEFAULT_PATH;
use node_state::error::Error;
use serde::{Deserialize, Serialize};

use super::config_document::ConfigDocument;
use super::firewall::Firewall;
use super::host_key;
use super::init::InitSystem;
use super::membership::{Membership, is_agent_running};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Inspection {
    /// When the binary's commit was made, in seconds since 1970; 0 if that is unknown.
    pub committed: u64,
    pub has_systemd: bool,
    pub has_openrc: bool,
    pub region: Option<Region>,
    pub host: Option<HostId>,
    pub cas: Vec<CertificateHash>,
    /// The limit in its certificate; `None` unless it has a valid one.
    pub limit: Option<Limit>,
    /// The key in its certificate, unless an interrupted run was about to replace it.
    pub key: Option<VerifyingKey>,
    /// Whether it knows other hosts, or runs containers in a private network.
    pub is_in_use: bool,
    /// The binary of the running agent.
    pub agent: Option<PathBuf>,
    /// Whether `warren up` would restart that agent.
    pub is_outdated: bool,
    /// The active firewall of a machine that is in no region.
    pub firewall: Option<Firewall>,
    /// The address of such a machine that has the default route.
    pub address: Option<IpAddr>,
}

impl Inspection {
    /// Inspects this machine.
    pub fn here() -> Result<Inspection, Error> {
        let committed = env!("WARREN_COMMITTED").parse().unwrap_or(0);
        let init = InitSystem::detect();
        let bare = Inspection {
            committed,
            has_systemd: init == InitSystem::Systemd,
            has_openrc: init == InitSystem::OpenRc,
            ..Inspection::default()
        };
        let settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
        if !settings.has("region") {
            // The firewall matters only for a join, and asking firewalld takes seconds.
            let address = default_address(false).or_else(|| default_address(true));
            return Ok(Inspection { firewall: Firewall::at(address), address, ..bare });
        }
        let config = settings.check(&address::unused)?;
        if let Some(outdated) = certificates::first_release(&config.tls.ca) {
            return Err(outdated);
        }
        let running = is_agent_running(&config).then(|| Membership::read(&config).ok()).flatten();
        let knows_hosts = known_hosts(&config.state_dir).is_ok_and(|known| !known.is_empty());
        Ok(Inspection {
            cas: all_from_pem_file(&config.tls.ca)
                .unwrap_or_default()
                .iter()
                .map(CertificateHash::of)
                .collect(),
            limit: certificates::load_valid(&config).ok().map(|identity| identity.limit),
            key: certificates::load(&config)
                .ok()
                .filter(|_| !host_key::next_path(&config.tls).exists())
                .map(|identity| identity.key().verifying_key()),
            is_in_use: running.as_ref().map_or(knows_hosts, |of| of.members + of.other_hosts > 0),
            agent: running
                .as_ref()
                .and_then(|of| fs::read_link(format!("/proc/{}/exe", of.agent_pid()?)).ok()),
            is_outdated: running.is_some_and(|of| of.is_outdated()),
            region: Some(config.region),
            host: Some(config.host),
            ..bare
        })
    }
}
