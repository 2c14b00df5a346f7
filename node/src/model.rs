//! The data that the rest of the agent works on. Pure.

mod entry;
mod former_addresses;
mod invitations;
mod item;
mod journal;

pub use entry::{Entry, RuntimeEndpoint};
pub use former_addresses::FormerAddresses;
pub use invitations::Invitations;
pub use item::{Item, ItemId};
pub use journal::Journal;
pub(crate) use journal::{overlap, shadowed};
