//! Finds out, on request, why packets do not pass between two containers.

mod answers;
pub mod explain;

pub(crate) use answers::start;
pub use answers::{ListDrift, ListFindings};
