//! Carries messages and requests between hosts.

pub(crate) mod compression;
pub mod counters;

pub mod datagram;
mod prefixes;
pub(crate) mod queue;
pub mod quic;
pub(crate) mod request;
pub mod sightings;
pub(crate) mod spread;
pub mod wire;
