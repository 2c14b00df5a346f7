//! Region membership and replicated records.
//!
//! A [`JoinAttempt`] joins a region over a [`Wire`]. The [`Gossip`] handle it returns publishes this host's records and
//! merges those of all hosts into a [`View`]. chitchat stores the records and finds the ones that a host lacks. This
//! crate transfers them, and decides which generation of a host is current, which of its records are valid, and whether
//! the host is alive.
//!
//! The crate does not interpret records for the kernel or for DNS, and it writes no files.

mod clock;
pub mod config;
mod error;
#[cfg(test)]
mod fixtures;
pub mod id;
mod membership;
pub mod pause;
mod records;
mod replication;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
pub mod trust;

pub use clock::{WallClock, unix_ns, unix_s};
pub use config::{Config, InheritedMember};
pub use error::{JoinError, PublishError, PublishErrors};
pub use membership::handle::{Gossip, NodeRequest};
pub use membership::invitation;
pub use membership::join::JoinAttempt;
pub use records::ability::Ability;
pub use records::liveness::{Liveness, Timings};
pub use records::shared_map::{MapChange, SharedMap, SharedMapIter};
pub use records::view::{KnownHost, View};
pub use records::{liveness, port, record, stand_in, view};
pub use replication::own::Change;
pub use replication::replica::DIGEST_HEADER;
pub use replication::replica::is_panic_contained;
pub use transport::counters::Counters;
pub use transport::wire::{Rejection, RequestError, Wire};
pub use transport::{counters, datagram, quic, sightings, wire};
pub use trust::identity::{Identity, IdentityError};
pub use trust::limit::Limit;
pub use trust::{identity, text_file};
