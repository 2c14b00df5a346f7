//! Requests for one host's missing records.
//!
//! A pull is much cheaper than a gossip round, which compares digests of the whole region: with a thousand hosts,
//! that takes tens of kilobytes and a millisecond of CPU on each side. The cost matters when many containers start at
//! once, because every host in their networks may then be missing records.

use serde::{Deserialize, Serialize};

use super::eager;
use super::merge::ViewBuilder;
use super::replica::States;

/// The body of a pull: the host whose records are wanted, and the version that the requester already has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Missing<'a> {
    pub(crate) node_id: &'a str,
    /// The newest generation for which the requester has records; 0 if there is none.
    pub(crate) generation: u64,
    /// The highest version that the requester has of that generation.
    pub(crate) version: u64,
}

impl<'a> Missing<'a> {
    /// Requests all of a host's records that are not stored.
    pub(crate) fn of(node_id: &'a str, states: &States) -> Self {
        let newest = states.of_host(node_id).filter(|state| state.version() > 0).last();
        let (generation, version) = newest.map_or((0, 0), |state| (state.generation(), state.version()));
        Self { node_id, generation, version }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("text and numbers are serializable")
    }
}

/// Answers a pull with a frame, or with an empty response if the requester is up to date. Returns `None` if the request
/// is malformed or the host is unknown; the requester then falls back on gossip.
pub(crate) fn answer(question: &[u8], states: &States, builder: &ViewBuilder) -> Option<Vec<u8>> {
    let missing: Missing<'_> = postcard::from_bytes(question).ok()?;
    let owner = builder.owner(missing.node_id)?;
    let state = states.get(&owner)?;
    let held = if owner.generation == missing.generation { missing.version } else { 0 };
    if state.version() <= held {
        return Some(Vec::new());
    }
    Some(eager::pulled(state, held).into())
}
