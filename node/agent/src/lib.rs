//! The agent's core: a small loop that owns the [state of this host](node_state::host), and applies it to gossip, the disk,
//! the kernel and DNS.
//!
//! The loop never calls a feature. A feature holds a [`Handle`], with which it reads snapshots, submits changes and asks
//! other hosts. It adds its timers, its answers to other hosts and its findings to a [`Registry`].

pub mod caller;
mod confirmations;
pub mod dns;
mod event_loop;
mod findings;
mod handle;
mod persist;
mod publish;
mod reconcile;
mod requests;
mod snapshot;
pub mod store;
mod unapplied;

pub use confirmations::Confirmations;
pub use confirmations::{
    TIMEOUT as CONFIRMATION_TIMEOUT, ask_hosts, ask_network, confirm_change, hosts_of, old_hosts,
    wait_for_change,
};
pub use event_loop::{RunningLoop, TICK, interval};
pub use findings::{FindingSlot, Findings};
pub use handle::Handle;
pub use handle::{kernel_timeout, lost_at_restart, stopping};
pub use persist::JournalStatus;
pub use requests::{HostRequest, Registry, Responder};
pub use snapshot::AgentState;
pub use unapplied::core_findings;
