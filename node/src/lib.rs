//! The `warren` command, and what `up`, `down` and `hosts add` do to a host. No other crate of the product depends on it, and it
//! holds none of the agent's logic.
//!
//! The agent is in the crates beside this one. The modules that other programs use are exported here too.

pub mod cli;
mod setup;

pub use node_agent::{self as agent, dns, store};
pub use node_daemon as daemon;
pub use node_features::{certificates, members, networks, paths, rules, traffic};
pub use node_state::{config, error, finding, host, text};
