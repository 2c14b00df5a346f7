//! The real programs that run on a lab's hosts.

pub mod catalog;
pub mod device;
pub mod docker;
pub mod podman;
pub mod servers;
