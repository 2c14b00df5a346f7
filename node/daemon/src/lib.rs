//! The agent's process: it starts the features on the real kernel, disk and transport, and serves the API and the runtimes.
//!
//! It never installs anything on a host: that is the job of `warren up`.

mod conntrack;
mod docker;
pub mod engine;
mod findings;
pub mod group;
mod heap;
pub mod last_start;
mod listeners;
pub mod log;
mod neighbours;
pub mod ports;
pub mod process;
pub mod service;

pub use node_features::assembly::{Agent, Environment, Features, start};
