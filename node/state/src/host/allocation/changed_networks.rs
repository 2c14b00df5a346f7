//! The networks that changed between two views. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use gossip::id::NetworkId;

use crate::host::model::{Entry, Journal, OwnMembers};

/// The changed networks, and which of their members changed.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct ChangedNetworks {
    networks: BTreeMap<NetworkId, ChangedMembers>,
    all: bool,
}

/// The changed members of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChangedMembers {
    /// The members at these addresses. Empty if only retained claims changed, or if the ledger does not track the
    /// network.
    Addresses(BTreeSet<Ipv4Addr>),
    /// All members.
    All,
}

impl ChangedMembers {
    fn contains(&self, address: Ipv4Addr) -> bool {
        match self {
            ChangedMembers::Addresses(addresses) => addresses.contains(&address),
            ChangedMembers::All => true,
        }
    }
}

impl ChangedNetworks {
    /// All members of every network.
    pub fn all() -> ChangedNetworks {
        ChangedNetworks { all: true, ..ChangedNetworks::default() }
    }

    /// Adds the members at some addresses.
    pub fn add_addresses(&mut self, network: NetworkId, addresses: impl IntoIterator<Item = Ipv4Addr>) {
        let changed = self.networks.entry(network).or_insert(ChangedMembers::Addresses(BTreeSet::new()));
        if let ChangedMembers::Addresses(changed) = changed {
            changed.extend(addresses);
        }
    }

    /// Adds all members of a network.
    pub fn add_network(&mut self, network: NetworkId) {
        self.networks.insert(network, ChangedMembers::All);
    }

    /// Merges another set of changes into this one.
    pub fn extend(&mut self, other: ChangedNetworks) {
        self.all |= other.all;
        for (network, changed) in other.networks {
            match changed {
                ChangedMembers::Addresses(addresses) => self.add_addresses(network, addresses),
                ChangedMembers::All => self.add_network(network),
            }
        }
    }

    /// The networks that were added one by one.
    pub fn listed(&self) -> impl Iterator<Item = NetworkId> {
        self.networks.keys().copied()
    }

    /// The changed networks, as far as they may concern this host. Includes those whose last member has gone.
    pub fn of_host(&self, journal: &Journal) -> BTreeSet<NetworkId> {
        let mut networks = BTreeSet::from_iter(self.listed());
        if self.all {
            networks.extend(journal.networks());
        }
        networks
    }

    /// This host's members that are among the changed ones, released ones included.
    pub fn own_entries<'m>(&self, members: &'m OwnMembers) -> Vec<&'m Entry> {
        if self.all {
            return members.all().collect();
        }

        let mut entries = Vec::new();
        for (network, changed) in &self.networks {
            let in_network = members.in_network(*network).map(|member| &member.entry);
            entries.extend(in_network.filter(|entry| changed.contains(entry.address)));
        }
        entries
    }

    /// The changed members of a network. None if the network did not change.
    pub fn get(&self, network: &NetworkId) -> Option<&ChangedMembers> {
        if self.all { Some(&ChangedMembers::All) } else { self.networks.get(network) }
    }
}
