//! The names that have a stable address, and their addresses. Pure.

use std::fmt;
use std::net::Ipv4Addr;

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U4};
use gossip::id::{AppId, IdOrName, Name, NetworkId, ProcessType};
use gossip::record::MemberRecord;
use netplumb::tables::STABLE_RANGE;

/// A name that stands for several members.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum StableName {
    /// An app's name or an alias.
    Short {
        /// The name.
        name: Name,
        /// Limits it to the members of a Compose project.
        project: Option<Name>,
    },
    /// `any.<process>.<app>`.
    Type {
        /// The app.
        app: AppId,
        /// The process type.
        process: ProcessType,
    },
}

impl StableName {
    /// The names that lead to a member.
    pub fn all_of(network: NetworkId, record: &MemberRecord) -> Vec<StableName> {
        let aliases =
            record.discovery.aliases.iter().filter(|alias| AppId::of_name(network, alias) != record.app);
        let short = record.app_name.iter().filter(|_| record.process_type.as_str() == "web").chain(aliases);
        let mut names = vec![StableName::Type { app: record.app, process: record.process_type.clone() }];
        for name in short {
            let projects = record.discovery.project.clone().map(Some).into_iter().chain([None]);
            names.extend(projects.map(|project| StableName::Short { name: name.clone(), project }));
        }
        names
    }

    /// Its address. Clients keep it for as long as they run, so the hash must never change.
    pub fn address(&self, network: NetworkId) -> Ipv4Addr {
        let hash = Blake2b::<U4>::new().chain_update(network.as_bytes()).chain_update(self.to_string());
        let offset = u32::from_be_bytes(hash.finalize().into()) & STABLE_RANGE.hostmask().to_bits();
        Ipv4Addr::from_bits(STABLE_RANGE.network().to_bits() | offset)
    }

    /// The name as people write it. `record` is one of its members.
    pub fn written(&self, record: &MemberRecord) -> String {
        match self {
            StableName::Type { app, process } => {
                format!("any.{process}.{}", IdOrName::new(*app, record.app_name.clone()))
            }
            StableName::Short { .. } => self.to_string(),
        }
    }
}

impl fmt::Display for StableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StableName::Short { name, project: None } => write!(f, "{name}"),
            StableName::Short { name, project: Some(project) } => write!(f, "{project}/{name}"),
            StableName::Type { app, process } => write!(f, "any.{process}.{app}"),
        }
    }
}
