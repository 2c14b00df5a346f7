//! The saved names: what the engine needs to answer in the agent's place. Pure.
//!
//! They are a log of batches. A batch is a length (u32, little-endian) and [`SavedChange`]s in postcard. An engine outlives
//! the agent that started it, so no field or variant may be added, moved or removed: another format needs another name
//! among the engine's descriptors.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::Context as _;
use gossip::id::NetworkId;
use ipnet::Ipv4Net;
use resolver::{HostServers, MutableZone, Scope, ScopeZones, ServerList, StableZone, Zone, ZoneMember};
use serde::{Deserialize, Serialize};

const LENGTH_BYTES: usize = size_of::<u32>();

/// One change of the saved names. `None` removes something.
#[derive(Serialize, Deserialize)]
pub(super) enum SavedChange {
    Server(SavedServer),
    Zone { network: NetworkId, settings: Option<ZoneSettings> },
    Member { network: NetworkId, address: Ipv4Addr, member: Option<ZoneMember> },
    Stable { network: NetworkId, zone: Option<Arc<StableZone>> },
    Container { cookie: u64, container: Option<SavedContainer> },
}

/// What all containers of the host have in common.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedServer {
    /// The domain that all zones are in.
    pub(super) domain: String,
    pub(super) address: Ipv4Addr,
    pub(super) host_servers: HostServers,
}

/// What a zone has besides its members.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ZoneSettings {
    pub(super) ttl_s: u32,
    pub(super) serial: u32,
    pub(super) subnet: Ipv4Net,
    pub(super) name: Option<String>,
    pub(super) name_is_domain: bool,
}

/// What one container may resolve. [`Scope`] explains the fields.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedContainer {
    pub(super) networks: BTreeSet<NetworkId>,
    pub(super) forward: bool,
    pub(super) project: Option<String>,
    pub(super) namespace: Option<String>,
    pub(super) namespace_names: Vec<String>,
    pub(super) hidden: Vec<String>,
    /// The networks that have names with `any`, and whether those lead to stable addresses.
    pub(super) balanced: BTreeMap<NetworkId, bool>,
    pub(super) own_names: Vec<String>,
    /// From its resolv.conf.
    pub(super) own_servers: ServerList,
    pub(super) search_domains: Vec<String>,
}

/// Changes that take effect together.
pub(super) struct ChangeBatch(Vec<u8>);

/// The result of all changes.
#[derive(Default)]
pub struct SavedNames {
    pub(super) server: Option<SavedServer>,
    pub(super) zones: BTreeMap<NetworkId, SavedZone>,
    pub(super) stable: BTreeMap<NetworkId, Arc<StableZone>>,
    /// By namespace cookie.
    pub(super) containers: BTreeMap<u64, SavedContainer>,
}

pub(super) struct SavedZone {
    pub(super) settings: ZoneSettings,
    pub(super) members: BTreeMap<Ipv4Addr, Box<ZoneMember>>,
}

impl ChangeBatch {
    pub(super) fn new() -> ChangeBatch {
        ChangeBatch(vec![0; LENGTH_BYTES])
    }

    pub(super) fn push(&mut self, change: &SavedChange) {
        postcard::to_extend(change, &mut self.0)
            .expect("all lists have a length, and a vector takes any bytes");
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.len() == LENGTH_BYTES
    }

    pub(super) fn into_bytes(mut self) -> Vec<u8> {
        let length = (self.0.len() - LENGTH_BYTES) as u32;
        self.0[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        self.0
    }
}

impl SavedNames {
    /// Reads a log. Ignores a last batch that the agent has not finished writing.
    ///
    /// # Errors
    /// The bytes are no such log.
    pub fn read(mut log: &[u8]) -> anyhow::Result<SavedNames> {
        let mut names = SavedNames::default();
        while let Some((length, rest)) = log.split_first_chunk()
            && let Some((mut batch, after)) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        {
            while !batch.is_empty() {
                let (change, rest) = postcard::take_from_bytes(batch)?;
                names.apply(change);
                batch = rest;
            }
            log = after;
        }
        Ok(names)
    }

    fn apply(&mut self, change: SavedChange) {
        match change {
            SavedChange::Server(server) => self.server = Some(server),
            SavedChange::Zone { network, settings } => {
                let members = self.zones.remove(&network).map(|zone| zone.members).unwrap_or_default();
                set(&mut self.zones, network, settings.map(|settings| SavedZone { settings, members }));
            }
            SavedChange::Member { network, address, member } => {
                if let Some(zone) = self.zones.get_mut(&network) {
                    set(&mut zone.members, address, member.map(Box::new));
                }
            }
            SavedChange::Stable { network, zone } => set(&mut self.stable, network, zone),
            SavedChange::Container { cookie, container } => set(&mut self.containers, cookie, container),
        }
    }

    /// The members of all zones.
    pub fn members(&self) -> impl Iterator<Item = (NetworkId, &ZoneMember)> {
        self.zones
            .iter()
            .flat_map(|(network, zone)| zone.members.values().map(|member| (*network, &**member)))
    }

    /// Turns the members into zones, and returns each container's scope by its namespace cookie.
    ///
    /// # Errors
    /// A name is not valid, or the log had no whole batch.
    pub fn take_scopes(&mut self) -> anyhow::Result<BTreeMap<u64, Scope>> {
        let server = self.server.as_ref().context("nothing is saved")?;
        let mut zones = BTreeMap::new();
        for (network, zone) in std::mem::take(&mut self.zones) {
            zones.insert(network, Arc::new(zone.build(network, &server.domain)?));
        }

        let mut scopes = BTreeMap::new();
        for (cookie, container) in &self.containers {
            scopes.insert(*cookie, container.scope(server, &zones, &self.stable)?);
        }
        Ok(scopes)
    }
}

impl SavedZone {
    fn build(self, network: NetworkId, domain: &str) -> anyhow::Result<Zone> {
        let settings = self.settings;
        let mut zone = MutableZone::new(&network.to_string(), domain, settings.ttl_s, settings.subnet)?;
        zone.set_name(settings.name.as_deref())?;
        zone.set_name_is_domain(settings.name_is_domain);

        for member in self.members.into_values() {
            zone.insert(*member)?;
        }
        Ok(zone.build(settings.serial))
    }
}

impl SavedContainer {
    fn scope(
        &self,
        server: &SavedServer,
        zones: &BTreeMap<NetworkId, Arc<Zone>>,
        stable: &BTreeMap<NetworkId, Arc<StableZone>>,
    ) -> anyhow::Result<Scope> {
        let own_zones = self.networks.iter().filter_map(|network| zones.get(network)).cloned().collect();
        let scope = Scope::new(&server.domain, server.address, ScopeZones::Ready(own_zones), self.forward)?;

        let mut own_stable = BTreeMap::new();
        for (network, has_addresses) in &self.balanced {
            let zone = stable.get(network).filter(|_| *has_addresses);
            own_stable.insert(network.to_string(), zone.cloned().unwrap_or_default());
        }

        Ok(scope
            .balancing(own_stable, self.own_names.iter().map(String::as_str))
            .in_project(self.project.as_deref())
            .in_namespace(self.namespace.as_deref(), self.namespace_names.iter().map(String::as_str))
            .hiding(self.hidden.iter().map(String::as_str)))
    }
}

fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
