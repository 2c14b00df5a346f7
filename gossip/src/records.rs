//! What hosts publish, and the view of the region that their records add up to. Pure.

pub(crate) mod delta;
pub(crate) mod interner;
pub mod liveness;
pub mod port;
pub mod record;
pub(crate) mod seal;
pub mod view;
