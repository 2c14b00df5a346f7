//! The parts of the journal that the store writes one by one.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use gossip::id::{HostId, MemberId, NetworkId, ProcessType};
use gossip::record::NetworkRecord;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{
    AbsentHost, AccessLists, Entry, FormerAddresses, Forward, Guest, GuestBook, Inventories, Invitations,
    IssuerContact, LearnedPaths, Removals,
};
use crate::host::policy::{Denials, Enforcement, Rulebook};

/// A part of the journal.
#[derive(Debug, Clone, PartialEq)]
pub enum Item {
    /// A member of this host.
    Member(Box<Entry>),
    /// A network that was created on this host, as last published.
    Network(NetworkId, NetworkRecord),
    /// This host is draining. Unlike the other [`HostItems`], this has no content, and outlasts a change of region.
    Draining,
    /// Any other field of [`HostItems`], or one of [`RegionItems`].
    Host(ItemFile, Arc<dyn HostItem>),
}

/// The parts of the journal that belong to the host as a whole, not to a member or a network.
#[derive(Debug, Default, Clone)]
pub struct HostItems {
    /// The hosts that were removed from the region through this host: the newest removed generation by node id. A
    /// removal applies to all earlier generations too.
    pub removed_hosts: BTreeMap<String, u64>,
    /// When an issuer was last heard, and whom this host goes on trusting without one.
    pub issuer_contact: IssuerContact,
    /// Those of the created networks that this host keeps for a creator that is gone.
    pub inherited: BTreeSet<NetworkId>,
    /// The networks that were created here and removed through another host, the latest first.
    pub removed_elsewhere: Vec<NetworkId>,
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
    /// The traffic that this host's members have denied.
    pub denials: Denials,
    /// The forwards that were stored with `-d`, by id.
    pub forwards: Arc<BTreeMap<String, Forward>>,
    /// The laptops and phones that may connect.
    pub guest_book: Option<Arc<GuestBook>>,
}

/// This host's copy of what belongs to the whole region, and is in no host's records.
#[derive(Debug, Default, Clone)]
pub struct RegionItems {
    /// The latest removals of hosts and networks.
    pub removals: Removals,
    /// The hosts that have been silent for long. The view forgets them after a day.
    pub absent: Arc<BTreeMap<HostId, AbsentHost>>,
    /// The rules of all networks.
    pub rules: Rulebook,
    /// The same again, so that one damaged file loses none.
    pub rules_copy: Rulebook,
    /// The networks that enforce, so that they stay closed if both files are lost.
    pub enforced: Arc<BTreeMap<NetworkId, Enforcement>>,
    /// The access that this host and the others have given.
    pub access: Arc<AccessLists>,
}

impl RegionItems {
    /// The fields, each with its file. Stores know them only through this list.
    pub fn fields(&mut self) -> Vec<(ItemFile, &mut dyn HostItem)> {
        vec![
            (ItemFile::REMOVALS, &mut self.removals),
            (ItemFile::ABSENT, &mut self.absent),
            (ItemFile::RULES, &mut self.rules),
            (ItemFile::RULES_COPY, &mut self.rules_copy),
            (ItemFile::ENFORCED, &mut self.enforced),
            (ItemFile::ACCESS, &mut self.access),
        ]
    }

    /// The items to store. An empty field has none.
    pub fn items(&self) -> Vec<Item> {
        take_items(self.clone().fields())
    }
}

impl HostItems {
    /// The fields that have content, each with its file. Stores know them only through this list.
    pub fn fields(&mut self) -> Vec<(ItemFile, &mut dyn HostItem)> {
        vec![
            (ItemFile::REMOVED_HOSTS, &mut self.removed_hosts),
            (ItemFile::ISSUER_CONTACT, &mut self.issuer_contact),
            (ItemFile::INHERITED, &mut self.inherited),
            (ItemFile::REMOVED_ELSEWHERE, &mut self.removed_elsewhere),
            (ItemFile::INVITATIONS, &mut self.invitations),
            (ItemFile::FORMER_ADDRESSES, &mut self.former_addresses),
            (ItemFile::INVENTORIES, &mut self.inventories),
            (ItemFile::PATHS, &mut self.paths),
            (ItemFile::DENIALS, &mut self.denials),
            (ItemFile::FORWARDS, &mut self.forwards),
            (ItemFile::GUESTS, &mut self.guest_book),
        ]
    }

    /// All guests, also expired ones.
    pub fn guests(&self) -> impl Iterator<Item = &Guest> {
        self.guest_book.iter().flat_map(|book| book.guests.values())
    }

    /// Removes a guest, and the gate's key with the last one. Returns whether the guest existed.
    pub fn remove_guest(&mut self, name: &ProcessType) -> bool {
        let existed =
            self.guest_book.as_mut().is_some_and(|book| Arc::make_mut(book).guests.remove(name).is_some());
        self.guest_book.take_if(|book| book.guests.is_empty());
        existed
    }

    /// The items to store. An empty field has none.
    pub fn items(&self) -> Vec<Item> {
        let mut items = take_items(self.clone().fields());
        if self.draining {
            items.push(Item::Draining);
        }
        items
    }
}

fn take_items(fields: Vec<(ItemFile, &mut dyn HostItem)>) -> Vec<Item> {
    fields.into_iter().filter_map(|(file, field)| Some(Item::Host(file, field.take()?))).collect()
}

