//! Copies records between hosts: signs and publishes this host's, fetches the others', and builds the view.

pub(crate) mod apply;
pub(crate) mod eager;
pub(crate) mod merge;
pub(crate) mod own;
pub(crate) mod pull;
pub(crate) mod replica;
pub(crate) mod snapshot;
