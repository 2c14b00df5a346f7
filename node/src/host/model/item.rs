//! The parts of the journal that the store writes one by one.

use std::collections::BTreeMap;
use std::fmt;

use gossip::id::{MemberId, NetworkId};
use gossip::record::NetworkRecord;

use super::{Entry, FormerAddresses, Inventories, Invitations, LearnedPaths};
use crate::host::policy::{Denials, Rulebook};

/// A part of the journal.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    /// A member of this host.
    Member(Box<Entry>),
    /// A network that was created on this host, as last published.
    Network(NetworkId, NetworkRecord),
    /// The hosts that were removed from the region through this host.
    RemovedHosts(BTreeMap<String, u64>),
    /// This host is draining.
    Draining,
    /// The invitations of this host.
    Invitations(Box<Invitations>),
    /// The addresses that containers on this host had last.
    FormerAddresses(FormerAddresses),
    /// What is known about the runtimes' containers.
    Inventories(Inventories),
    /// What this host has found out about its paths.
    Paths(LearnedPaths),
    /// The rules of all networks.
    Rules(Rulebook),
    /// The traffic that this host's members have denied.
    Denials(Denials),
}

/// The parts of the journal that belong to the host as a whole, not to a member or a network.
#[derive(Debug, Default, Clone)]
pub struct HostItems {
    /// The hosts that were removed from the region through this host: the newest removed generation by node id. A
    /// removal applies to all earlier generations too.
    pub removed_hosts: BTreeMap<String, u64>,
    /// Whether this host is draining.
    pub draining: bool,
    /// The invitations of this host.
    pub invitations: Invitations,
    /// The last addresses of members whose cool-down has ended.
    pub former_addresses: FormerAddresses,
    /// What is known about the runtimes' containers.
    pub inventories: Inventories,
    /// What this host has found out about its paths.
    pub paths: LearnedPaths,
    /// The rules of all networks.
    pub rules: Rulebook,
    /// The traffic that this host's members have denied.
    pub denials: Denials,
}

impl HostItems {
    /// The items to store. An empty part has none.
    pub fn items(&self) -> Vec<Item> {
        let HostItems {
            removed_hosts,
            draining,
            invitations,
            former_addresses,
            inventories,
            paths,
            rules,
            denials,
        } = self;
        let items = [
            (!removed_hosts.is_empty()).then(|| Item::RemovedHosts(removed_hosts.clone())),
            draining.then_some(Item::Draining),
            (!invitations.is_empty()).then(|| Item::Invitations(Box::new(invitations.clone()))),
            (!former_addresses.is_empty()).then(|| Item::FormerAddresses(former_addresses.clone())),
            (!inventories.is_empty()).then(|| Item::Inventories(inventories.clone())),
            (*paths != LearnedPaths::default()).then(|| Item::Paths(paths.clone())),
            rules.digest().map(|_| Item::Rules(rules.clone())),
            (!denials.is_empty()).then(|| Item::Denials(denials.clone())),
        ];
        items.into_iter().flatten().collect()
    }
}

/// Identifies an [`Item`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ItemId {
    /// An [`Item::Member`].
    Member(MemberId),
    /// An [`Item::Network`].
    Network(NetworkId),
    /// [`Item::RemovedHosts`].
    RemovedHosts,
    /// [`Item::Draining`].
    Draining,
    /// [`Item::Invitations`].
    Invitations,
    /// [`Item::FormerAddresses`].
    FormerAddresses,
    /// [`Item::Inventories`].
    Inventories,
    /// [`Item::Paths`].
    Paths,
    /// [`Item::Rules`].
    Rules,
    /// [`Item::Denials`].
    Denials,
}

impl Item {
    /// The item's id.
    pub fn id(&self) -> ItemId {
        match self {
            Item::Member(entry) => ItemId::Member(entry.member.clone()),
            Item::Network(network, _) => ItemId::Network(*network),
            Item::RemovedHosts(_) => ItemId::RemovedHosts,
            Item::Draining => ItemId::Draining,
            Item::Invitations(_) => ItemId::Invitations,
            Item::FormerAddresses(_) => ItemId::FormerAddresses,
            Item::Inventories(_) => ItemId::Inventories,
            Item::Paths(_) => ItemId::Paths,
            Item::Rules(_) => ItemId::Rules,
            Item::Denials(_) => ItemId::Denials,
        }
    }
}

impl fmt::Display for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ItemId::Member(member) => write!(f, "member {member}"),
            ItemId::Network(network) => write!(f, "network {network}"),
            ItemId::RemovedHosts => f.write_str("removed hosts"),
            ItemId::Draining => f.write_str("draining"),
            ItemId::Invitations => f.write_str("invitations"),
            ItemId::FormerAddresses => f.write_str("former addresses"),
            ItemId::Inventories => f.write_str("the inventory of containers"),
            ItemId::Paths => f.write_str("the paths to other hosts"),
            ItemId::Rules => f.write_str("the rules"),
            ItemId::Denials => f.write_str("the denied traffic"),
        }
    }
}