/// Where a [`HostItem`] is stored, and what damage to it means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ItemFile {
    /// The file's name in the state directory.
    pub name: &'static str,
    /// Whether damage counts as a loss of the journal, which starts a search for lost members.
    pub is_essential: bool,
}

impl ItemFile {
    /// For [`HostItems::removed_hosts`].
    pub const REMOVED_HOSTS: Self = Self { name: "removed-hosts.json", is_essential: true };
    /// For [`RegionItems::removals`].
    pub const REMOVALS: Self = Self { name: "removals.json", is_essential: false };
    /// For [`RegionItems::absent`].
    pub const ABSENT: Self = Self { name: "absent-hosts.json", is_essential: false };
    /// For [`HostItems::issuer_contact`].
    pub const ISSUER_CONTACT: Self = Self { name: "issuer-contact.json", is_essential: false };
    /// For [`HostItems::invitations`].
    pub const INVITATIONS: Self = Self { name: "invitations.json", is_essential: true };
    /// For [`RegionItems::rules`].
    pub const RULES: Self = Self { name: "rules.json", is_essential: true };
    /// For [`RegionItems::rules_copy`].
    pub const RULES_COPY: Self = Self { name: "rules-copy.json", is_essential: true };
    /// For [`RegionItems::enforced`].
    pub const ENFORCED: Self = Self { name: "enforced.json", is_essential: true };
    /// The files that every job or request may change. Nothing waits for them, so they are written within a budget.
    pub const BUSY: [Self; 2] = [Self::FORMER_ADDRESSES, Self::DENIALS];
    /// The files that a change to the rules is written to.
    pub const OF_RULES: [Self; 3] = [Self::RULES, Self::RULES_COPY, Self::ENFORCED];
    /// For [`HostItems::former_addresses`].
    pub const FORMER_ADDRESSES: Self = Self { name: "former-addresses.json", is_essential: false };
    /// For [`HostItems::forwards`].
    pub const FORWARDS: Self = Self { name: "forwards.json", is_essential: true };
    /// For [`HostItems::guest_book`].
    pub const GUESTS: Self = Self { name: "guests.json", is_essential: true };
    /// For [`RegionItems::access`].
    pub const ACCESS: Self = Self { name: "access.json", is_essential: false };
    const INHERITED: Self = Self { name: "inherited.json", is_essential: false };
    const REMOVED_ELSEWHERE: Self = Self { name: "removed-elsewhere.json", is_essential: false };
    const INVENTORIES: Self = Self { name: "inventory.json", is_essential: false };
    /// For [`HostItems::paths`].
    pub const PATHS: Self = Self { name: "paths.json", is_essential: false };
    const DENIALS: Self = Self { name: "denials.json", is_essential: false };

    /// The files of all fields.
    pub fn all() -> Vec<ItemFile> {
        let mut host = HostItems::default();
        let mut region = RegionItems::default();
        host.fields().into_iter().chain(region.fields()).map(|(file, _)| file).collect()
    }
}

/// A field of [`HostItems`] or [`RegionItems`] that is stored as JSON. A missing file means the default value.
pub trait HostItem: Any + fmt::Debug + Send + Sync {
    /// The content of its file.
    fn encode(&self) -> serde_json::Result<Vec<u8>>;
    /// Replaces the value with a file's content. An error leaves it unchanged.
    fn decode(&mut self, bytes: &[u8]) -> serde_json::Result<()>;
    /// Moves the value out. None if it is the default.
    fn take(&mut self) -> Option<Arc<dyn HostItem>>;
    /// Whether `other` has the same type and value.
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<T> HostItem for T
where
    T: Any + fmt::Debug + Send + Sync + Default + PartialEq + Serialize + DeserializeOwned,
{
    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn decode(&mut self, bytes: &[u8]) -> serde_json::Result<()> {
        *self = serde_json::from_slice(bytes)?;
        Ok(())
    }

    fn take(&mut self) -> Option<Arc<dyn HostItem>> {
        if *self == T::default() { None } else { Some(Arc::new(std::mem::take(self))) }
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref::<T>() == Some(self)
    }
}

impl PartialEq for dyn HostItem {
    fn eq(&self, other: &Self) -> bool {
        self.equals(other)
    }
}

/// The new content of each item that differs from what a store has. None removes the item.
pub type ItemWrites = BTreeMap<ItemId, Option<Item>>;

/// Identifies an [`Item`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ItemId {
    /// An [`Item::Member`].
    Member(MemberId),
    /// An [`Item::Network`].
    Network(NetworkId),
    /// [`Item::Draining`].
    Draining,
    /// An [`Item::Host`].
    Host(ItemFile),
}

impl Item {
    /// The item's id.
    pub fn id(&self) -> ItemId {
        match self {
            Item::Member(entry) => ItemId::Member(entry.member.clone()),
            Item::Network(network, _) => ItemId::Network(*network),
            Item::Draining => ItemId::Draining,
            Item::Host(file, _) => ItemId::Host(*file),
        }
    }
}

impl fmt::Display for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ItemId::Member(member) => write!(f, "member {member}"),
            ItemId::Network(network) => write!(f, "network {network}"),
            ItemId::Draining => f.write_str("draining"),
            ItemId::Host(file) => f.write_str(file.name),
        }
    }
}
