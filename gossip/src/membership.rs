//! Being a host of the region: invitations, joining, generations, and the task that keeps the view current.

pub(crate) mod handle;
pub mod invitation;
pub(crate) mod join;
pub(crate) mod probe;
pub(crate) mod seeds;
pub(crate) mod task;
