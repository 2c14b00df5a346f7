//! Whose records a seal or a delta has.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use super::shared::shared;

/// One generation of a host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner {
    pub(crate) node_id: Arc<str>,
    pub(crate) generation: u64,
    /// Its gossip address.
    pub(crate) address: SocketAddr,
}

impl Owner {
    pub(crate) fn new(node_id: impl Into<Arc<str>>, generation: u64, address: SocketAddr) -> Self {
        Self { node_id: node_id.into(), generation, address }
    }
}

/// Copies a node id. chitchat compares them constantly, which is faster for shared ones.
pub(crate) fn shared_node_id(node_id: &str) -> Arc<str> {
    let Ok(copy) = shared::<str, Infallible>([node_id], || Ok(node_id.into()));
    copy
}
