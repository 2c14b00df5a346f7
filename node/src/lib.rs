//! The host agent of warren, and its command line.
//!
//! The journal of local members becomes this host's records, and gossip merges the records of all hosts into a view.
//! [`host`] turns both into the desired kernel state and DNS zones, and [`agent`] applies them. The features change
//! the journal, on behalf of the API (`api`) and of container runtimes (`runtimes`).

pub mod cli;
pub mod daemon;
mod setup;

pub use node_agent::{self as agent, dns, store};
pub use node_features::{certificates, members, networks, paths, rules, traffic};
pub use node_state::{config, error, finding, host};
