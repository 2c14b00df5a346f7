//! Plans the operations that lead from the observed to the desired state. Pure.
//!
//! Across all networks, removals come before additions, so that a VNI that one network releases is free for another.
//! Children are removed before their parents and added after them. Neighbours and peers come last.
//!
//! Planning is idempotent: the plan is empty if both states already match, and a plan that was interrupted can be
//! computed again.

mod container;
mod diff;
#[cfg(test)]
pub(crate) mod fixtures;
mod peers;
mod tables;
mod tap;
#[cfg(test)]
mod tests;

pub use crate::plan::diff::diff;
pub(crate) use crate::plan::diff::{NetworkInput, diff_networks};
pub(crate) use crate::plan::peers::Baseline;

use crate::model::op::Op;

/// Which objects of remote members may be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prune {
    /// All that are not desired.
    All,
    /// None, because the view is still incomplete. Local members and networks are removed as usual.
    LocalOnly,
}

/// The planned operations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// The operations in execution order: removals, then additions.
    pub ops: Vec<Op>,
}
