//! IP packets, and splitting and merging them for the TUN device. Pure.

pub(crate) mod checksum;
pub(crate) mod gro;
pub(crate) mod packet;
pub(crate) mod segments;
pub(crate) mod vnet;
