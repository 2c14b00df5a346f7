//! The real kernel: netlink, namespaces, nftables and packet capture.

pub(crate) mod dump;
pub mod netlink;
pub mod netns;
pub mod nft;
mod peers;
pub mod tap;
pub mod traffic;
