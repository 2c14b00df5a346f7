//! Rehearses an outage: an operator's region, with clients, on the product's timers.

pub mod file;
pub mod plan;
