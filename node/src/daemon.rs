//! Assembles the agent: [`start`] for any kernel, store and transport, and `process` for the real ones.

pub mod engine;
mod findings;
pub mod group;
mod heap;
pub mod last_start;
mod listeners;
pub mod log;
pub mod ports;
pub mod process;
pub mod service;

pub use node_features::assembly::{Agent, Environment, Features, start};
