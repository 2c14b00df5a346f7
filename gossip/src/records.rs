//! What hosts publish, and the view of the region that their records add up to. Pure.

pub(crate) mod delta;
pub(crate) mod interner;
pub mod liveness;
pub(crate) mod owner;
pub mod port;
pub mod record;
pub(crate) mod seal;
pub mod stand_in;
pub mod view;
