//! Finds out, on request, why packets do not pass between two containers, and keeps what helps to find out later.

mod answers;
pub mod explain;
pub(crate) mod history;
pub mod lines;
pub(crate) mod missing_names;

pub(crate) use answers::start;
pub use answers::{ListDrift, ListFindings};
