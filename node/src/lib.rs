//! The host agent of warren, and its command line.
//!
//! The journal of local members becomes this host's records, and gossip merges the records of all hosts into a view.
//! [`host`] turns both into the desired kernel state and DNS zones, and [`agent`] applies them. The features change
//! the journal, on behalf of the API (`api`) and of container runtimes (`runtimes`).

mod api;
mod assembly;
mod catalog;
pub mod certificates;
pub mod cli;
mod client;
mod connections;
pub mod daemon;
mod diagnosis;
mod forwards;
pub mod members;
pub mod networks;
pub mod paths;
mod region;
pub mod rules;
mod runtimes;
mod setup;
pub mod traffic;

pub use node_agent::{self as agent, dns, store};
pub use node_state::{config, error, finding, host};
