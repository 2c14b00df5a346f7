//! Assembles the agent: [`start`] for any kernel, store and transport, and `process` for the real ones.

mod assembly;
pub(crate) mod engine;
#[cfg(test)]
mod finding_tests;
mod findings;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod group;
mod heap;
mod host_facts;
#[cfg(test)]
mod joining_tests;
pub(crate) mod last_start;
mod listeners;
pub(crate) mod log;
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod service;
#[cfg(test)]
mod tests;

pub use crate::api::Features;
pub use assembly::{Agent, Environment, start};
