//! Region membership and replicated records.
//!
//! A [`JoinAttempt`] joins a region over a [`Wire`]. The [`Gossip`] handle it returns publishes this host's records and
//! merges those of all hosts into a [`View`]. chitchat stores the records and finds the ones that a host lacks. This
//! crate transfers them, and decides which generation of a host is current, which of its records are valid, and whether
//! the host is alive.
//!
//! The crate does not interpret records for the kernel or for DNS, and it writes no files.

mod apply;
mod codec;
pub mod config;
pub mod counters;
mod delta;
mod eager;
mod envelope;
mod error;
#[cfg(test)]
mod fixtures;
mod handle;
pub mod id;
pub mod identity;
mod interner;
pub mod invitation;
mod join;
pub mod liveness;
pub mod memory;
mod merge;
mod own;
mod packed;
pub mod port;
mod probe;
mod pull;
mod queue;
pub mod quic;
pub mod record;
mod request;
mod seal;
mod seeds;
mod snapshot;
mod spread;
mod task;
pub mod text_file;
mod transport;
pub mod trust;
pub mod view;
pub mod wire;

pub use config::{Config, unix_ns, unix_s};
pub use counters::Counters;
pub use error::{JoinError, PublishError, PublishErrors};
pub use handle::{Gossip, NodeRequest};
pub use identity::{Identity, IdentityError};
pub use interner::Interner;
pub use join::JoinAttempt;
pub use liveness::{Liveness, Timings};
pub use own::Change;
pub use transport::is_panic_contained;
pub use view::{KnownHost, View};
pub use wire::{Rejection, RequestError, Wire};
