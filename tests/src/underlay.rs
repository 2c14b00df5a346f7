//! The network between the hosts: its shape, its faults and its frames.

pub mod forge;
pub mod internet;
pub mod line;
pub mod sniffer;
pub mod topology;
