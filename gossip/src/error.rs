//! Errors from joining a region and publishing records.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;

use crate::id::HostId;
use crate::records::record::{Key, MEMBERS_MAX, MalformedRecord};

/// Digest size above which no new host may join. This keeps the digest well below chitchat's limit of 65,507
/// bytes per message.
pub(crate) const ADMISSION_BYTES_MAX: usize = 40_000;

/// Why this host did not join the region.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// Another live agent uses this host's name.
    #[error(
        "host name {host} is in use by a live agent at {address}; stop it, or give this machine a name and certificate of its own"
    )]
    DuplicateHost {
        /// The name.
        host: HostId,
        /// The other agent's gossip address.
        address: SocketAddr,
    },
    /// The region's digest has no room for another host.
    #[error(
        "the region is full: its digest is {bytes} bytes, and the limit for joining is {ADMISSION_BYTES_MAX}; remove \
         hosts that are no longer used, or create another region"
    )]
    RegionFull {
        /// Length of the digest in bytes.
        bytes: usize,
    },
    /// The generation was not stored, so the next start might reuse it.
    #[error("cannot store the generation: {0}")]
    Persist(#[source] io::Error),
    /// The host's own record is missing or malformed.
    #[error("cannot publish this host's records: {0}")]
    Records(#[from] PublishError),
    /// chitchat did not start.
    #[error("cannot start gossip: {0:#}")]
    Start(#[source] anyhow::Error),
}

/// The changes that failed, by record key. All other changes of the same call took effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishErrors(pub BTreeMap<Key, PublishError>);

impl std::error::Error for PublishErrors {}

impl fmt::Display for PublishErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let errors: Vec<String> = self.0.iter().map(|(key, error)| format!("{key}: {error}")).collect();
        f.write_str(&errors.join("; "))
    }
}

/// Why a record was not published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// Other hosts would reject the record.
    #[error(transparent)]
    Malformed(#[from] MalformedRecord),
    /// The `host` record is missing, or a change would delete it.
    #[error("a host always publishes its host record; to remove it, leave the region")]
    NoHostRecord,
    /// The host has [`MEMBERS_MAX`] members.
    #[error("this host has {MEMBERS_MAX} members, the maximum; detach some, or use another host")]
    TooManyMembers,
    /// The gossip task has ended.
    #[error("gossip has stopped on this host; restart the agent")]
    Ended,
}
