//! The data that the rest of the agent works on. Pure.

mod absent;
mod access;
mod entry;
mod former_addresses;
mod forward;
mod grace;
mod guest;
mod inventory;
mod invitations;
mod item;
mod journal;
mod kept_networks;
mod own_members;
mod paths;
mod removals;
mod run_flags;
mod shadowing;

pub use absent::AbsentHost;
pub use access::{AccessEntry, AccessKey, AccessKind, AccessList, AccessLists};
pub use entry::{Entry, PlacementId, RuntimeEndpoint};
pub use former_addresses::FormerAddresses;
pub use forward::{Forward, ForwardCommand, ForwardedPort, PortAddress};
pub use grace::{FamiliarHost, GracePeriod, IssuerContact};
pub use guest::{Guest, GuestBook, GuestNetwork};
pub use inventory::{Inventories, Inventory, LabelHashes, RuntimeLabels};
pub use invitations::{INVITATION_LIFETIME_MAX, Invitations, OpenInvitation, invitation_id};
pub use item::{HostItem, HostItems, Item, ItemFile, ItemId, ItemWrites, RegionItems};
pub use journal::Journal;
pub use kept_networks::KeptNetworks;
pub use own_members::{OwnMember, OwnMembers};
pub use paths::LearnedPaths;
pub use removals::{RemovalList, Removals};
pub use run_flags::RunFlags;
pub(crate) use shadowing::{overlap, shadowed};
