//! Rehearses an outage: an operator's region, with clients, on the product's timers.

mod deploy;
mod faults;
pub mod file;
pub mod plan;
mod replica;
