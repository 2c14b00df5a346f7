//! Programs the Linux kernel with private networks: namespaces, veths, bridges, VXLAN, FDB entries,
//! neighbours and WireGuard.
//!
//! A caller passes what should exist ([`state::Desired`]) and which objects it owns ([`state::OwnedObjects`]). A
//! [`reconciler::Reconciler`] changes the kernel until it matches the desired state. This crate knows nothing about
//! gossip.

mod dump;
pub mod engine;
pub mod error;
pub mod kernel;
pub mod memory;
pub mod netlink;
pub mod netns;
mod netns_owner;
pub mod nft;
pub mod observed;
pub mod op;
pub mod plan;
pub mod reconciler;
pub mod state;
pub mod traffic;

pub use error::Error;
pub use kernel::{
    Container, EchoRequest, EchoResult, EchoSource, FoundInterface, Kernel, Location, NetnsSource, Problem,
    Traffic,
};
pub use memory::MemoryKernel;
pub use netlink::probe::{Feature, probe_features};
pub use netlink::{Backend, NetlinkKernel};
pub use reconciler::{Reconciler, Report};
