//! The host agent of warren, and its command line.
//!
//! The journal of local members ([`model`]) becomes this host's records. Gossip merges the records of all hosts into a
//! view. Pure functions ([`projection`]) turn the view into the desired kernel state and into DNS zones. Requests
//! arrive through the API ([`api`]) and from container runtimes ([`integrations`]).

pub mod agent;
pub mod api;
pub mod certificates;
pub mod cli;
pub mod client;
pub mod config;
pub mod daemon;
mod deprecated;
pub mod diagnosis;
pub mod dns;
pub mod error;
pub mod features;
pub mod host;
pub mod members;
pub mod metrics;
pub mod networks;
#[cfg(test)]
mod reference;
pub mod region;
pub mod runtimes;
mod schema;
mod setup;
pub mod store;
mod text;
pub mod traffic;
