//! What hosts publish, and the view of the region that their records add up to. Pure.

pub(crate) mod ability;
mod confine;
pub(crate) mod delta;
pub mod liveness;
pub(crate) mod owner;
pub mod port;
pub mod record;
pub(crate) mod seal;
pub(crate) mod shared;
pub(crate) mod shared_map;
pub mod stand_in;
pub mod view;
