//! The host agent of warren, and its command line.
//!
//! The journal of local members ([`model`]) becomes this host's records. Gossip merges the records of all hosts into a
//! view. Pure functions ([`projection`]) turn the view into the desired kernel state and into DNS zones. Requests
//! arrive through the API ([`api`]) and from container runtimes ([`integrations`]).

pub mod address;
pub mod agent;
pub mod allocation;
pub mod api;
pub mod attach;
pub mod certificates;
pub mod cli;
pub mod client;
pub mod config;
mod deprecated;
pub mod dns;
pub mod error;
pub mod explain;
mod heap;
pub mod http;
pub mod integrations;
pub mod metrics;
pub mod model;
pub mod port_probe;
pub mod projection;
#[cfg(test)]
mod reference;
pub mod region;
mod schema;
pub mod state;
pub mod store;
mod text;
pub mod traffic;
