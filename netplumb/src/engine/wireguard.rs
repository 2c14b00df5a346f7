//! The WireGuard protocol of one interface: keys, peers and sessions.

pub(crate) mod keys;
pub(crate) mod peer;
pub(crate) mod session;
pub(crate) mod tunnels;
