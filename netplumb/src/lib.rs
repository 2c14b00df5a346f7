//! Programs the Linux kernel with private networks: namespaces, veths, bridges, VXLAN, FDB entries,
//! neighbours and WireGuard.
//!
//! A caller passes what should exist ([`state::Desired`]) and which objects it owns ([`state::OwnedObjects`]). A
//! [`reconciler::Reconciler`] changes the kernel until it matches the desired state. This crate knows nothing about
//! gossip.

pub mod engine;
pub mod error;
pub mod gate;
pub mod kernel;
pub mod limits;
mod linux;
mod model;
pub mod netns_owner;
pub mod plan;
pub mod reconciler;
#[cfg(feature = "testing")]
pub mod testing;

pub use error::Error;
pub use kernel::{
    Container, EchoRequest, EchoResult, EchoSource, FoundInterface, Kernel, Location, MemberName,
    NetnsSource, Problem, Traffic,
};
pub use linux::netlink::probe::{Feature, can_use_vxlan_port, probe_features, vxlan_devices};
pub use linux::netlink::{Backend, NetlinkKernel};
pub use linux::{netlink, netns, nft, tap, traffic};
pub use model::{observed, op, sockets, state, tables};
pub use reconciler::{Reconciler, Report};
#[cfg(feature = "testing")]
pub use testing::MemoryKernel;
