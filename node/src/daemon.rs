//! Assembles the agent: [`start`] for any kernel, store and transport, and `process` for the real ones.

pub(crate) mod engine;
mod findings;
pub(crate) mod group;
mod heap;
pub(crate) mod last_start;
mod listeners;
pub(crate) mod log;
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod service;

pub use crate::assembly::{Agent, Environment, Features, start};
