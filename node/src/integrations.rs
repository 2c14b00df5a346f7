//! Container runtimes. Each module translates the requests of one runtime interface into attach and detach.

pub mod cdi;
pub mod cni;
pub mod docker;
mod hints;
pub mod hook;
pub mod netavark;
pub mod networks;
pub mod podman;
pub mod watch;
