//! The grants that this host has made as a coordinator and whose claims are not in the view yet. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use gossip::id::{HostId, NetworkId};
use gossip::record::{MemberRecord, NetworkRecord};
use tokio::time::Instant;

use super::resource::Resource;

/// Recent grants. A grant lasts for the stabilization period: by then its claim is in the view, or the requester has
/// given up.
#[derive(Debug, Clone)]
pub struct Grants {
    lifetime: Duration,
    members: BTreeMap<Resource, (HostId, Instant)>,
    /// The records granted to new networks, kept so that all hosts that request a network's VNI get the same record.
    networks: BTreeMap<NetworkId, (NetworkRecord, Instant)>,
}

impl Grants {
    /// Creates an empty set. Each grant lasts for `lifetime`.
    pub fn new(lifetime: Duration) -> Grants {
        Grants { lifetime, members: BTreeMap::new(), networks: BTreeMap::new() }
    }

    /// The host that the resource is granted to.
    pub fn holder(&self, resource: &Resource, now: Instant) -> Option<&HostId> {
        let (host, at) = self.members.get(resource)?;
        (now < *at + self.lifetime).then_some(host)
    }

    /// Grants a resource, and drops expired grants.
    pub fn grant(&mut self, resource: Resource, to: &HostId, now: Instant) {
        let lifetime = self.lifetime;
        self.members.retain(|_, (_, at)| now < *at + lifetime);
        self.members.insert(resource, (to.clone(), now));
    }

    /// The record that was granted to a network.
    pub fn network_record(&self, network: NetworkId, now: Instant) -> Option<&NetworkRecord> {
        let (record, at) = self.networks.get(&network)?;
        (now < *at + self.lifetime).then_some(record)
    }

    /// The network that a VNI is granted to.
    pub fn vni_holder(&self, vni: u32, now: Instant) -> Option<NetworkId> {
        let mut granted = self.networks.iter().filter(|(_, (_, at))| now < *at + self.lifetime);
        granted.find(|(_, (record, _))| record.vni == vni).map(|(network, _)| *network)
    }

    /// Grants a network its record, and drops expired grants.
    pub fn grant_network(&mut self, network: NetworkId, record: NetworkRecord, now: Instant) {
        let lifetime = self.lifetime;
        self.networks.retain(|_, (_, at)| now < *at + lifetime);
        self.networks.insert(network, (record, now));
    }

    /// Drops the grants of a member whose claim is in the view.
    pub fn remove_claimed(&mut self, network: NetworkId, record: &MemberRecord) {
        self.members.remove(&Resource::Address(network, record.address));
        if let Some(ordinal) = record.ordinal {
            let process = record.process_type.clone();
            self.members.remove(&Resource::Ordinal(network, record.app, process, ordinal));
        }
    }
}
